//! What each port serves.

/// The protocols and endpoints that a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServedEndpoints {
    GrpcAndHttp,
    Grpc,
    Http,
    /// Metrics, health checks and the dashboard. Clients cannot change anything here.
    Metrics,
}

impl ServedEndpoints {
    pub(crate) fn has_grpc(self) -> bool {
        matches!(self, Self::GrpcAndHttp | Self::Grpc)
    }
}
