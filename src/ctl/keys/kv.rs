//! The commands `put`, `get`, `del` and `compaction`. The command `txn` uses the same functions for its operations.

use std::{
    io::{Read, Write},
    time::Duration,
};

use actd_client::{
    pb::etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
        RangeResponse,
        range_request::{SortOrder, SortTarget},
    },
    prefix_end,
};

use crate::{
    backup::{self, past},
    command::{Call, Command, Exit, Flag, ParsedArgs, UNSUPPORTED_VALUE},
    go,
    output::{Fields, Format, Output, decoded, write},
};

pub static PUT: Command = Command::new(
    "put [options] <key> <value> (<value> can also be given from stdin)",
    "Writes a key.\n\nA value that begins with '-' needs '--' before it: put <key> -- <value>\n\
            Without a value, all of standard input is the value: cat file | put <key>",
)
.flags(&[
    Flag::text("lease", "0", "lease to attach to the key, in hexadecimal"),
    Flag::switch("prev-kv", "print the previous key and value"),
    Flag::switch("ignore-value", "keep the current value of the key"),
    Flag::switch("ignore-lease", "keep the current lease of the key"),
])
.remote(|call| Box::pin(put(call)));

const GET_FLAGS: [Flag; 19] = [
    Flag::text("consistency", "l", "l: linearizable, always the newest data; s: serializable, may be outdated"),
    Flag::text("order", "", "order of the results: ASCEND or DESCEND"),
    Flag::text("sort-by", "", "sort by CREATE, KEY, MODIFY, VALUE or VERSION"),
    Flag::int("limit", "0", "maximum number of keys"),
    Flag::switch("prefix", "all keys with this prefix"),
    Flag::switch("from-key", "all keys from <key> on"),
    Flag::int("rev", "0", "read the data as of this revision"),
    Flag::switch("keys-only", "only keys, without their values"),
    Flag::switch("count-only", "only the number of keys"),
    Flag::switch("print-value-only", "print values without their keys, in the format simple"),
    Flag::int("min-create-rev", "0", "only keys created at this revision or later"),
    Flag::int("max-create-rev", "0", "only keys created at this revision or earlier"),
    Flag::int("min-mod-rev", "0", "only keys changed at this revision or later"),
    Flag::int("max-mod-rev", "0", "only keys changed at this revision or earlier"),
    Flag::switch("stream", "read with the call RangeStream"),
    past::AT,
    past::BACKUP_URL,
    backup::KEY_FILE,
    backup::SERIES,
];
/// Number of flags at the end of [`GET_FLAGS`] that etcdctl does not have.
const OWN_GET_FLAGS: usize = 4;

pub static GET: Command = get_command(GET_FLAGS.split_at(GET_FLAGS.len() - OWN_GET_FLAGS).0);
pub static ACTDCTL_GET: Command = get_command(&GET_FLAGS);

const fn get_command(flags: &'static [Flag]) -> Command {
    Command::new("get [options] <key> [range_end]", "Reads a key or a range of keys")
        .flags(flags)
        .remote(|call| Box::pin(get(call)))
}

pub static DEL: Command = Command::new("del [options] <key> [range_end]", "Deletes a key or a range of keys")
    .flags(&[
        Flag::switch("prefix", "all keys with this prefix"),
        Flag::switch("from-key", "all keys from <key> on"),
        Flag::switch("prev-kv", "print the deleted keys and values"),
        Flag::switch("range", "delete a range without a warning and a pause"),
    ])
    .remote(|call| Box::pin(del(call)));

pub static COMPACTION: Command = Command::new(
    "compaction [options] <revision>",
    "Deletes the history before a revision\n\nactdctl also takes the word now, for all old revisions.",
)
.flags(&[Flag::switch("physical", "wait until the old revisions are gone from the disk")])
.remote(|call| Box::pin(compaction(call)));

/// Pause before a range is deleted, so that the user can interrupt the command.
const PAUSE_BEFORE_DELETION: Duration = Duration::from_secs(2);

