//! Asks other services which members there are.

pub mod dns;
pub mod kubernetes;
