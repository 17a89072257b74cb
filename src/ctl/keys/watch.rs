//! The command `watch`: prints changes of keys, and can run a program for each change.

use std::{ffi::OsString, io::BufRead, process::Command as Program};

use actd_cli::{
    Arguments, Command, Exit, Task,
    exit::{BAD_INPUT, FAILED, INTERRUPTED, error_text, write},
    go::quote,
    parse_line,
};
use actd_client::{
    Client,
    pb::{
        etcdserverpb::{WatchCreateRequest, WatchResponse},
        record::Event,
    },
    prefix_end,
};
use clap::Args;
use tokio::sync::mpsc;

use super::txn::split_words;
use crate::{
    connect::Call,
    output::{Fields, Format, Output, decoded_event, json, json_string},
};

pub(crate) static WATCH: Command = Command::new(
    "watch [options] [key or prefix] [range_end] [--] [exec-command arg1 arg2 ...]",
    "Prints changes to keys as they happen\n\nA program after '--' runs for each change. It gets the change in the \
            variables\nETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY and ETCD_WATCH_VALUE.",
)
.runs_program()
.remote(|| Task::with_flags(watch));

#[derive(Args)]
struct WatchFlags {
    /// read watches from standard input
    #[arg(short = 'i')]
    interactive: bool,
    /// begin with the changes of this revision
    rev: i64,
    /// all keys with this prefix
    prefix: bool,
    /// also print the previous key and value
    prev_kv: bool,
    /// make the server report its revision at regular intervals
    progress_notify: bool,
}

/// A requested watch, and the program to run for each change.
#[derive(Clone, Debug, PartialEq)]
struct WatchCommand {
    create: WatchCreateRequest,
    program: Vec<OsString>,
}

/// Creates the watch request from the command line. `env_key` and `env_end` are the values of the environment variables
/// `ETCDCTL_WATCH_KEY` and `ETCDCTL_WATCH_RANGE_END`. Fails with etcdctl's error text.
fn watch_command(
    given: &Arguments,
    flags: &WatchFlags,
    env_key: Option<&str>,
    env_end: Option<&str>,
) -> Result<WatchCommand, String> {
    let program = given.program.clone().unwrap_or_default();
    if given.program.as_ref().is_some_and(Vec::is_empty) {
        return Err("bad number of arguments (found separator --, but no commands)".to_owned());
    }
    let args = match (env_key, env_end) {
        (None, Some(end)) => {
            return Err(format!("ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={end:?}"));
        }
        (Some(_), _) if !given.args.is_empty() => {
            return Err("bad number of arguments (found conflicting environment key)".to_owned());
        }
        (Some(key), end) => [Some(key), end].into_iter().flatten().map(|arg| arg.as_bytes().to_vec()).collect(),
        (None, None) => given.args.clone(),
    };
    let [key, rest @ ..] = &args[..] else { return Err("bad number of arguments".to_owned()) };
    let is_prefix = flags.prefix;
    let (key, range_end) = match rest {
        [] if is_prefix && key.is_empty() => (vec![0], vec![0]),
        [] if is_prefix => (key.clone(), prefix_end(key)),
        [] => (key.clone(), Vec::new()),
        [_] if is_prefix => return Err("`range_end` and `--prefix` are mutually exclusive".to_owned()),
        [end] => (key.clone(), end.clone()),
        _ => return Err("bad number of arguments".to_owned()),
    };
    let create = WatchCreateRequest {
        key: key.into(),
        range_end: range_end.into(),
        start_revision: flags.rev,
        prev_kv: flags.prev_kv,
        progress_notify: flags.progress_notify,
        ..Default::default()
    };
    Ok(WatchCommand { create, program })
}

/// Returns the value of an environment variable, or `None` if it is unset or empty.
fn env_variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn simple_output(output: &Output, events: &[Event]) -> Vec<u8> {
    let mut out = Vec::new();
    for event in events {
        out.extend_from_slice(if event.is_delete() { b"DELETE\n" } else { b"PUT\n" });
        if let Some(previous) = &event.prev_kv {
            output.append_kv(&mut out, previous);
        }
        output.append_kv(&mut out, &event.kv.clone().unwrap_or_default());
    }
    out
}

fn fields_output(output: &Output, response: &WatchResponse, events: &[Event]) -> String {
    let mut fields = Fields::new(output.hex);
    fields.header(response.header.as_ref());
    for event in events {
        fields.field("Type", if event.is_delete() { "DELETE" } else { "PUT" });
        if let Some(previous) = &event.prev_kv {
            fields.kv("Prev", previous);
        }
        fields.kv("", &event.kv.clone().unwrap_or_default());
    }
    fields.text
}