/// Creates the request of `put`. If the value is not an argument, it is read from `value_input`.
pub fn put_request(given: &ParsedArgs, value_input: &mut dyn Read) -> Result<PutRequest, Exit> {
    let lease = go::parse_int(given.text("lease"), 16)
        .map_err(|e| Exit::bad_args(format!("bad lease ID ({e}), expecting ID in Hex")))?;
    let ignore_value = given.is_on("ignore-value");
    let Some(key) = given.args.first() else {
        return Err(Exit::bad_args("put command needs 1 argument and input from stdin or 2 arguments"));
    };
    if ignore_value && given.args.len() > 1 {
        return Err(Exit::bad_args("put command needs only 1 argument when 'ignore-value' is set"));
    }
    let value = match given.args.get(1) {
        Some(value) => value.clone(),
        None if ignore_value => Vec::new(),
        None => {
            let mut value = Vec::new();
            let read = value_input.read_to_end(&mut value);
            read.map_err(|e| Exit::bad_args(format!("cannot read the value from stdin: {e}")))?;
            if value.is_empty() {
                return Err(Exit::bad_args("put command needs 1 argument and input from stdin or 2 arguments"));
            }
            value
        }
    };
    Ok(PutRequest {
        key: key.clone().into(),
        value: value.into(),
        lease,
        prev_kv: given.is_on("prev-kv"),
        ignore_value,
        ignore_lease: given.is_on("ignore-lease"),
    })
}

/// Returns the first key and the end of the requested range. Reads them from the arguments and the flags `--prefix` and
/// `--from-key`. `command` is the name of the command.
fn key_range(given: &ParsedArgs, command: &str) -> Result<(Vec<u8>, Vec<u8>), Exit> {
    let (is_prefix, is_from_key) = (given.is_on("prefix"), given.is_on("from-key"));
    if given.args.is_empty() || given.args.len() > 2 && command == "del" {
        let text = format!("{command} command needs one argument as key and an optional argument as range_end");
        return Err(Exit::bad_args(text));
    }
    if is_prefix && is_from_key {
        return Err(Exit::bad_args("`--prefix` and `--from-key` cannot be set at the same time, choose one"));
    }
    let key = given.args[0].clone();
    if is_prefix || is_from_key {
        if given.args.len() > 1 {
            let text = "too many arguments, only accept one argument when `--prefix` or `--from-key` is set";
            return Err(Exit::bad_args(text));
        }
        // Return the range of all keys. It begins with `"\0"`, the first possible key, because requests must not have
        // an empty key.
        if key.is_empty() {
            return Ok((vec![0], vec![0]));
        }
        let end = if is_prefix { prefix_end(&key) } else { vec![0] };
        return Ok((key, end));
    }
    Ok((key, given.args.get(1).cloned().unwrap_or_default()))
}

pub fn range_request(given: &ParsedArgs) -> Result<RangeRequest, Exit> {
    let unsupported_value = |text: String| Exit::new(UNSUPPORTED_VALUE, text);
    if given.is_on("keys-only") && given.is_on("count-only") {
        return Err(Exit::bad_args("`--keys-only` and `--count-only` cannot be set at the same time, choose one"));
    }
    let (key, range_end) = key_range(given, "get")?;
    let target = match given.text("sort-by").to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(unsupported_value(format!("bad sort target {}", given.text("sort-by")))),
    };
    let order = match given.text("order").to_uppercase().as_str() {
        "" => SortOrder::None,
        // Keys are always returned in this order, so the server need not sort.
        "ASCEND" if target == SortTarget::Key => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(unsupported_value(format!("bad sort order {}", given.text("order")))),
    };
    for (name, min_flag, max_flag) in
        [("CreateRev", "min-create-rev", "max-create-rev"), ("ModRev", "min-mod-rev", "max-mod-rev")]
    {
        let (min, max) = (given.int(min_flag), given.int(max_flag));
        if max > 0 && min > max {
            return Err(unsupported_value(format!("getMin{name}(={min}) > getMax{name}(={max})")));
        }
    }
    Ok(RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        limit: given.int("limit"),
        revision: given.int("rev").max(0),
        sort_order: order.into(),
        sort_target: target.into(),
        serializable: is_serializable(given)?,
        keys_only: given.is_on("keys-only"),
        count_only: given.is_on("count-only"),
        min_mod_revision: given.int("min-mod-rev"),
        max_mod_revision: given.int("max-mod-rev"),
        min_create_revision: given.int("min-create-rev"),
        max_create_revision: given.int("max-create-rev"),
    })
}

/// Returns whether the flag `--consistency` requests a serializable read.
pub fn is_serializable(given: &ParsedArgs) -> Result<bool, Exit> {
    match given.text("consistency") {
        "l" => Ok(false),
        "s" => Ok(true),
        other => Err(Exit::new(UNSUPPORTED_VALUE, format!("unknown consistency flag {other:?}"))),
    }
}

