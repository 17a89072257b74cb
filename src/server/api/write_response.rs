//! Limits the memory for responses to writes, which can contain ranges and previous values.
//!
//! The applier cannot wait for memory. So a write waits before it is proposed, by an estimate of its response:
//!
//! | response | waits |
//! |---|---|
//! | small | never |
//! | up to the size of one row | like a get: only while its own connection has too many unread responses |
//! | longer | like a read-only transaction: at the gate `answers_whole` |
//!
//! The estimate can be too low, for example if other writes come first. If the gate then has no room, the client gets an error
//! that says that its write was applied.

use actd_kit::actor::{LARGE_BYTES, Permit};
use actd_store::{
    auth::{self, Access},
    mvcc::cost::Cost,
    request,
};
use prost::Message;
use tonic::{Response, Status};

use super::{Handler, long_response, status::to_status};
use crate::node::Caller;

/// A request from this size on counts towards the memory of its connection. It must not wait for that memory, because it
/// could wait for itself.
const COUNTED_REQUEST_BYTES: usize = 4_000;

impl Handler {
    /// Waits until there is memory for the response to a write. Returns a permit if the response will be long.
    pub(super) async fn reserve_response(
        &self,
        caller: &Caller,
        request: &impl Message,
        cost: Cost,
        is_allowed: impl FnOnce(Access) -> Result<(), auth::Error>,
    ) -> Result<Option<Permit>, Status> {
        let replica = &self.node.replica;
        let bytes = cost.response_bytes as usize;
        if bytes < LARGE_BYTES {
            return Ok(None);
        }
        // Boxed, so that the future of a plain write stays small.
        Box::pin(async move {
            // The applier refuses such a write. Its caller must not learn the size of the rows.
            if replica.check_permission(caller, is_allowed).await.is_err() {
                return Ok(None);
            }
            if request.encoded_len() < COUNTED_REQUEST_BYTES {
                self.client.wait_for_memory().await;
            }
            match replica.is_long_response(bytes) {
                true => long_response::reserve_whole(replica, caller, bytes).await.map(Some),
                false => Ok(None),
            }
        })
        .await
    }

    /// Sends the response to a write. `reserved` is the result of [`Self::reserve_response`].
    pub(super) async fn send_response<T: Message + Default + 'static>(
        &self,
        response: T,
        reserved: Option<Permit>,
    ) -> Result<Response<T>, Status> {
        let replica = &self.node.replica;
        let bytes = response.encoded_len();
        if !replica.is_long_response(bytes) {
            return Ok(Response::new(response));
        }
        let sufficient = reserved.filter(|permit| permit.bytes() >= bytes);
        let permit = sufficient.or_else(|| replica.limits().whole_answers.try_enter_ahead_of_queue(bytes));
        let permit = permit.ok_or_else(|| to_status(request::Error::ResponseTooLong))?;
        Box::pin(long_response::encode_and_send(replica, response, permit)).await
    }
}
