//! The command line tool. Its code is in `actd_ctl`.

use std::process::ExitCode;

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    actd_ctl::run(&args)
}