/// Creates the request of `del`. If the arguments contain the end of a range, prints a warning and waits, so that the
/// user can interrupt the command. The flag `--range` skips the warning and the pause.
pub async fn delete_request(given: &ParsedArgs) -> Result<DeleteRangeRequest, Exit> {
    let (key, range_end) = key_range(given, "del")?;
    if given.args.len() > 1 && !given.is_on("range") {
        let (from, to) = (go::quote(&key), go::quote(&range_end));
        eprintln!(
            "Warning: Keys between {from} and {to} will be deleted. Interrupt within 2 seconds to stop this; --range skips the pause."
        );
        tokio::time::sleep(PAUSE_BEFORE_DELETION).await;
    }
    Ok(DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: given.is_on("prev-kv") })
}

pub fn append_put(output: &Output, out: &mut Vec<u8>, response: &PutResponse) {
    out.extend_from_slice(b"OK\n");
    if let Some(previous) = &response.prev_kv {
        output.append_kv(out, &decoded(previous));
    }
}

pub fn append_range(output: &Output, out: &mut Vec<u8>, response: &RangeResponse, only_values: bool) {
    for kv in response.kvs.iter().map(decoded) {
        match only_values {
            true => output.append_line(out, &kv.value),
            false => output.append_kv(out, &kv),
        }
    }
}

pub fn append_delete(output: &Output, out: &mut Vec<u8>, response: &DeleteRangeResponse) {
    _ = writeln!(out, "{}", response.deleted);
    response.prev_kvs.iter().for_each(|kv| output.append_kv(out, &decoded(kv)));
}

pub fn put_fields(fields: &mut Fields, response: &PutResponse) {
    fields.header(response.header.as_ref());
    if let Some(previous) = &response.prev_kv {
        fields.kv("Prev", &decoded(previous));
    }
}

pub fn range_fields(fields: &mut Fields, response: &RangeResponse) {
    fields.header(response.header.as_ref());
    response.kvs.iter().for_each(|kv| fields.kv("", &decoded(kv)));
    fields.field("More", response.more);
    fields.field("Count", response.count);
}

pub fn delete_fields(fields: &mut Fields, response: &DeleteRangeResponse) {
    fields.header(response.header.as_ref());
    fields.field("Deleted", response.deleted);
    response.prev_kvs.iter().for_each(|kv| fields.kv("Prev", &decoded(kv)));
}

async fn put(call: Call) -> Result<(), Exit> {
    let request = put_request(&call.given, &mut std::io::stdin())?;
    let output = Output::of(&call)?;
    let response = call.client_with_timeout().await?.put_with(request).await?;
    let simple = |out: &mut Vec<u8>| append_put(&output, out, &response);
    output.show("PutResponse", &response, simple, Some(&|fields| put_fields(fields, &response)))
}

async fn get(call: Call) -> Result<(), Exit> {
    let given = &call.given;
    let request = range_request(given)?;
    let output = Output::of(&call)?;
    let only_values = given.is_on("print-value-only");
    if request.count_only && output.format != Format::Fields {
        return Err(Exit::bad_args("--count-only is only for `--write-out=fields`"));
    }
    if only_values && output.format != Format::Simple {
        return Err(Exit::bad_args("print-value-only is only for `--write-out=simple`"));
    }
    let response = match given.is_on("stream") {
        _ if given.is_set(past::AT.name) => past::get(&call, request).await?,
        true => call.client_with_timeout().await?.range_stream(request).await?,
        false => call.client_with_timeout().await?.range(request).await?,
    };
    let simple = |out: &mut Vec<u8>| append_range(&output, out, &response, only_values);
    output.show("RangeResponse", &response, simple, Some(&|fields| range_fields(fields, &response)))
}

async fn del(call: Call) -> Result<(), Exit> {
    let request = delete_request(&call.given).await?;
    let output = Output::of(&call)?;
    let response = call.client_with_timeout().await?.delete_range(request).await?;
    let simple = |out: &mut Vec<u8>| append_delete(&output, out, &response);
    output.show("DeleteRangeResponse", &response, simple, Some(&|fields| delete_fields(fields, &response)))
}

async fn compaction(call: Call) -> Result<(), Exit> {
    if call.given.args.len() != 1 {
        return Err(Exit::bad_args("compaction command needs 1 argument"));
    }
    let given = match &*call.given.arg(0) {
        "now" if call.tool == "actdctl" => None,
        text => Some(go::parse_int(text, 10).map_err(Exit::failed)?),
    };
    let client = call.client_with_timeout().await?;
    let revision = match given {
        Some(revision) => revision,
        // Each response contains the current revision.
        None => {
            let count = RangeRequest { key: vec![0].into(), count_only: true, ..Default::default() };
            client.range(count).await?.header.map_or(0, |header| header.revision)
        }
    };
    let request = CompactionRequest { revision, physical: call.given.is_on("physical") };
    client.compact(request).await?;
    write(format!("compacted revision {revision}\n").as_bytes())
}
