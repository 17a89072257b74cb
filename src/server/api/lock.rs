//! The Lock service.

use actd_client::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_server::Lock};

use super::service;

service!(Lock, recipes {
    lock(LockRequest) -> LockResponse;
    unlock(UnlockRequest) -> UnlockResponse;
});
