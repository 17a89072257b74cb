//! Packs the server with `.ci/packages` and runs it as users install it.

#![cfg(target_os = "linux")]

mod chart;
mod container;
mod debian;
mod image;
mod release;
