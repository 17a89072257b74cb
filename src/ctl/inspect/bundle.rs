//! The command `bundle`: writes one archive for a bug report, with the state of all members that answer.
//!
//! It asks only for statistics, never for keys. But statistics name prefixes and users. So all numbers are kept, and a
//! text only if its field is known to be harmless. A field that a later release adds is hidden until it is listed here.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
};

use actd_cli::{Command, Exit, Task, exit::write, http::parse_json, names::parse_printable};
use actd_client::admin::{incidents::Story, problems::PROBLEM_KINDS};
use actd_kit::logs::secrets::hide_in_urls;
use actd_replica::backup::{current_second, format_second};
use actd_store::cluster::version::ACTD_VERSION;
use flate2::{Compression, write::GzEncoder};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::incidents;
use crate::{admin::Admin, connect::Call, output::Format};

pub(crate) static BUNDLE: Command = Command::new(
    "bundle [FILE]",
    "Collects diagnostics into one archive for a bug report\n\n\
     It contains the incidents, problems, metrics, limits and flags of all members that answer. It contains no keys, \
     values, user names, passwords or logs. The command works even when the cluster is down.\n\n\
     FILE must not exist. The default is actd-bundle-TIME.tar.gz.",
)
.remote(|| Task::new(bundle));

/// The files of each member, and where they come from.
const PAGES: [(&str, &str); 10] = [
    ("incidents.json", "/incidents?since=36500d&public=true"),
    ("version.json", "/version"),
    ("process.json", "/debug/vars"),
    ("cluster.json", "/cluster"),
    ("actors.json", "/actors"),
    ("gates.json", "/gates"),
    ("limits.json", "/limits"),
    ("history-hour.json", "/history?period=hour"),
    ("history-day.json", "/history?period=day"),
    ("metrics.txt", "/metrics"),
];

/// The fields whose texts come from the program or from the operator, and never from clients.
const HARMLESS_FIELDS: &str = "about actd actor alert build cause client_urls commit default doing effect etcdcluster \
    etcdserver help id identity kind lead leader leadtransferee member name raftState release role setting severity since \
    source stage state storage thread time used value version vote";
/// The labels of metrics whose values come from clients.
const HIDDEN_LABELS: [&str; 2] = ["prefix", "owner"];

async fn bundle(call: Call) -> Result<(), Exit> {
    let (format, now) = (Format::of(&call)?, current_second());
    let dir = format!("actd-bundle-{}", format_second(now).replace([':', '-'], ""));
    let path = match call.given.args.len() {
        0 => format!("{dir}.tar.gz"),
        1 => call.given.arg(0),
        _ => return Err(Exit::bad_args("expected: bundle [FILE]")),
    };
    let (admin, limits_admin) = tokio::try_join!(Admin::connect(&call), Admin::connect(&call))?;
    let limits_admin = limits_admin.without_quorum();
    let admin_for = |page| if page == "/limits" { &limits_admin } else { &admin };
    let pages = join_all(PAGES.iter().map(|(_, page)| admin_for(*page).get_bodies_from_all(page))).await;

    let (mut files, mut hider, mut stories) = (Vec::new(), Hider::default(), Vec::new());
    // For each member, the files that are missing, and the reason for the first one.
    let mut missing = BTreeMap::<String, (Vec<&str>, String)>::new();
    let mut dirs = Vec::new();
    for ((file, _), answers) in PAGES.iter().zip(pages) {
        for (position, (member, body)) in answers.into_iter().enumerate() {
            let content = body.map_err(Exit::failed).and_then(|body| match *file {
                "metrics.txt" => Ok(hider.metrics(&String::from_utf8_lossy(&body))),
                "incidents.json" => {
                    stories.push(parse_printable::<Story>(&body)?);
                    Ok(format!("{:#}\n", parse_json::<Value>(&body)?))
                }
                _ => Ok(format!("{:#}\n", hider.json("", parse_json(&body)?))),
            });
            if dirs.len() == position {
                dirs.push(dir_name(&member, &dirs));
            }
            match content {
                Ok(content) => files.push((format!("{}/{file}", dirs[position]), content)),
                Err(exit) => missing.entry(member).or_insert((Vec::new(), hide_in_urls(&exit.text))).0.push(file),
            }
        }
    }
    let describe = |(member, (files, reason)): (&String, &(Vec<&str>, String))| {
        if files.len() == PAGES.len() {
            format!("{member} is missing: {reason}")
        } else {
            format!("{member} did not send {}: {reason}", files.join(", "))
        }
    };
    let missing: Vec<_> = missing.iter().map(describe).collect();
    let missing_lines: String = missing.iter().map(|line| format!("{line}\n")).collect();
    if files.is_empty() {
        return Err(Exit::failed(format!("no member answers\n{}", missing_lines.trim_end())));
    }
    let witnesses = |story: &&Story| story.members.iter().filter(|member| member.error.is_none()).count();
    if let Some(story) = stories.iter().max_by_key(witnesses) {
        files.push(("incidents.txt".to_owned(), incidents::tell(story)));
    }
    files.push(("README.txt".to_owned(), readme(now, &missing_lines)));
    files.sort();

    let failed = |e: io::Error| Exit::failed(format!("cannot write {path}: {e}; choose another file"));
    let file = File::options().write(true).create_new(true).mode(0o600).open(&path).map_err(failed)?;
    write_archive(file, &dir, now, &files).inspect_err(|_| _ = std::fs::remove_file(&path)).map_err(failed)?;
    let text = match format {
        Format::Json => format!("{}\n", json!({ "file": path, "missing": missing })),
        _ => format!(
            "{missing_lines}Wrote {path}. It contains the members' addresses, but no keys, values or passwords.\n"
        ),
    };
    write(text)
}