/// Converts a response to etcdctl's JSON. Its field names differ from those of the protobuf message.
fn response_json(response: &WatchResponse) -> String {
    let header = json("ResponseHeader", &response.header.unwrap_or_default(), false);
    let message_json =
        json("WatchResponse", &WatchResponse { events: response.events.clone(), ..Default::default() }, false);
    let events = message_json.strip_prefix("{\"events\":").and_then(|rest| rest.strip_suffix('}')).unwrap_or("null");
    let reason = if response.compact_revision > 0 { "" } else { &response.cancel_reason };
    format!(
        "{{\"Header\":{header},\"Events\":{events},\"CompactRevision\":{},\"Canceled\":{},\"Created\":{},\"CancelReason\":{}}}\n",
        response.compact_revision,
        response.canceled,
        response.created,
        json_string(reason)
    )
}

/// Returns why the server has ended the watch. Returns `None` if the watch continues.
pub(crate) fn end_reason(response: &WatchResponse) -> Option<String> {
    response.canceled.then(|| match response.compact_revision {
        0 => response.cancel_reason.clone(),
        _ => "etcdserver: mvcc: required revision has been compacted".to_owned(),
    })
}

/// Prints a response, and runs the program for each change in it. Fails if the server has ended the watch, or if the
/// program fails.
fn print_and_run_program(output: &Output, response: &WatchResponse, program: &[OsString]) -> Result<(), Exit> {
    let events: Vec<Event> = response.events.iter().map(decoded_event).collect();
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    let is_progress = events.is_empty() && !response.canceled;
    if let Some(reason) = end_reason(response) {
        eprintln!("watch was canceled ({reason})");
    }
    if is_progress {
        write(format!("progress notify: {revision}\n"))?;
    }
    match output.format {
        Format::Simple => write(simple_output(output, &events))?,
        Format::Fields => write(fields_output(output, response, &events))?,
        Format::Json => write(response_json(response))?,
        Format::Protobuf => {
            let response = WatchResponse { watch_id: 0, ..response.clone() };
            write(prost::Message::encode_to_vec(&response))?;
        }
        Format::Table => return Err(output.format.unsupported()),
    }
    if response.canceled {
        return Err(Exit::new(INTERRUPTED, "watch is canceled by the server"));
    }
    events.iter().try_for_each(|event| run_program(program, revision, event))
}

/// Runs the program for one change, and waits until it ends.
fn run_program(program: &[OsString], revision: i64, event: &Event) -> Result<(), Exit> {
    let [name, args @ ..] = program else { return Ok(()) };
    let kv = event.kv.clone().unwrap_or_default();
    let result = Program::new(name)
        .args(args)
        .env("ETCD_WATCH_REVISION", revision.to_string())
        .env("ETCD_WATCH_EVENT_TYPE", if event.is_delete() { "\"DELETE\"" } else { "\"PUT\"" })
        .env("ETCD_WATCH_KEY", quote(&kv.key))
        .env("ETCD_WATCH_VALUE", quote(&kv.value))
        .status();
    let reason = match result {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status.to_string().replace("exit status: ", "exit status "),
        Err(e) => e.to_string(),
    };
    let words: Vec<String> = program.iter().map(|word| quote(word.as_encoded_bytes())).collect();
    eprintln!("command [{}] error ({reason})", words.join(" "));
    Err(Exit { code: FAILED, ..Exit::default() })
}

async fn watch(call: Call, flags: WatchFlags) -> Result<(), Exit> {
    let output = Output::of(&call)?;
    let env_key = env_variable("ETCDCTL_WATCH_KEY");
    let env_end = env_variable("ETCDCTL_WATCH_RANGE_END");
    if flags.interactive {
        return run_interactive(&call, output, env_key.as_deref(), env_end.as_deref()).await;
    }
    let watch_command =
        watch_command(&call.given, &flags, env_key.as_deref(), env_end.as_deref()).map_err(Exit::bad_args)?;
    let mut watch = call.client().await?.watch_responses(watch_command.create).ends_without_leader();
    loop {
        let response = watch.next().await.map_err(print_watch_error)?;
        print_and_run_program(&output, &response, &watch_command.program)?;
    }
}

/// Prints the gRPC error that has ended a watch, and returns the error with which the command exits.
fn print_watch_error(error: actd_client::Error) -> Exit {
    eprintln!("watch was canceled ({})", error_text(&error));
    Exit::new(INTERRUPTED, "watch is canceled by the server")
}

