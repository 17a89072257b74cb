//! How a command ends: its output, error text and exit code.

use std::io::{self, Write};

use actd_replica::backup;
use tonic::Code;

/// The exit code and error text of a failed command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exit {
    pub code: u8,
    /// The error text, which is printed after `Error: `. If it is empty, nothing is printed.
    pub text: String,
    /// The usage text, which is printed below the error text.
    pub usage: String,
    /// For commands that go on after a request has failed.
    pub cause: Option<Cause>,
}

/// Why an endpoint has not given the expected answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    Connection(actd_client::ConnectionFault),
    /// The server does not know the path, so it may be etcd.
    NoSuchPage,
    /// The member is starting or waiting.
    NotServing,
    LoginNeeded,
    OtherCluster,
}

/// The exit codes of etcdctl.
pub const FAILED: u8 = 1;
pub const NO_CONNECTION: u8 = 2;
pub const BAD_INPUT: u8 = 3;
pub const UNSUPPORTED_VALUE: u8 = 4;
pub const INTERRUPTED: u8 = 5;
pub const BAD_ARGS: u8 = 128;

impl Exit {
    pub fn new(code: u8, text: impl Into<String>) -> Self {
        Self { code, text: text.into(), usage: String::new(), cause: None }
    }

    #[must_use]
    pub fn because(self, cause: impl Into<Option<Cause>>) -> Self {
        Self { cause: cause.into(), ..self }
    }

    pub fn is(&self, cause: Cause) -> bool {
        self.cause == Some(cause)
    }

    pub fn failed(text: impl Into<String>) -> Self {
        Self::new(FAILED, text)
    }

    pub fn bad_args(text: impl Into<String>) -> Self {
        Self::new(BAD_ARGS, text)
    }
}

impl From<actd_client::Error> for Exit {
    fn from(error: actd_client::Error) -> Self {
        Exit::failed(error_text(&error))
    }
}

impl From<backup::Error> for Exit {
    fn from(error: backup::Error) -> Self {
        Exit::failed(error.to_string())
    }
}

/// Writes to standard output. Fails without an error text if the reader has closed the pipe.
pub fn write(bytes: impl AsRef<[u8]>) -> Result<(), Exit> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(bytes.as_ref()).and_then(|()| stdout.flush()) {
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Err(Exit { code: FAILED, ..Exit::default() }),
        result => result.map_err(|e| Exit::failed(format!("cannot write the output: {e}"))),
    }
}

/// Returns the error text of a call in the format of Go's client.
pub fn error_text(error: &actd_client::Error) -> String {
    let text = error.message();
    // The client library creates these errors itself. Like Go's client, print them without a status code.
    let client_errors = ["session expired", "elect: session expired", "election: not leader"];
    let has_no_code = ["etcdserver: ", "context deadline exceeded"].iter().any(|begin| text.starts_with(begin));
    if has_no_code || client_errors.contains(&text) {
        return text.to_owned();
    }
    format!("rpc error: code = {} desc = {}", code_name(error.code()), error)
}

/// Returns the name of a status code in Go.
pub fn code_name(code: Code) -> String {
    match code {
        Code::Cancelled => "Canceled".to_owned(),
        Code::Ok => "OK".to_owned(),
        code => format!("{code:?}"),
    }
}
