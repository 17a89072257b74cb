//! One method for each call of etcd's API. After a connection error, calls marked `NOT_RETRYABLE` are repeated only if
//! it is certain that no member has received them.

use tonic::{Request, Status, Streaming};

use super::{Client, Error, namespace::HasKeys};
use crate::pb::{
    etcdserverpb::{
        AlarmRequest, AlarmResponse, AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse,
        AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse, AuthRoleGetRequest,
        AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse, AuthRoleListRequest,
        AuthRoleListResponse, AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest,
        AuthStatusResponse, AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest,
        AuthUserChangePasswordResponse, AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGetRequest,
        AuthUserGetResponse, AuthUserGrantRoleRequest, AuthUserGrantRoleResponse, AuthUserListRequest,
        AuthUserListResponse, AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse, CompactionRequest,
        CompactionResponse, DefragmentRequest, DefragmentResponse, DeleteRangeRequest, DeleteRangeResponse,
        DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse,
        LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest,
        LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, MemberAddRequest, MemberAddResponse,
        MemberListRequest, MemberListResponse, MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest,
        MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse, MoveLeaderRequest, MoveLeaderResponse,
        PutRequest, PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, SnapshotRequest, SnapshotResponse,
        StatusRequest, StatusResponse, TxnRequest, TxnResponse, auth_client::AuthClient, cluster_client::ClusterClient,
        kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
    },
    record::RawKeyValue,
    v3electionpb::{
        CampaignRequest, CampaignResponse, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
        ResignRequest, ResignResponse, election_client::ElectionClient,
    },
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_client::LockClient},
};

const RETRYABLE: bool = true;
const NOT_RETRYABLE: bool = false;

/// Defines the method `$method` for the RPC `$name`.
macro_rules! call {
    ($service:ident, $call:ident, $method:ident = $name:ident($request:ident) -> $response:ident, $retryable:ident) => {
        pub async fn $method(&self, request: $request) -> Result<$response, Error> {
            let request_bytes_max = self.shared.options.max_request_bytes;
            let response_bytes_max = self.shared.options.max_response_bytes;
            let send = |channel, request: Request<$request>| async move {
                let client = $service::new(channel);
                let client = client.max_encoding_message_size(request_bytes_max);
                let mut client = client.max_decoding_message_size(response_bytes_max);
                client.$name(request).await
            };
            self.with_span_and_metrics(stringify!($name), self.$call($retryable, request, send)).await
        }
    };
}

macro_rules! calls {
    ($($service:ident by $call:ident { $($name:ident($request:ident) -> $response:ident, $retryable:ident;)* })*) => {
        impl Client {
            $($(call!($service, $call, $name = $name($request) -> $response, $retryable);)*)*
        }
    };
}

