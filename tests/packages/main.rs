//! Packs the server with `.ci/packages` and runs it as users install it.

#![cfg(target_os = "linux")]

mod chart;
#[path = "../common/mod.rs"]
mod common;
mod container;
mod debian;
mod disasters;
mod image;
mod kubernetes;
mod readme;
mod release;
