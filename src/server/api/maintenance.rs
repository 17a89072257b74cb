//! The Maintenance service.

use actd_client::pb::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, DowngradeRequest, DowngradeResponse,
    HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest,
    StatusRequest, StatusResponse, maintenance_server::Maintenance,
};
use tonic::{Request, Response, Status};

use super::{download, service};

service!(Maintenance, maintenance {
        alarm(AlarmRequest) -> AlarmResponse;
        status(StatusRequest) -> StatusResponse;
        defragment(DefragmentRequest) -> DefragmentResponse;
        hash(HashRequest) -> HashResponse;
        hash_kv(HashKvRequest) -> HashKvResponse;
        move_leader(MoveLeaderRequest) -> MoveLeaderResponse;
        downgrade(DowngradeRequest) -> DowngradeResponse;
    }

    type SnapshotStream = download::DownloadStream;

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        let caller = self.caller(&request);
        self.node.replica.require_root(&caller).await?;
        self.node.replica.audit_administration(&caller, "Snapshot");
        Ok(download::start(&self.node))
    }
);
