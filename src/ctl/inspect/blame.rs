//! The command `blame`: shows who has changed a key, and when.

use actd_cli::{Command, Exit, Task, exit::write, names::json_line};
use actd_client::admin::keys::{KeyChange, KeyChanges};
use clap::Args;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use crate::{
    admin::{Admin, missing_text},
    connect::Call,
    output::Format,
};

pub(crate) static BLAME: Command = Command::new(
    "blame KEY",
    "Shows who created, changed or deleted a key, and when\n\nChanges are shown until they are compacted. Each member \
     records who wrote through it; members that run etcd do not.",
)
.remote(|| Task::with_flags(blame));

#[derive(Args)]
struct BlameFlags {
    /// show the changes to all keys that begin with KEY
    prefix: bool,
    /// maximum number of changes
    #[arg(default_value = "20")]
    limit: i64,
}

async fn blame(call: Call, flags: BlameFlags) -> Result<(), Exit> {
    let [key] = &call.given.args[..] else { return Err(Exit::bad_args("expected: blame KEY")) };
    let format = Format::of(&call)?;
    let (is_prefix, limit) = (flags.prefix, flags.limit);
    let path = format!("/blame?key={}&prefix={is_prefix}&limit={limit}", percent_encode(key, NON_ALPHANUMERIC));
    let found: KeyChanges = Admin::connect(&call).await?.get(&path).await?;
    if format == Format::Json {
        return write(json_line(&serde_json::json!(found)));
    }
    write(changes_table(&found, is_prefix))
}

/// Formats the response of the endpoint `/blame`.
fn changes_table(found: &KeyChanges, with_keys: bool) -> String {
    let line = |cells: [&str; 5], key: &str| {
        let [revision, time, change, by, from] = cells;
        let line = format!("{revision:>10}  {time:<20}  {change:<8}  {by:<20}  {from:<21}  {key}");
        line.trim_end().to_owned() + "\n"
    };
    let mut table = line(["REVISION", "TIME", "", "BY", "FROM"], if with_keys { "KEY" } else { "" });
    for KeyChange { revision, key, change, time, by, from } in &found.changes {
        let [time, by, from] = [time, by, from].map(|text| text.as_deref().unwrap_or("?"));
        table += &line([&revision.to_string(), time, change, by, from], if with_keys { key } else { "" });
    }
    if found.changes.is_empty() {
        return "No changes found: the key has never existed, or its changes have been compacted.\n".to_owned();
    }
    if found.changes.iter().any(|change| change.by.is_none()) {
        table += "?: no member knows who made this change.\n";
    }
    table + &missing_text(&found.missing_members)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn changes_are_shown_as_a_table() {
        let found = json!({
            "changes": [
                { "revision": 9, "key": "/a", "change": "deleted", "time": "2026-12-23T12:03:07Z", "by": "alice", "from": "10.0.0.1:5555" },
                { "revision": 4, "key": "/a", "change": "created", "time": null, "by": null, "from": null },
            ],
            "missing_members": [{ "name": "n2", "reason": "it runs etcd, which does not record this" }],
        });
        let found = serde_json::from_value(found).unwrap();
        let expected = "
  REVISION  TIME                            BY                    FROM
         9  2026-12-23T12:03:07Z  deleted   alice                 10.0.0.1:5555
         4  ?                     created   ?                     ?
?: no member knows who made this change.
Cannot query member n2: it runs etcd, which does not record this
";
        assert_eq!(format!("\n{}", changes_table(&found, false)), expected);
        assert!(changes_table(&found, true).contains("10.0.0.1:5555          /a\n"));
        assert!(changes_table(&KeyChanges::default(), false).starts_with("No changes"));
    }
}
