//! The Election service.

use std::pin::Pin;

use actd_client::pb::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse, ResignRequest,
    ResignResponse, election_server::Election,
};
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

use super::service;

service!(Election, recipes {
        campaign(CampaignRequest) -> CampaignResponse;
        proclaim(ProclaimRequest) -> ProclaimResponse;
        resign(ResignRequest) -> ResignResponse;
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let caller = self.caller(&request);
        Ok(Response::new(self.node.recipes.election_leader(&caller, request.into_inner()).await?))
    }

    type ObserveStream = Pin<Box<dyn Stream<Item = Result<LeaderResponse, Status>> + Send>>;

    async fn observe(&self, request: Request<LeaderRequest>) -> Result<Response<Self::ObserveStream>, Status> {
        let caller = self.caller(&request);
        let leaders = self.node.recipes.observe_election(&caller, request.into_inner());
        Ok(Response::new(Box::pin(leaders.map(|leader| leader.map_err(Status::from)))))
    }
);
