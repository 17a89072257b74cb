//! The commands `put`, `get`, `del` and `compaction`. The command `txn` uses the same functions for its operations.

use std::{
    io::{Read, Write},
    time::Duration,
};

use actd_cli::{
    Arguments, Command, Exit, Task,
    exit::{UNSUPPORTED_VALUE, write},
    go,
};
use actd_client::{
    Client,
    pb::{
        etcdserverpb::{
            CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
            RangeResponse,
            range_request::{SortOrder, SortTarget},
        },
        record::RawKeyValue,
    },
    prefix_end,
};
use clap::Args;

use crate::{
    backup::past::{self, PastFlags},
    connect::Call,
    output::{Fields, Format, Output, decoded},
};

pub(crate) static PUT: Command = Command::new(
    "put [options] <key> <value> (<value> can also be given from stdin)",
    "Writes a key\n\n\
            A value that begins with '-' needs '--' before it: put <key> -- <value>\n\
            Without a value, all of standard input is the value: cat file | put <key>",
)
.remote(|| Task::with_flags(put));

#[derive(Args)]
pub(crate) struct PutFlags {
    /// lease to attach to the key, in hexadecimal
    #[arg(default_value = "0")]
    lease: String,
    /// print the previous key and value
    prev_kv: bool,
    /// keep the current value of the key
    ignore_value: bool,
    /// keep the current lease of the key
    ignore_lease: bool,
}

pub(crate) static GET: Command = Command::new("get [options] <key> [range_end]", "Reads a key or a range of keys")
    .remote(|| Task::with_flags(|call, flags| get(call, flags, None)));

#[derive(Args)]
pub(crate) struct GetFlags {
    /// l: linearizable, always the newest data; s: serializable, may be stale
    #[arg(default_value = "l")]
    consistency: String,
    /// order of the results: ASCEND or DESCEND
    order: String,
    /// sort by CREATE, KEY, MODIFY, VALUE or VERSION
    sort_by: String,
    /// maximum number of keys
    limit: i64,
    /// all keys with this prefix
    prefix: bool,
    #[arg(help = "all keys from <key> onward")]
    from_key: bool,
    /// read the data as of this revision
    rev: i64,
    /// only keys, without their values
    keys_only: bool,
    /// only the number of keys
    count_only: bool,
    /// print values without their keys, in the simple format
    print_value_only: bool,
    /// only keys created at this revision or later
    min_create_rev: i64,
    /// only keys created at this revision or earlier
    max_create_rev: i64,
    /// only keys changed at this revision or later
    min_mod_rev: i64,
    /// only keys changed at this revision or earlier
    max_mod_rev: i64,
    /// read with the RangeStream RPC
    stream: bool,
}

pub(crate) static ACTDCTL_GET: Command = GET.remote(|| {
    Task::with_flags(|call, flags: ActdctlGetFlags| get(call, flags.get, flags.at.map(|at| (at, flags.backup))))
});

#[derive(Args)]
struct ActdctlGetFlags {
    #[command(flatten)]
    get: GetFlags,
    /// read the data as of this time, such as '2026-12-23 12:03:07' or '10m ago'
    at: Option<String>,
    #[command(flatten)]
    backup: PastFlags,
}

pub(crate) static DEL: Command = Command::new("del [options] <key> [range_end]", "Deletes a key or a range of keys")
    .remote(|| Task::with_flags(del));

#[derive(Args)]
pub(crate) struct DelFlags {
    /// all keys with this prefix
    prefix: bool,
    #[arg(help = "all keys from <key> onward")]
    from_key: bool,
    /// print the deleted keys and values
    prev_kv: bool,
    /// delete a range without the warning and the pause
    range: bool,
}

pub(crate) static COMPACTION: Command = Command::new(
    "compaction [options] <revision>",
    "Deletes the history before a revision\n\nactdctl also accepts `now`, which compacts all old revisions.",
)
.remote(|| Task::with_flags(compaction));

#[derive(Args)]
struct CompactionFlags {
    /// wait until the old revisions are gone from the disk
    physical: bool,
}

/// Pause before a range is deleted, so that the user can interrupt the command.
const PAUSE_BEFORE_DELETION: Duration = Duration::from_secs(2);

