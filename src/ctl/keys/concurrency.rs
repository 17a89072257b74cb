//! The commands `lock` and `elect`: locks and leader election for scripts.

use std::{
    ffi::{OsStr, OsString},
    os::unix::{
        ffi::{OsStrExt, OsStringExt},
        process::ExitStatusExt,
    },
    time::Duration,
};

use actd_cli::{Command, Exit, Task};
use actd_client::{
    Client, Election, Mutex, Session,
    pb::{
        etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader},
        record::KeyValue,
    },
};
use clap::Args;
use tokio::{
    process::Command as Program,
    signal::unix::{Signal, SignalKind, signal},
};

use super::kv;
use crate::{connect::Call, output::Output};

pub(crate) static LOCK: Command = Command::new(
    "lock <lockname> [exec-command arg1 arg2 ...]",
    "Holds a lock while a program runs, or until this command is interrupted",
)
.remote(|| Task::with_flags(lock));

#[derive(Args)]
struct LockFlags {
    /// seconds after which the lock is released if this process crashes
    #[arg(default_value = "10")]
    ttl: i64,
}

pub(crate) static ELECT: Command =
    Command::new("elect <election-name> [proposal]", "Takes part in a leader election, or observes it")
        .remote(|| Task::with_flags(elect));

#[derive(Args)]
struct ElectFlags {
    /// print the leader and each new one
    #[arg(short = 'l')]
    listen: bool,
}

/// TTL of a candidate's lease. If the leader crashes, another candidate replaces it after this time.
const ELECTION_TTL: Duration = Duration::from_secs(60);

/// Receives SIGINT and SIGTERM. A command must create only one value of this type, because a second one would miss the
/// signals that arrived earlier.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    fn new() -> Result<Self, Exit> {
        let listen = |kind| signal(kind).map_err(|e| Exit::failed(format!("cannot wait for signals: {e}")));
        Ok(Self { interrupt: listen(SignalKind::interrupt())?, terminate: listen(SignalKind::terminate())? })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }

    /// Runs `call`, and fails if a signal comes first.
    async fn interrupt<T>(&mut self, call: impl Future<Output = Result<T, actd_client::Error>>) -> Result<T, Exit> {
        tokio::select! {
            result = call => Ok(result?),
            () = self.next() => Err(Exit::failed("context canceled")),
        }
    }
}

/// Prints a key in the same format as the command `get`.
fn print_key(output: &Output, header: ResponseHeader, kv: &KeyValue) -> Result<(), Exit> {
    let response = RangeResponse { header: Some(header), kvs: vec![kv.to_raw()], count: 1, ..Default::default() };
    let simple = |out: &mut Vec<u8>| kv::append_range(output, out, &response, false);
    output.show("RangeResponse", &response, simple, |fields| kv::range_fields(fields, &response))
}

/// Reads the key of a lock or of a candidate, and prints it. Fails if the key is missing, because this means that the
/// session has expired.
async fn read_and_print_key(output: &Output, client: &Client, key: &[u8]) -> Result<(), Exit> {
    let found = client.range(RangeRequest { key: key.to_vec().into(), ..Default::default() }).await?;
    match found.kvs.first() {
        Some(kv) => print_key(output, found.header.unwrap_or_default(), &crate::output::decoded(kv)),
        None => Err(Exit::failed("session expired")),
    }
}

async fn lock(call: Call, flags: LockFlags) -> Result<(), Exit> {
    let [name, program @ ..] = &call.given.args[..] else {
        return Err(Exit::bad_args("lock takes a lock name argument and an optional command to execute"));
    };
    let output = Output::of(&call)?;
    let (mut signals, client) = (Signals::new()?, call.client().await?);
    let ttl = Duration::from_secs(flags.ttl.unsigned_abs());
    let session = Session::new(&client, ttl).await?;
    let mut mutex = Mutex::new(&session, name);
    let hold_lock = async {
        let header = signals.interrupt(mutex.lock()).await?;
        if program.is_empty() {
            read_and_print_key(&output, &client, mutex.key()).await?;
            return tokio::select! {
                () = signals.next() => Ok(()),
                () = session.expired() => Err(Exit::failed("session expired")),
            };
        }
        let program: Vec<OsString> = program.iter().cloned().map(OsString::from_vec).collect();
        let revision = OsString::from(header.revision.to_string());
        run_program(&program, &[("ETCD_LOCK_KEY", OsStr::from_bytes(mutex.key())), ("ETCD_LOCK_REV", &revision)]).await
    };
    let result = hold_lock.await;
    // Closing the session also deletes the lock's key.
    result.and(session.close().await.map_err(Exit::from))
}

/// Runs a program with additional environment variables. If the program fails, `actdctl` ends with the same exit
/// status.
pub(crate) async fn run_program(program: &[OsString], variables: &[(&str, &OsStr)]) -> Result<(), Exit> {
    let mut command = Program::new(&program[0]);
    command.args(&program[1..]).envs(variables.iter().copied());
    let status = command.status().await.map_err(|e| Exit::failed(e.to_string()))?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(Exit::new(u8::try_from(code).unwrap_or(u8::MAX), format!("exit status {code}"))),
        None => {
            Err(Exit::new(u8::MAX, format!("the program was killed by signal {}", status.signal().unwrap_or_default())))
        }
    }
}

async fn elect(call: Call, flags: ElectFlags) -> Result<(), Exit> {
    let given = &call.given;
    let listens = flags.listen;
    let (name, proposal) = match &given.args[..] {
        [name] if listens => (name, None),
        [name, proposal] if !listens => (name, Some(proposal)),
        [_] => return Err(Exit::bad_args("no proposal argument but -l not set")),
        [_, _] => return Err(Exit::bad_args("proposal given but -l is set")),
        _ => return Err(Exit::bad_args("elect takes one election name argument and an optional proposal argument")),
    };
    let output = Output::of(&call)?;
    let (mut signals, client) = (Signals::new()?, call.client().await?);
    let Some(proposal) = proposal else { return observe(&output, &client, name, &mut signals).await };
    let session = Session::new(&client, ELECTION_TTL).await?;
    let mut election = Election::new(&session, name);
    let hold_leadership = async {
        signals.interrupt(election.campaign(proposal)).await?;
        read_and_print_key(&output, &client, election.key().unwrap_or_default()).await?;
        tokio::select! {
            () = signals.next() => Ok(()),
            () = session.expired() => Err(Exit::failed("elect: session expired")),
        }
    };
    let result = hold_leadership.await;
    // Closing the session also ends the leadership or the candidacy.
    result.and(session.close().await.map_err(Exit::from))
}

async fn observe(output: &Output, client: &Client, name: &[u8], signals: &mut Signals) -> Result<(), Exit> {
    let mut leaders = client.observe_election(name);
    let follow = async {
        loop {
            let (header, leader) = leaders.next().await?;
            print_key(output, header, &leader)?;
        }
    };
    tokio::select! {
        failed = follow => failed,
        () = signals.next() => Ok(()),
    }
}