fn readme(now: u64, missing: &str) -> String {
    format!(
        "Written by actdctl {ACTD_VERSION} at {}.\n\n\
         incidents.txt describes what happened. Each directory contains one member's responses.\n\
         Key prefixes, client names and other free text are replaced by hidden-1, hidden-2 and so on.\n\
         The same text has the same number in all files. Logs are not included, because they can contain keys.\n\n\
         {missing}",
        format_second(now)
    )
}

/// Members can have any name, and several can have the same one.
fn dir_name(member: &str, taken: &[String]) -> String {
    let name: String = member.chars().take(40).map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect();
    if taken.contains(&name) { format!("{name}.{}", taken.len()) } else { name }
}

/// Replaces texts by numbers. The same text always gets the same one.
#[derive(Default)]
struct Hider(BTreeMap<String, usize>);

impl Hider {
    fn hide(&mut self, text: &str) -> String {
        let next = self.0.len() + 1;
        format!("hidden-{}", self.0.entry(text.to_owned()).or_insert(next))
    }

    /// `field` is the name of the field that contains `value`, or the array of which it is an item.
    fn json(&mut self, field: &str, value: Value) -> Value {
        match value {
            Value::Array(arguments) if field == "cmdline" => hide_arguments(&arguments).into(),
            Value::Array(items) => items.into_iter().map(|item| self.json(field, item)).collect(),
            Value::String(text) if text.is_empty() || HARMLESS_FIELDS.split(' ').any(|known| known == field) => {
                hide_in_urls(&text).into()
            }
            Value::String(text) => self.hide(&text).into(),
            Value::Object(fields) => {
                let is_of_client = ["owners", "prefixes"].contains(&field)
                    || fields.get("kind").is_some_and(|kind| kind == "owner" || kind == "prefix");
                let problem = PROBLEM_KINDS.iter().find(|kind| fields.get("id").is_some_and(|id| id == kind.id));
                let hide_field = |(name, value): (String, Value)| {
                    let value = match (name.as_str(), problem) {
                        ("text", Some(kind)) => kind.title.into(),
                        ("advice", Some(kind)) => kind.advice.into(),
                        ("name", _) if is_of_client => self.json("", value),
                        _ => self.json(&name, value),
                    };
                    (name, value)
                };
                Value::Object(fields.into_iter().map(hide_field).collect())
            }
            number => number,
        }
    }

    fn metrics(&mut self, page: &str) -> String {
        let mut result = String::new();
        for line in page.lines() {
            let mut rest = line;
            while let Some((before, quoted)) = rest.split_once("=\"").filter(|_| !line.starts_with('#')) {
                let mut is_escaped = false;
                let is_end = |c: char| {
                    let is_end = !is_escaped && c == '"';
                    is_escaped = !is_escaped && c == '\\';
                    is_end
                };
                let (value, after) = quoted.split_once(is_end).unwrap_or((quoted, ""));
                let label = before.rsplit(['{', ',']).next().unwrap_or_default();
                let value = if HIDDEN_LABELS.contains(&label) { self.hide(value) } else { hide_in_urls(value) };
                result += &format!("{before}=\"{value}\"");
                rest = after;
            }
            result += rest;
            result.push('\n');
        }
        result
    }
}

