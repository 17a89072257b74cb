//! The command `du`: shows which keys fill the store, like the tool of this name for disks.

use actd_cli::{
    Command, Exit, Task,
    exit::write,
    names::{json_line, printable},
};
use actd_client::admin::{
    keys::{OtherChildren, PrefixSize, PrefixSizes, Writer},
    limits::format_bytes,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use super::cluster_load::percent;
use crate::{
    admin::{Admin, missing_text},
    connect::Call,
    output::Format,
};

pub(crate) static DU: Command = Command::new(
    "du [PREFIX]",
    "Shows which keys fill the store, how fast they grow, and who wrote them\n\n\
            For example: du /registry/\n\
            Keys are grouped up to the next slash after the prefix. The sizes include old revisions until they are \
            compacted.",
)
.remote(|| Task::new(du));

/// Length of the bar of the largest child.
const BAR_LEN: usize = 10;
/// Number of writers that are named.
const WRITERS_MAX: usize = 5;

async fn du(call: Call) -> Result<(), Exit> {
    let prefix = match &call.given.args[..] {
        [] => &[][..],
        [prefix] => prefix,
        _ => return Err(Exit::bad_args("expected: du [PREFIX]")),
    };
    let format = Format::of(&call)?;
    let admin = Admin::connect(&call).await?;
    let path = format!("/du?prefix={}&writers=true", percent_encode(prefix, NON_ALPHANUMERIC));
    let sizes: PrefixSizes = admin.get(&path).await?;
    if admin.report().member.leader == "0" {
        eprintln!("warning: the member that responded has no leader, so these sizes may be stale");
    }
    if format == Format::Json {
        return write(json_line(&serde_json::json!(sizes)));
    }
    write(sizes_table(&sizes) + &writers_text(&sizes.writers) + &missing_text(&sizes.missing_members))
}

/// Names those who have written most of the bytes.
fn writers_text(writers: &[Writer]) -> String {
    let describe = |Writer { name, share }: &Writer| {
        format!("{} ({})", name.as_deref().unwrap_or("unknown clients"), percent(*share))
    };
    let texts: Vec<_> = writers.iter().take(WRITERS_MAX).map(describe).collect();
    if texts.is_empty() { String::new() } else { format!("Written by {}.\n", texts.join(", ")) }
}

/// Formats the response of the endpoint `/du`.
fn sizes_table(sizes: &PrefixSizes) -> String {
    let children = || sizes.children.iter().map(|child| &child.size);
    let largest = children().map(|child| child.bytes).max().unwrap_or(0).max(1);
    let bar = |bytes: u64| "█".repeat((bytes * BAR_LEN as u64).div_ceil(largest) as usize);
    let line = |size: &str, growth: &str, keys: &str, bar: &str, name: &str| {
        format!("{size:>8} {growth:>10} {keys:>10}  {bar:<BAR_LEN$}  {name}\n")
    };
    let line_of = |size: &PrefixSize, bar: &str, name: &str| {
        let growth = format_growth(size.growth_bytes_per_hour);
        line(&format_bytes(size.bytes), &growth, &size.keys.to_string(), bar, name)
    };
    let mut table = line("SIZE", "PER HOUR", "KEYS", "", "PREFIX");
    for child in children() {
        table += &line_of(child, &bar(child.bytes), &name(child));
    }
    let OtherChildren { count, keys, bytes } = sizes.others;
    if count != 0 {
        table += &line_of(&PrefixSize { keys, bytes, ..PrefixSize::default() }, "", &format!("({count} others)"));
    }
    let name = name(&sizes.total);
    table + &line_of(&sizes.total, "", &format!("{name}{}total", if name.is_empty() { "" } else { " " }))
}

fn format_growth(bytes_per_hour: Option<i64>) -> String {
    match bytes_per_hour {
        None => String::new(),
        Some(0) => "0".to_owned(),
        Some(growth) => format!("{}{}", if growth > 0 { '+' } else { '-' }, format_bytes(growth.unsigned_abs())),
    }
}

/// Returns the name of a prefix. Quotes it if it contains characters that a terminal cannot show.
fn name(size: &PrefixSize) -> String {
    let encoded = size.prefix_base64.as_ref().and_then(|encoded| BASE64_STANDARD.decode(encoded).ok());
    printable(encoded.as_deref().unwrap_or(size.prefix.as_bytes()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn sizes_are_shown_as_a_table() {
        let child = |prefix: &str, bytes: u64, growth: Value| json!({ "prefix": prefix, "bytes": bytes, "keys": 7, "growth_bytes_per_hour": growth });
        let mut sizes = child("/a/", 5_100_000, json!(-20_000));
        let binary = json!({ "prefix": "\u{fffd}", "prefix_base64": "/w==", "bytes": 40, "keys": 1 });
        sizes["children"] =
            json!([child("/a/b/", 4_000_000, json!(1_500_000)), child("/a/\n", 1_000_000, json!(0)), binary]);
        sizes["others"] = json!({ "count": 3, "keys": 4, "bytes": 99_960 });
        let expected = r#"
    SIZE   PER HOUR       KEYS              PREFIX
 3.8 MiB   +1.4 MiB          7  ██████████  /a/b/
 977 KiB          0          7  ███         "/a/\n"
    40 B                     1  █           "\xff"
  98 KiB                     4              (3 others)
 4.9 MiB    -20 KiB          7              /a/ total
"#;
        assert_eq!(format!("\n{}", sizes_table(&serde_json::from_value(sizes).unwrap())), expected);
    }
}
