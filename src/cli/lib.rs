//! The parts that the command line tool and the proxies share. This crate contains no command.
//!
//! A [`Command`] is a group of commands, or runs a function. The flags of this function are a struct that derives
//! `clap::Args`; begin with `flags.rs`. clap parses the command line, and this crate adds the syntax, help pages and
//! error texts of etcd's tools. [`connect`] and [`http`] reach the members of a cluster.

mod command;
pub mod connect;
pub mod exit;
mod flags;
pub mod go;
mod help;
pub mod http;
pub mod names;
mod parse;

pub use command::{Arguments, Command, FromCommandLine, Task};
pub use exit::Exit;
pub use flags::{split_list, values_as_text};
pub use help::describe_flags;
pub use parse::{ParsedCommandLine, parse, parse_line, parser};