/// Hides tokens, users and prefixes in the flags. The member has already hidden the passwords.
fn hide_arguments(arguments: &[Value]) -> Vec<String> {
    const SECRET_FLAGS: [&str; 5] = ["token", "password", "user", "users", "prefixes"];
    let is_secret = |flag: &str| flag.starts_with('-') && SECRET_FLAGS.iter().any(|end| flag.ends_with(end));
    let mut is_secret_value = false;
    let hide = |argument: &Value| {
        let argument = argument.as_str().unwrap_or_default();
        let is_bare_flag = !argument.contains('=') && is_secret(argument);
        match (std::mem::replace(&mut is_secret_value, is_bare_flag), argument.split_once('=')) {
            (true, _) => "hidden".to_owned(),
            (false, Some((flag, _))) if is_secret(flag) => format!("{flag}=hidden"),
            _ => hide_in_urls(argument),
        }
    };
    arguments.iter().map(hide).collect()
}

/// Writes a compressed archive in the format `ustar`. Paths must be shorter than 100 bytes.
fn write_archive(file: File, dir: &str, unix_secs: u64, files: &[(String, String)]) -> io::Result<()> {
    const BLOCK: usize = 512;
    let mut archive = GzEncoder::new(file, Compression::default());
    for (name, content) in files {
        let (path, size) = (format!("{dir}/{name}"), content.len());
        // The path, the mode, the user, the group, the size and the time. The checksum counts as blanks in its own sum.
        let start = format!("{path:\0<100}{:07o}\0{:07o}\0{:07o}\0{size:011o}\0{unix_secs:011o}\0", 0o644, 0, 0);
        // The type "file", no target of a link, the format and its version.
        let end = format!("{:\0<101}ustar\0{:02}", "0", 0);
        let checksum: u32 = [&start, "        ", &end].concat().bytes().map(u32::from).sum();
        write!(archive, "{:\0<BLOCK$}{content}", format!("{start}{checksum:06o}\0 {end}"))?;
        archive.write_all(&[0; BLOCK][..size.next_multiple_of(BLOCK) - size])?;
    }
    archive.write_all(&[0; 2 * BLOCK])?;
    archive.finish().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numbers_and_known_texts_are_kept() {
        let page = json!({
            "member": { "name": "m1", "keys": 7, "client_urls": ["http://u:secret@h:1"] },
            "owners": [{ "name": "secret user", "cost": 0.5 }],
            "limits": [{ "kind": "prefix", "name": "/secret/" }, { "kind": "gate", "name": "reads" }],
            "problems": [{ "id": "store_full", "text": "The store is full: below /secret/" }],
            "new_field": ["/secret/"],
            "cmdline": ["actd", "--discovery-token", "secret", "--initial-cluster-token=secret-token", "--name=m1",
                "--audit-log-users=secret", "--audit-log-prefixes", "/secret/"],
        });
        let hidden = Hider::default().json("", page);
        assert!(!hidden.to_string().contains("secret"), "{hidden}");
        assert_eq!(hidden["member"], json!({ "name": "m1", "keys": 7, "client_urls": ["http://xxxxx@h:1"] }));
        assert_eq!(
            (&hidden["limits"][0]["name"], &hidden["limits"][1]["name"]),
            (&hidden["new_field"][0], &json!("reads"))
        );
        assert_eq!(hidden["cmdline"][4], "--name=m1");
    }

    #[test]
    fn labels_with_prefixes_and_owners_are_hidden() {
        let page = "# HELP a x=\"y\"\na{prefix=\"/a\\\",b=\\\"secret\\\\\",kind=\"read\"} 1\nb{kind=\"x\",owner=\"secret\"} 2\nc 3\n";
        let expected =
            "# HELP a x=\"y\"\na{prefix=\"hidden-1\",kind=\"read\"} 1\nb{kind=\"x\",owner=\"hidden-2\"} 2\nc 3\n";
        assert_eq!(Hider::default().metrics(page), expected);
    }
}
