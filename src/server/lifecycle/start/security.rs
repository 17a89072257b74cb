//! The TLS configuration of this member: for connections to its ports, and for its connections to other members.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use actd_client::tls::{self, Acceptor, Connector, ListenerKind};
use actd_config::Config;
use actd_kit::go::Url;

use crate::{connection::ServedEndpoints, http::runtime};

pub(crate) struct Security {
    /// TLS for client ports that serve HTTP, with or without gRPC. `None` if no certificate is configured.
    client_acceptor: Option<Arc<Acceptor>>,
    /// TLS for client ports that serve only gRPC.
    grpc_acceptor: Option<Arc<Acceptor>>,
    /// TLS for metrics ports.
    metrics_acceptor: Option<Arc<Acceptor>>,
    /// TLS for the ports to which other members connect.
    pub peer_acceptor: Option<Arc<Acceptor>>,
    /// TLS for connections to other members. If this is `None`, the system's CA certificates verify the other members.
    pub peer_connector: Option<Connector>,
    /// The settings of the client ports.
    pub clients: tls::Settings,
    /// If true, the common name in a client's certificate is the client's user name.
    common_name_is_user: bool,
}

impl Security {
    pub(crate) fn new(config: &Config) -> Result<Self, tls::Error> {
        let clients = settings(config, &config.client_tls, "client", &config.listen_client_urls)?;
        let peers = settings(config, &config.peer_tls, "peer", &config.listen_peer_urls)?;
        if config.listen_peer_urls.iter().any(Url::is_secure) && accepts_clients_as_members(&clients, &peers) {
            tracing::warn!(
                "clients and members share a certificate authority, so a client certificate may be enough to join the \
                 cluster and read all data; set --peer-cert-allowed-cn or --peer-cert-allowed-hostname, or use a \
                 different CA in --peer-trusted-ca-file"
            );
        }
        let acceptor = |settings: &tls::Settings, port| {
            if settings.has_certificate() {
                Acceptor::new(settings, port).map(|acceptor| Some(Arc::new(acceptor)))
            } else {
                Ok(None)
            }
        };
        let configures_trust = !peers.trusted_ca_file.is_empty() || !peers.server_name.is_empty();
        Ok(Self {
            client_acceptor: acceptor(&clients, ListenerKind::Clients)?,
            grpc_acceptor: acceptor(&clients, ListenerKind::Grpc)?,
            metrics_acceptor: acceptor(&clients, ListenerKind::Metrics)?,
            peer_acceptor: acceptor(&peers, ListenerKind::Peers)?,
            peer_connector: (peers.has_certificate() || configures_trust)
                .then(|| Connector::new(&peers))
                .transpose()?,
            common_name_is_user: config.client_tls.client_cert_auth,
            clients,
        })
    }

    /// Returns the TLS settings of a client port, or `None` if no certificate is configured.
    pub(crate) fn tls_for_port(&self, endpoints: ServedEndpoints, accepts_plain: bool) -> Option<runtime::Tls> {
        let acceptor = match endpoints {
            ServedEndpoints::GrpcAndHttp | ServedEndpoints::Http => &self.client_acceptor,
            ServedEndpoints::Grpc => &self.grpc_acceptor,
            ServedEndpoints::Metrics => &self.metrics_acceptor,
        };
        let common_name_is_user = self.common_name_is_user;
        acceptor.clone().map(|acceptor| runtime::Tls { acceptor, accepts_plain, common_name_is_user })
    }
}

fn accepts_clients_as_members(clients: &tls::Settings, peers: &tls::Settings) -> bool {
    let accepts_any_name = peers.allowed_cn.is_empty() && peers.allowed_hostname.is_empty();
    clients.verifies_clients()
        && peers.verifies_clients()
        && accepts_any_name
        && tls::share_authority(&clients.trusted_ca_file, &peers.trusted_ca_file)
}

/// Returns the directory of the self-signed certificate for `client_or_peer`, which is `client` or `peer`.
pub(crate) fn self_signed_dir(config: &Config, client_or_peer: &str) -> PathBuf {
    Path::new(&config.data_dir).join("fixtures").join(client_or_peer)
}

/// Returns the configured settings. If they contain no certificate, `--auto-tls` and `--peer-auto-tls` add a
/// self-signed one. It is stored in the directory `fixtures/<dir_name>` of the data directory.
fn settings(config: &Config, tls: &tls::Settings, dir_name: &str, urls: &[Url]) -> Result<tls::Settings, tls::Error> {
    let configured = config.tls_settings(tls);
    if !configured.auto_tls || configured.has_certificate() {
        return Ok(configured);
    }
    let dir = self_signed_dir(config, dir_name);
    let hosts: Vec<&str> = urls.iter().map(Url::host).collect();
    let self_signed = actd_kit::web::self_signed(&dir, &hosts, config.self_signed_cert_validity_years)?;
    Ok(tls::Settings {
        cipher_suites: configured.cipher_suites,
        min_version: configured.min_version,
        max_version: configured.max_version,
        ..self_signed
    })
}
