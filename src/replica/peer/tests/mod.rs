//! Tests of the connections between members. Some only encode and decode bytes, others use real sockets on this
//! machine.

mod calls;
mod codec;
mod refusals;
pub(super) mod support;
mod transports;
