//! One method for each call of etcd's API. After a connection error, calls marked `NOT_RETRYABLE` are repeated only if
//! it is certain that no member has received them.

use tokio::time::{Instant, timeout_at};
use tonic::{Status, Streaming};

use super::{Client, Error, expired, namespace::HasKeys};
use crate::pb::{
    etcdserverpb::{kv_client::KvClient, maintenance_client::MaintenanceClient, *},
    record::RawKeyValue,
    v3electionpb::*,
    v3lockpb::*,
};

const RETRYABLE: bool = true;
const NOT_RETRYABLE: bool = false;

/// Defines a method of [`Client`] for each RPC of a service. Each line begins with the names of the RPC and of the
/// method.
macro_rules! calls {
    ($($service:literal by $call:ident {
        $($rpc:ident = $method:ident($request:ident) -> $response:ident, $retryable:ident;)*
    })*) => {
        impl Client {
            $($(
                pub async fn $method(&self, request: $request) -> Result<$response, Error> {
                    let path = concat!("/", $service, "/", stringify!($rpc));
                    self.with_span_and_metrics(stringify!($method), self.$call(path, $retryable, request)).await
                }
            )*)*
        }
    };
}

calls! {
    "etcdserverpb.KV" by call_in_namespace {
        Range = range(RangeRequest) -> RangeResponse, RETRYABLE;
        DeleteRange = delete_range(DeleteRangeRequest) -> DeleteRangeResponse, NOT_RETRYABLE;
        Txn = txn(TxnRequest) -> TxnResponse, NOT_RETRYABLE;
    }
    "etcdserverpb.KV" by call {
        Compact = compact(CompactionRequest) -> CompactionResponse, NOT_RETRYABLE;
    }
    "etcdserverpb.Lease" by call_in_namespace {
        LeaseTimeToLive = lease_time_to_live(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse, RETRYABLE;
    }
    "etcdserverpb.Lease" by call {
        LeaseGrant = lease_grant(LeaseGrantRequest) -> LeaseGrantResponse, RETRYABLE;
        LeaseRevoke = lease_revoke(LeaseRevokeRequest) -> LeaseRevokeResponse, RETRYABLE;
        LeaseLeases = lease_leases(LeaseLeasesRequest) -> LeaseLeasesResponse, RETRYABLE;
    }
    "etcdserverpb.Cluster" by call {
        MemberAdd = member_add(MemberAddRequest) -> MemberAddResponse, NOT_RETRYABLE;
        MemberRemove = member_remove(MemberRemoveRequest) -> MemberRemoveResponse, NOT_RETRYABLE;
        MemberUpdate = member_update(MemberUpdateRequest) -> MemberUpdateResponse, NOT_RETRYABLE;
        MemberList = member_list(MemberListRequest) -> MemberListResponse, RETRYABLE;
        MemberPromote = member_promote(MemberPromoteRequest) -> MemberPromoteResponse, NOT_RETRYABLE;
    }
    "v3lockpb.Lock" by call_in_namespace {
        Lock = lock(LockRequest) -> LockResponse, NOT_RETRYABLE;
        Unlock = unlock(UnlockRequest) -> UnlockResponse, NOT_RETRYABLE;
    }
    "v3electionpb.Election" by call_in_namespace {
        Campaign = campaign(CampaignRequest) -> CampaignResponse, NOT_RETRYABLE;
        Proclaim = proclaim(ProclaimRequest) -> ProclaimResponse, NOT_RETRYABLE;
        Leader = leader(LeaderRequest) -> LeaderResponse, RETRYABLE;
        Resign = resign(ResignRequest) -> ResignResponse, NOT_RETRYABLE;
    }
    "etcdserverpb.Maintenance" by call {
        Alarm = alarm(AlarmRequest) -> AlarmResponse, RETRYABLE;
        Status = status(StatusRequest) -> StatusResponse, RETRYABLE;
        Defragment = defragment(DefragmentRequest) -> DefragmentResponse, NOT_RETRYABLE;
        Hash = hash(HashRequest) -> HashResponse, RETRYABLE;
        HashKV = hash_kv(HashKvRequest) -> HashKvResponse, RETRYABLE;
        MoveLeader = move_leader(MoveLeaderRequest) -> MoveLeaderResponse, RETRYABLE;
        Downgrade = downgrade(DowngradeRequest) -> DowngradeResponse, NOT_RETRYABLE;
    }
    "etcdserverpb.Auth" by call {
        AuthEnable = auth_enable(AuthEnableRequest) -> AuthEnableResponse, NOT_RETRYABLE;
        AuthDisable = auth_disable(AuthDisableRequest) -> AuthDisableResponse, NOT_RETRYABLE;
        AuthStatus = auth_status(AuthStatusRequest) -> AuthStatusResponse, RETRYABLE;
        UserAdd = user_add(AuthUserAddRequest) -> AuthUserAddResponse, NOT_RETRYABLE;
        UserGet = user_get(AuthUserGetRequest) -> AuthUserGetResponse, RETRYABLE;
        UserList = user_list(AuthUserListRequest) -> AuthUserListResponse, RETRYABLE;
        UserDelete = user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse, NOT_RETRYABLE;
        UserChangePassword = user_change_password(AuthUserChangePasswordRequest)
            -> AuthUserChangePasswordResponse, NOT_RETRYABLE;
        UserGrantRole = user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse, NOT_RETRYABLE;
        UserRevokeRole = user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse, NOT_RETRYABLE;
        RoleAdd = role_add(AuthRoleAddRequest) -> AuthRoleAddResponse, NOT_RETRYABLE;
        RoleGet = role_get(AuthRoleGetRequest) -> AuthRoleGetResponse, RETRYABLE;
        RoleList = role_list(AuthRoleListRequest) -> AuthRoleListResponse, RETRYABLE;
        RoleDelete = role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse, NOT_RETRYABLE;
        RoleGrantPermission = role_grant_permission(AuthRoleGrantPermissionRequest)
            -> AuthRoleGrantPermissionResponse, NOT_RETRYABLE;
        RoleRevokePermission = role_revoke_permission(AuthRoleRevokePermissionRequest)
            -> AuthRoleRevokePermissionResponse, NOT_RETRYABLE;
    }
}

impl Client {
    /// [`Client::put`] is the short form.
    pub async fn put_with(&self, request: PutRequest) -> Result<PutResponse, Error> {
        self.with_span_and_metrics("put", self.call_in_namespace("/etcdserverpb.KV/Put", NOT_RETRYABLE, request)).await
    }

    /// Downloads a snapshot, as a stream of its parts. The timeout for calls does not apply.
    pub async fn snapshot(&self) -> Result<Streaming<SnapshotResponse>, Error> {
        let response_bytes_max = self.shared.options.max_response_bytes;
        let send = |channel, request| async move {
            MaintenanceClient::new(channel).max_decoding_message_size(response_bytes_max).snapshot(request).await
        };
        Ok(self.with_timeout(None).open_stream(SnapshotRequest {}, send).await?)
    }

    /// Reads a range with the call `RangeStream`, and combines the parts of the response.
    pub async fn range_stream(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        self.with_span_and_metrics("range_stream", self.read_range_stream(request)).await
    }

    async fn read_range_stream(&self, mut request: RangeRequest) -> Result<RangeResponse, Status> {
        request.add_prefix(&self.prefix);
        let response_bytes_max = self.shared.options.max_response_bytes;
        let send = |channel, request| async move {
            KvClient::new(channel).max_decoding_message_size(response_bytes_max).range_stream(request).await
        };
        let deadline = self.timeout.map(|timeout| Instant::now() + timeout);
        let parts = self.open_stream(request, send).await?;
        let mut combined = match deadline {
            None => combine_parts(parts).await?,
            Some(deadline) => match timeout_at(deadline, combine_parts(parts)).await {
                Ok(Ok(combined)) => combined,
                Ok(Err(status)) if Instant::now() < deadline => return Err(status),
                // The member resets the stream at the deadline, which can be just before this timer ends.
                Ok(Err(_)) | Err(_) => return Err(expired(None)),
            },
        };
        combined.remove_prefix(&self.prefix);
        Ok(combined)
    }
}

async fn combine_parts(mut parts: Streaming<RangeStreamResponse>) -> Result<RangeResponse, Status> {
    let mut combined = RangeResponse::default();
    while let Some(part) = parts.message().await? {
        let Some(part) = part.range_response else { continue };
        combined.header = part.header.or(combined.header);
        combined.kvs.extend::<Vec<RawKeyValue>>(part.kvs);
        combined.more |= part.more;
        combined.count = combined.count.max(part.count);
    }
    Ok(combined)
}
