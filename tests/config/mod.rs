//! Tests flags, environment variables and configuration files.

mod flags;
mod loading;
mod samples;
