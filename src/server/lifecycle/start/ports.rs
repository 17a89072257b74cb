//! The ports for clients and for metrics. [`bind`] opens them before the member writes any data, so that the start
//! fails early if a port is in use. [`serve`] accepts connections later. Until then, `waiting` answers health checks.

use std::sync::Arc;

use actd_config::Config;
use actd_kit::{
    actor::spawn_task,
    go::Url,
    web::{
        clients::Clients,
        listen::{Listener, listen},
    },
};
use tokio::task::JoinHandle;

use super::security::Security;
use crate::{
    connection::ServedEndpoints,
    http::{
        listener,
        runtime::{Runtimes, Tls},
    },
};

/// A listening socket. Until the port is served, new connections wait in the queue of the socket.
pub(crate) struct Port {
    pub listener: Listener,
    /// Connections that arrived during startup and are still unread.
    pub accepted_early: Option<flume::Receiver<listener::EarlyConnection>>,
    pub endpoints: ServedEndpoints,
    pub url: Url,
    uses_tls: bool,
    accepts_plain: bool,
}

impl Port {
    pub(crate) fn tls(&self, security: &Security) -> Option<Tls> {
        let tls =
            || security.tls_for_port(self.endpoints, self.accepts_plain).expect("a URL with TLS has a certificate");
        self.uses_tls.then(tls)
    }
}

pub(crate) async fn bind(config: &Config) -> anyhow::Result<Vec<Port>> {
    let client_port_endpoints =
        if config.listen_client_http_urls.is_empty() { ServedEndpoints::GrpcAndHttp } else { ServedEndpoints::Grpc };
    let groups = [
        (&config.listen_client_urls, client_port_endpoints),
        (&config.listen_client_http_urls, ServedEndpoints::Http),
        (&config.listen_metrics_urls, ServedEndpoints::Metrics),
    ];
    let mut ports = Vec::new();
    for (urls, endpoints) in groups {
        for (index, url) in urls.iter().enumerate() {
            // If an address is listed both with and without TLS, one socket serves both.
            let has_same_address = |other: &&Url| other.without_scheme() == url.without_scheme();
            if urls[..index].iter().any(|other| has_same_address(&other)) {
                continue;
            }
            let uses_tls = urls.iter().filter(has_same_address).any(Url::is_secure);
            let accepts_plain = urls.iter().filter(has_same_address).any(|url| !url.is_secure());
            let listener = listen(url, config.socket_reuse_port).await?;
            ports.push(Port { listener, accepted_early: None, endpoints, url: url.clone(), uses_tls, accepts_plain });
        }
    }
    Ok(ports)
}

/// Logs that clients are served at these addresses.
pub(crate) fn log_addresses(urls: &[Url]) {
    for url in urls {
        tracing::info!(address = %url, "serving client traffic");
    }
}

/// Serves `ports`. `clients` has the limits for all these ports together.
pub(crate) fn serve(
    ports: Vec<Port>,
    runtimes: &Arc<Runtimes>,
    security: &Security,
    clients: &Clients,
) -> Vec<JoinHandle<()>> {
    let serve = |port: Port| {
        let tls = port.tls(security);
        spawn_task(listener::accept(
            port.listener,
            port.accepted_early,
            runtimes.clone(),
            port.endpoints,
            tls,
            clients.clone(),
        ))
    };
    ports.into_iter().map(serve).collect()
}
