//! All gRPC methods of a member, and their handlers.

use actd_client::pb::{
    etcdserverpb::{SnapshotRequest, SnapshotResponse},
    v3electionpb::{LeaderRequest, LeaderResponse},
};
use futures_util::future::ready;
use tokio_stream::StreamExt;
use tonic::{Request, Response, Status};

use super::{
    Handler, body, download, health,
    incoming::{IncomingCall, ResponseFuture, ResponseStream},
};
use crate::node::audit;

/// Passes a call to the handler of its method.
pub(super) fn dispatch<'a>(
    handler: &'a Handler,
    service: &str,
    method: &str,
    call: IncomingCall,
) -> ResponseFuture<'a> {
    /// A handler that only calls an operation of the node.
    macro_rules! forward {
        ($part:ident.$operation:ident) => {
            call.unary(move |request| async move {
                let caller = handler.caller(&request);
                Ok(Response::new(handler.node.$part.$operation(&caller, request.into_inner()).await?))
            })
        };
    }
    match service {
        "etcdserverpb.KV" => match method {
            "Range" => call.unary(|request| handler.range(request)),
            "RangeStream" => call.server_stream(|request| handler.range_stream(request)),
            "Put" => call.unary(|request| handler.put(request)),
            "Txn" => call.unary(|request| handler.txn(request)),
            "DeleteRange" => call.unary(|request| handler.delete_range(request)),
            "Compact" => forward!(keys.compact),
            _ => call.unknown_method(),
        },
        "etcdserverpb.Watch" => match method {
            "Watch" => call.stream(|request| handler.watch(request)),
            _ => call.unknown_method(),
        },
        "etcdserverpb.Lease" => match method {
            "LeaseGrant" => forward!(leases.lease_grant),
            "LeaseRevoke" => forward!(leases.lease_revoke),
            "LeaseTimeToLive" => forward!(leases.lease_time_to_live),
            "LeaseLeases" => forward!(leases.lease_leases),
            "LeaseKeepAlive" => call.stream(|request| handler.lease_keep_alive(request)),
            _ => call.unknown_method(),
        },
        "etcdserverpb.Cluster" => match method {
            "MemberList" => forward!(members.member_list),
            "MemberAdd" => forward!(members.member_add),
            "MemberRemove" => forward!(members.member_remove),
            "MemberUpdate" => forward!(members.member_update),
            "MemberPromote" => forward!(members.member_promote),
            _ => call.unknown_method(),
        },
        "etcdserverpb.Maintenance" => match method {
            "Alarm" => forward!(maintenance.alarm),
            "Status" => forward!(maintenance.status),
            "Defragment" => forward!(maintenance.defragment),
            "Hash" => forward!(maintenance.hash),
            "HashKV" => forward!(maintenance.hash_kv),
            "MoveLeader" => forward!(maintenance.move_leader),
            "Downgrade" => forward!(maintenance.downgrade),
            "Snapshot" => call.server_stream(|request| snapshot(handler, request)),
            _ => call.unknown_method(),
        },
        "etcdserverpb.Auth" => match method {
            "AuthEnable" => forward!(users.auth_enable),
            "AuthDisable" => forward!(users.auth_disable),
            "AuthStatus" => forward!(users.auth_status),
            "Authenticate" => forward!(users.authenticate),
            "UserAdd" => forward!(users.user_add),
            "UserGet" => forward!(users.user_get),
            "UserList" => forward!(users.user_list),
            "UserDelete" => forward!(users.user_delete),
            "UserChangePassword" => forward!(users.user_change_password),
            "UserGrantRole" => forward!(users.user_grant_role),
            "UserRevokeRole" => forward!(users.user_revoke_role),
            "RoleAdd" => forward!(users.role_add),
            "RoleGet" => forward!(users.role_get),
            "RoleList" => forward!(users.role_list),
            "RoleDelete" => forward!(users.role_delete),
            "RoleGrantPermission" => forward!(users.role_grant_permission),
            "RoleRevokePermission" => forward!(users.role_revoke_permission),
            _ => call.unknown_method(),
        },
        "v3lockpb.Lock" => match method {
            "Lock" => forward!(recipes.lock),
            "Unlock" => forward!(recipes.unlock),
            _ => call.unknown_method(),
        },
        "v3electionpb.Election" => match method {
            "Campaign" => forward!(recipes.campaign),
            "Proclaim" => forward!(recipes.proclaim),
            "Resign" => forward!(recipes.resign),
            "Leader" => forward!(recipes.election_leader),
            "Observe" => call.server_stream(|request| observe(handler, request)),
            _ => call.unknown_method(),
        },
        "grpc.health.v1.Health" => match method {
            "Check" => call.unary(health::check),
            "List" => call.unary(health::list),
            "Watch" => call.server_stream(health::watch),
            _ => call.unknown_method(),
        },
        _ => Box::pin(ready(Status::unimplemented(format!("unknown service {service}")).into_http())),
    }
}

async fn snapshot(
    handler: &Handler,
    request: Request<SnapshotRequest>,
) -> Result<Response<ResponseStream<SnapshotResponse>>, Status> {
    let caller = handler.caller(&request);
    handler.node.local.require_root(&caller).await?;
    audit::record_administration(handler.node.local.accounts(), &caller, "Snapshot");
    Ok(download::start(&handler.node))
}

async fn observe(
    handler: &Handler,
    request: Request<LeaderRequest>,
) -> Result<Response<ResponseStream<LeaderResponse>>, Status> {
    let caller = handler.caller(&request);
    let compress = body::is_compressed(&request);
    let leaders = handler.node.recipes.observe_election(&caller, request.into_inner());
    let leaders = leaders.map(|leader| leader.map_err(Status::from));
    Ok(body::stream_response(leaders, handler.client.clone(), move |leader, out| out.push_message(&leader, compress)))
}
