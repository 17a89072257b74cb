//! Limits the memory for responses to writes, which can contain ranges and previous values.
//!
//! The applier cannot wait for memory. So a write waits before it is proposed, by an estimate of its response:
//!
//! | response | waits |
//! |---|---|
//! | small | never |
//! | up to the size of one row | like a get: only while its connection, or all together, have too many unread responses |
//! | longer | like a read-only transaction: at the gate `answers_whole` |
//!
//! The estimate can be too low, for example if other writes come first. The response then waits at the gate, and counts
//! for its connection meanwhile. If there is no memory for that either, the client gets an error that says that its write was applied.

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
    /// Waits until there is memory for the response to a write. Keep the permit until the response exists.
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
            // The applier refuses a write without permission. Its caller must not learn the size of the rows.
            if replica.check_permission(caller, is_allowed).await.is_err() {
                return Ok(None);
            }
            let may_wait = request.encoded_len() < COUNTED_REQUEST_BYTES;
            if may_wait {
                self.client.wait_for_memory().await;
            }
            match replica.is_long_response(bytes) {
                true => long_response::reserve_whole(replica, caller, bytes).await.map(Some),
                false if may_wait => long_response::reserve_unread(caller, bytes).await.map(Some),
                false => Ok(None),
            }
        })
        .await
    }

    /// Sends the response to a write. `reserved` is the result of [`Self::reserve_response`].
    pub(super) async fn send_response<T: Message + Default + 'static>(
        &self,
        caller: &Caller,
        response: T,
        reserved: Option<Permit>,
    ) -> Result<Response<T>, Status> {
        let replica = &self.node.replica;
        let bytes = response.encoded_len();
        if !replica.is_long_response(bytes) {
            return Ok(Response::new(response));
        }
        Box::pin(async move {
            let sufficient = reserved.filter(|permit| permit.bytes() >= bytes);
            let permit = match sufficient {
                Some(permit) => permit,
                None => {
                    self.reserve_late(caller, bytes).await.ok_or_else(|| to_status(request::Error::ResponseTooLong))?
                }
            };
            long_response::encode_and_send(replica, caller, response, permit).await
        })
        .await
    }

    /// Returns the permit for a response that is already in memory.
    async fn reserve_late(&self, caller: &Caller, bytes: usize) -> Option<Permit> {
        let replica = &self.node.replica;
        if let Some(permit) = replica.limits().whole_answers.try_enter_ahead_of_queue(bytes) {
            return Some(permit);
        }
        // At the limit, the connection would be closed, and the client would not learn that its write was applied.
        let clients = self.client.all();
        let is_far_from_limit = clients.memory_used() + bytes < clients.memory_max() / 8 * 7;
        let _held = is_far_from_limit.then(|| self.client.hold(bytes))?;
        long_response::reserve_whole(replica, &caller.ahead_of_clients(), bytes).await.ok()
    }
}