/// Creates the request of `put`. If the value is not an argument, it is read from `value_input`.
pub(crate) fn put_request(given: &Arguments, flags: &PutFlags, value_input: &mut dyn Read) -> Result<PutRequest, Exit> {
    let lease = go::parse_int(&flags.lease, 16)
        .map_err(|e| Exit::bad_args(format!("bad lease ID ({e}), expecting ID in Hex")))?;
    let ignore_value = flags.ignore_value;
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
        prev_kv: flags.prev_kv,
        ignore_value,
        ignore_lease: flags.ignore_lease,
    })
}

/// Returns the first key and the end of the requested range. Reads them from the arguments and the flags `--prefix` and
/// `--from-key`. `command` is the name of the command.
fn key_range(given: &Arguments, command: &str, is_prefix: bool, is_from_key: bool) -> Result<(Vec<u8>, Vec<u8>), Exit> {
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

pub(crate) fn range_request(given: &Arguments, flags: &GetFlags) -> Result<RangeRequest, Exit> {
    let unsupported_value = |text: String| Exit::new(UNSUPPORTED_VALUE, text);
    if flags.keys_only && flags.count_only {
        return Err(Exit::bad_args("`--keys-only` and `--count-only` cannot be set at the same time, choose one"));
    }
    let (key, range_end) = key_range(given, "get", flags.prefix, flags.from_key)?;
    let target = match flags.sort_by.to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(unsupported_value(format!("bad sort target {}", flags.sort_by))),
    };
    let order = match flags.order.to_uppercase().as_str() {
        "" => SortOrder::None,
        // Keys are always returned in this order, so the server need not sort.
        "ASCEND" if target == SortTarget::Key => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(unsupported_value(format!("bad sort order {}", flags.order))),
    };
    for (name, min, max) in
        [("CreateRev", flags.min_create_rev, flags.max_create_rev), ("ModRev", flags.min_mod_rev, flags.max_mod_rev)]
    {
        if max > 0 && min > max {
            return Err(unsupported_value(format!("getMin{name}(={min}) > getMax{name}(={max})")));
        }
    }
    Ok(RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        limit: flags.limit,
        revision: flags.rev.max(0),
        sort_order: order.into(),
        sort_target: target.into(),
        serializable: is_serializable(&flags.consistency)?,
        keys_only: flags.keys_only,
        count_only: flags.count_only,
        min_mod_revision: flags.min_mod_rev,
        max_mod_revision: flags.max_mod_rev,
        min_create_revision: flags.min_create_rev,
        max_create_revision: flags.max_create_rev,
    })
}

/// Returns whether the flag `--consistency` requests a serializable read.
pub(crate) fn is_serializable(consistency: &str) -> Result<bool, Exit> {
    match consistency {
        "l" => Ok(false),
        "s" => Ok(true),
        other => Err(Exit::new(UNSUPPORTED_VALUE, format!("unknown consistency flag {other:?}"))),
    }
}

/// Creates the request of `del`. If the arguments contain the end of a range, prints a warning and waits, so that the
/// user can interrupt the command. The flag `--range` skips the warning and the pause.
pub(crate) async fn delete_request(given: &Arguments, flags: &DelFlags) -> Result<DeleteRangeRequest, Exit> {
    let (key, range_end) = key_range(given, "del", flags.prefix, flags.from_key)?;
    if given.args.len() > 1 && !flags.range {
        let (from, to) = (go::quote(&key), go::quote(&range_end));
        eprintln!(
            "Warning: Keys between {from} and {to} will be deleted. Interrupt within 2 seconds to cancel; --range \
             skips the pause."
        );
        tokio::time::sleep(PAUSE_BEFORE_DELETION).await;
    }
    Ok(DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: flags.prev_kv })
}

pub(crate) fn append_put(output: &Output, out: &mut Vec<u8>, response: &PutResponse) {
    out.extend_from_slice(b"OK\n");
    if let Some(previous) = &response.prev_kv {
        output.append_kv(out, &decoded(previous));
    }
}

pub(crate) fn append_range(output: &Output, out: &mut Vec<u8>, response: &RangeResponse, only_values: bool) {
    for kv in response.kvs.iter().map(decoded) {
        if only_values { output.append_line(out, &kv.value) } else { output.append_kv(out, &kv) }
    }
}

