//! The standard gRPC health service (`grpc.health.v1`). Clients can only request the status of the whole server. For
//! this, they send an empty service name.

use actd_client::pb::health::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
    health_check_response::ServingStatus,
};
use tonic::{Request, Response, Status};

use super::incoming::ResponseStream;

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status as i32 }
}

pub(super) async fn check(request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
    match request.into_inner().service.as_str() {
        "" => Ok(Response::new(response(ServingStatus::Serving))),
        _ => Err(Status::not_found("unknown service")),
    }
}

pub(super) async fn list(_: Request<HealthListRequest>) -> Result<Response<HealthListResponse>, Status> {
    let statuses = [(String::new(), response(ServingStatus::Serving))].into();
    Ok(Response::new(HealthListResponse { statuses }))
}

pub(super) async fn watch(
    request: Request<HealthCheckRequest>,
) -> Result<Response<ResponseStream<HealthCheckResponse>>, Status> {
    let status = match request.into_inner().service.as_str() {
        "" => ServingStatus::Serving,
        _ => ServingStatus::ServiceUnknown,
    };
    // The status never changes while the server runs. Send it once, and keep the stream open.
    let first = futures_util::stream::once(async move { Ok(response(status)) });
    Ok(Response::new(Box::pin(futures_util::StreamExt::chain(first, futures_util::stream::pending()))))
}