/// Reads commands for watches from standard input. All watches run until the input ends.
async fn run_interactive(
    call: &Call,
    output: Output,
    env_key: Option<&str>,
    env_end: Option<&str>,
) -> Result<(), Exit> {
    let client = call.client().await?;
    let (line_tx, mut line_rx) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().split(b'\n') {
            if line.map_or(true, |line| line_tx.send(line).is_err()) {
                return;
            }
        }
    });
    let (response_tx, mut response_rx) = mpsc::unbounded_channel();
    // One sender for each watch. A message requests a progress report.
    let mut progress_requests: Vec<mpsc::UnboundedSender<()>> = Vec::new();
    loop {
        tokio::select! {
            line = line_rx.recv() => {
                let Some(line) = line else {
                    return Err(Exit::new(BAD_INPUT, "error reading watch request line: EOF"));
                };
                match parse_watch_line(&line, env_key, env_end)? {
                    InputLine::Invalid => {}
                    InputLine::Progress => progress_requests.iter().for_each(|requests| _ = requests.send(())),
                    InputLine::Watch(watch_command) => {
                        progress_requests.push(start_watch(&client, *watch_command, response_tx.clone()));
                    }
                }
            }
            Some((response, program)) = response_rx.recv() => {
                print_and_run_program(&output, &response.map_err(print_watch_error)?, &program)?;
            }
        }
    }
}

enum InputLine {
    /// An invalid line. The error has been printed already.
    Invalid,
    /// Requests a progress report from all watches.
    Progress,
    Watch(Box<WatchCommand>),
}

/// Parses a line of an interactive watch. Like in etcdctl, some errors are only printed, and others end the command.
fn parse_watch_line(line: &[u8], env_key: Option<&str>, env_end: Option<&str>) -> Result<InputLine, Exit> {
    let text = String::from_utf8_lossy(line);
    let text = text.trim();
    let mut words = split_words(line).unwrap_or_default();
    match words.first().map(Vec::as_slice) {
        None => eprintln!("Invalid command: {text} (watch and progress supported)"),
        Some(b"progress") => return Ok(InputLine::Progress),
        Some(b"watch") => {
            words.remove(0);
            let (given, flags) = parse_line(words, true).map_err(Exit::bad_args)?;
            if given.args.is_empty() && env_key.is_none() {
                eprintln!("Invalid command {text} (command type or key is not provided)");
                return Ok(InputLine::Invalid);
            }
            match watch_command(&given, &flags, env_key, env_end) {
                Ok(watch_command) => return Ok(InputLine::Watch(Box::new(watch_command))),
                // If both `range_end` and `--prefix` are given, print the error and continue. No other error begins
                // with a backquote.
                Err(reason) if reason.starts_with('`') => eprintln!("Invalid command {text} ({reason})"),
                Err(reason) => return Err(Exit::bad_args(reason)),
            }
        }
        Some(_) => eprintln!("Invalid command {text} (only support watch)"),
    }
    Ok(InputLine::Invalid)
}

/// A response of a watch, and the program to run for its events.
type WatchOutput = (Result<WatchResponse, actd_client::Error>, Vec<OsString>);

/// Starts a watch that sends its responses to `responses`. Each message to the returned sender requests a progress
/// report.
fn start_watch(
    client: &Client,
    watch_command: WatchCommand,
    responses: mpsc::UnboundedSender<WatchOutput>,
) -> mpsc::UnboundedSender<()> {
    let (progress_tx, mut progress_rx) = mpsc::unbounded_channel();
    let mut watch = client.watch_responses(watch_command.create).ends_without_leader();
    tokio::spawn(async move {
        loop {
            tokio::select! {
                response = watch.next() => {
                    let has_ended = response.as_ref().map_or(true, |response| response.canceled);
                    if responses.send((response, watch_command.program.clone())).is_err() || has_ended {
                        return;
                    }
                }
                Some(()) = progress_rx.recv() => watch.request_progress(),
            }
        }
    });
    progress_tx
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str, key: Option<&str>, end: Option<&str>) -> Result<WatchCommand, String> {
        let (given, flags) = parse_line(split_words(line.as_bytes()).unwrap(), true).unwrap();
        watch_command(&given, &flags, key, end)
    }

    #[test]
    fn arguments_describe_the_range_and_the_program() {
        let found = parsed("--rev 5 foo fop -- echo --x", None, None).unwrap();
        assert_eq!((&found.create.key[..], &found.create.range_end[..]), (&b"foo"[..], &b"fop"[..]));
        assert_eq!((found.create.start_revision, found.program.len()), (5, 2));
        assert_eq!(&parsed("--prefix foo", None, None).unwrap().create.range_end[..], b"fop");
        assert_eq!(&parsed("", Some("k"), None).unwrap().create.key[..], b"k");
        for (line, key, end, error) in [
            ("", None, None, "bad number of arguments"),
            ("a b c", None, None, "bad number of arguments"),
            ("a", Some("k"), None, "bad number of arguments (found conflicting environment key)"),
            ("", None, Some("x"), "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END=\"x\""),
            ("a b --prefix", None, None, "`range_end` and `--prefix` are mutually exclusive"),
        ] {
            assert_eq!(parsed(line, key, end).unwrap_err(), error, "{line}");
        }
    }
}