pub(crate) fn append_delete(output: &Output, out: &mut Vec<u8>, response: &DeleteRangeResponse) {
    _ = writeln!(out, "{}", response.deleted);
    response.prev_kvs.iter().for_each(|kv| output.append_kv(out, &decoded(kv)));
}

pub(crate) fn put_fields(fields: &mut Fields, response: &PutResponse) {
    fields.header(response.header.as_ref());
    if let Some(previous) = &response.prev_kv {
        fields.kv("Prev", &decoded(previous));
    }
}

pub(crate) fn range_fields(fields: &mut Fields, response: &RangeResponse) {
    fields.header(response.header.as_ref());
    response.kvs.iter().for_each(|kv| fields.kv("", &decoded(kv)));
    fields.field("More", response.more);
    fields.field("Count", response.count);
}

pub(crate) fn delete_fields(fields: &mut Fields, response: &DeleteRangeResponse) {
    fields.header(response.header.as_ref());
    fields.field("Deleted", response.deleted);
    response.prev_kvs.iter().for_each(|kv| fields.kv("Prev", &decoded(kv)));
}

/// Reads a range in pages of `request.limit` keys, all at the same revision.
pub(crate) async fn read_pages(
    client: &Client,
    mut request: RangeRequest,
    mut on_page: impl FnMut(Vec<RawKeyValue>),
) -> Result<(), actd_client::Error> {
    loop {
        let page = client.range(request.clone()).await?;
        let next_key = page.kvs.last().filter(|_| page.more).map(|last| [&decoded(last).key[..], &[0]].concat());
        on_page(page.kvs);
        let Some(next_key) = next_key else { return Ok(()) };
        request.key = next_key.into();
        if request.revision == 0 {
            request.revision = page.header.map_or(0, |header| header.revision);
        }
    }
}

async fn put(call: Call, flags: PutFlags) -> Result<(), Exit> {
    let request = put_request(&call.given, &flags, &mut std::io::stdin())?;
    let output = Output::of(&call)?;
    let response = call.client_with_timeout().await?.put_with(request).await?;
    let simple = |out: &mut Vec<u8>| append_put(&output, out, &response);
    output.show("PutResponse", &response, simple, |fields| put_fields(fields, &response))
}

/// `at` is the value of `--at`, and the backup that is read if the store no longer has this time.
async fn get(call: Call, flags: GetFlags, at: Option<(String, PastFlags)>) -> Result<(), Exit> {
    let request = range_request(&call.given, &flags)?;
    let output = Output::of(&call)?;
    let only_values = flags.print_value_only;
    if request.count_only && output.format != Format::Fields {
        return Err(Exit::bad_args("--count-only is only for `--write-out=fields`"));
    }
    if only_values && output.format != Format::Simple {
        return Err(Exit::bad_args("print-value-only is only for `--write-out=simple`"));
    }
    let response = match at {
        Some((at, backup)) => past::get(&call, &at, &backup, request).await?,
        None if flags.stream => call.client_with_timeout().await?.range_stream(request).await?,
        None => call.client_with_timeout().await?.range(request).await?,
    };
    let simple = |out: &mut Vec<u8>| append_range(&output, out, &response, only_values);
    output.show("RangeResponse", &response, simple, |fields| range_fields(fields, &response))
}

async fn del(call: Call, flags: DelFlags) -> Result<(), Exit> {
    let request = delete_request(&call.given, &flags).await?;
    let output = Output::of(&call)?;
    let response = call.client_with_timeout().await?.delete_range(request).await?;
    let simple = |out: &mut Vec<u8>| append_delete(&output, out, &response);
    output.show("DeleteRangeResponse", &response, simple, |fields| delete_fields(fields, &response))
}

async fn compaction(call: Call, flags: CompactionFlags) -> Result<(), Exit> {
    call.given.expect_args(1, "compaction command needs 1 argument")?;
    let given = match &*call.given.arg(0) {
        "now" if call.given.tool == "actdctl" => None,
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
    let request = CompactionRequest { revision, physical: flags.physical };
    client.compact(request).await?;
    write(format!("compacted revision {revision}\n"))
}