calls! {
    KvClient by call_in_namespace {
        range(RangeRequest) -> RangeResponse, RETRYABLE;
        delete_range(DeleteRangeRequest) -> DeleteRangeResponse, NOT_RETRYABLE;
        txn(TxnRequest) -> TxnResponse, NOT_RETRYABLE;
    }
    KvClient by call {
        compact(CompactionRequest) -> CompactionResponse, NOT_RETRYABLE;
    }
    LeaseClient by call_in_namespace {
        lease_time_to_live(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse, RETRYABLE;
    }
    LeaseClient by call {
        lease_grant(LeaseGrantRequest) -> LeaseGrantResponse, RETRYABLE;
        lease_revoke(LeaseRevokeRequest) -> LeaseRevokeResponse, RETRYABLE;
        lease_leases(LeaseLeasesRequest) -> LeaseLeasesResponse, RETRYABLE;
    }
    ClusterClient by call {
        member_add(MemberAddRequest) -> MemberAddResponse, NOT_RETRYABLE;
        member_remove(MemberRemoveRequest) -> MemberRemoveResponse, NOT_RETRYABLE;
        member_update(MemberUpdateRequest) -> MemberUpdateResponse, NOT_RETRYABLE;
        member_list(MemberListRequest) -> MemberListResponse, RETRYABLE;
        member_promote(MemberPromoteRequest) -> MemberPromoteResponse, NOT_RETRYABLE;
    }
    LockClient by call_in_namespace {
        lock(LockRequest) -> LockResponse, NOT_RETRYABLE;
        unlock(UnlockRequest) -> UnlockResponse, NOT_RETRYABLE;
    }
    ElectionClient by call_in_namespace {
        campaign(CampaignRequest) -> CampaignResponse, NOT_RETRYABLE;
        proclaim(ProclaimRequest) -> ProclaimResponse, NOT_RETRYABLE;
        leader(LeaderRequest) -> LeaderResponse, RETRYABLE;
        resign(ResignRequest) -> ResignResponse, NOT_RETRYABLE;
    }
    MaintenanceClient by call {
        alarm(AlarmRequest) -> AlarmResponse, RETRYABLE;
        status(StatusRequest) -> StatusResponse, RETRYABLE;
        defragment(DefragmentRequest) -> DefragmentResponse, NOT_RETRYABLE;
        hash(HashRequest) -> HashResponse, RETRYABLE;
        hash_kv(HashKvRequest) -> HashKvResponse, RETRYABLE;
        move_leader(MoveLeaderRequest) -> MoveLeaderResponse, RETRYABLE;
        downgrade(DowngradeRequest) -> DowngradeResponse, NOT_RETRYABLE;
    }
    AuthClient by call {
        auth_enable(AuthEnableRequest) -> AuthEnableResponse, NOT_RETRYABLE;
        auth_disable(AuthDisableRequest) -> AuthDisableResponse, NOT_RETRYABLE;
        auth_status(AuthStatusRequest) -> AuthStatusResponse, RETRYABLE;
        user_add(AuthUserAddRequest) -> AuthUserAddResponse, NOT_RETRYABLE;
        user_get(AuthUserGetRequest) -> AuthUserGetResponse, RETRYABLE;
        user_list(AuthUserListRequest) -> AuthUserListResponse, RETRYABLE;
        user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse, NOT_RETRYABLE;
        user_change_password(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse, NOT_RETRYABLE;
        user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse, NOT_RETRYABLE;
        user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse, NOT_RETRYABLE;
        role_add(AuthRoleAddRequest) -> AuthRoleAddResponse, NOT_RETRYABLE;
        role_get(AuthRoleGetRequest) -> AuthRoleGetResponse, RETRYABLE;
        role_list(AuthRoleListRequest) -> AuthRoleListResponse, RETRYABLE;
        role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse, NOT_RETRYABLE;
        role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse, NOT_RETRYABLE;
        role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse, NOT_RETRYABLE;
    }
}

impl Client {
    // [`Client::put`] is the short form.
    call!(KvClient, call_in_namespace, put_with = put(PutRequest) -> PutResponse, NOT_RETRYABLE);

    /// Downloads a snapshot, as a stream of its parts. The timeout for calls does not apply.
    pub async fn snapshot(&self) -> Result<Streaming<SnapshotResponse>, Error> {
        let response_bytes_max = self.shared.options.max_response_bytes;
        let send = |channel, request| async move {
            MaintenanceClient::new(channel).max_decoding_message_size(response_bytes_max).snapshot(request).await
        };
        Ok(self.with_timeout(None).call(RETRYABLE, SnapshotRequest {}, send).await?)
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
        let mut parts: Streaming<RangeStreamResponse> = self.call(RETRYABLE, request, send).await?;
        let mut combined = RangeResponse::default();
        while let Some(part) = parts.message().await? {
            let Some(part) = part.range_response else { continue };
            combined.header = part.header.or(combined.header);
            combined.kvs.extend::<Vec<RawKeyValue>>(part.kvs);
            combined.more |= part.more;
            combined.count = combined.count.max(part.count);
        }
        combined.remove_prefix(&self.prefix);
        Ok(combined)
    }
}
