//! Clients choose names. They must not be able to control an operator's terminal with them.

use common::{calls::text, eventually};
use serde_json::Value;

use crate::support::{enable_auth, run, run_successfully, start};

#[test]
fn names_of_keys_and_users_are_quoted() {
    const NAME: &str = "eve\x1b[2J\u{9b}\u{202e}\nforged";
    const QUOTED: &str = r"eve\x1b[2J\u009b\u202e\nforged";
    let server = start(&[]);
    run_successfully(&server, &format!("user add {NAME}:pw"));
    run_successfully(&server, &format!("user grant-role {NAME} root"));
    enable_auth(&server);
    let output = |command: &str| {
        let shown = text(&run(&server, &format!("--user={NAME}:pw {command}")).stdout);
        assert!(
            !shown.contains(['\x1b', '\u{9b}', '\u{202e}']) && !shown.contains("\nforged"),
            "{command:?}: {shown:?}"
        );
        shown
    };
    let set_limit = format!("limit prefix /{NAME}/ keys=9");
    for command in ["blame / --prefix", "du /", "top --once", &set_limit, "limit"] {
        eventually(&format!("{command:?} shows the name"), || {
            output(&format!("put /{NAME}/key value"));
            output(command).contains(QUOTED)
        });
        output(&format!("{command} -w json"));
    }
    eventually("doctor shows the name", || output("doctor --since=1h").contains("forged"));
    output("doctor --since=1h -w json");
    let blame: Value = serde_json::from_str(&output("blame / --prefix -w json")).unwrap();
    assert_eq!(blame["changes"][0]["key"], format!("/{NAME}/key"), "JSON has the exact name");
}
