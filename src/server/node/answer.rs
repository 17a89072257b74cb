//! The result of a request for keys, and the memory of long responses.
//!
//! A response that cannot be sent in chunks is in memory as a whole. If it is long, its request first waits at the gate
//! `answers_whole`, at most for the request timeout. This gate has 64 MiB for all of them, and admits a larger response
//! only while there is no other. If a client reads too slowly while others wait there, its connection is closed. After
//! the gate, the request is refused if the process has no memory for it ([`actd_kit::memory`]).

use actd_kit::{actor::Permit, memory::Reservation};
use prost::Message;

use super::{Caller, Error, read::list::List};

pub enum Answer<T> {
    Short(T),
    Whole(T, WholeMemory),
    Chunks(Box<List>),
}

/// Stands for the memory of a whole response.
pub struct WholeMemory {
    /// Of the gate `answers_whole`. Keep it until the response is sent.
    pub permit: Permit,
    /// Keep it until the response is encoded.
    pub reservation: Reservation,
}

impl<T: Message + Default> Answer<T> {
    /// Returns the response as a client would decode it. For callers that expect few rows.
    pub async fn collect(self, caller: &Caller) -> Result<T, Error> {
        let mut list = match self {
            Self::Short(response) => return Ok(response),
            Self::Whole(response, _memory) => {
                // The permit ends here. From then on the response counts at `answers_unread`, so wait for room there.
                let _ = Box::pin(caller.reserve_unread(response.encoded_len())).await;
                return Ok(response);
            }
            Self::Chunks(list) => list,
        };
        let mut response = T::default();
        while let Some((chunk, rest)) = Box::pin(list.next()).await? {
            response.merge(&chunk.rows.encode_to_vec()[..]).map_err(|e| Error::Storage(e.to_string()))?;
            list = rest;
        }
        Ok(response)
    }
}
