//! Gets the initial members from DNS SRV records. `cluster::srv` interprets the records.

use std::collections::BTreeMap;

use actd_config::Config;
use actd_replica::discovery::{dns, dns::Resolver};
use actd_store::cluster::{
    bootstrap::InitialCluster,
    srv,
    srv::{AdvertisedUrl, SrvRecord},
};

/// Returns the settings with the initial members from the SRV records of the domain `--discovery-srv`.
pub(crate) async fn with_members(config: &Config, resolver: &Resolver) -> Result<Config, String> {
    let initial = initial_cluster(config, resolver).await?;
    let mut config_with_members = Config { initial_cluster: initial.to_string(), ..config.clone() };
    // As in etcd, if no CA certificates are configured, the certificates of members must be valid for the domain. This
    // protects against forged DNS records: an attacker can insert other hosts, but has no certificate for the domain.
    if config.peer_tls.trusted_ca_file.is_empty() && initial.urls().any(|url| url.starts_with("https://")) {
        config_with_members.peer_tls.server_name.clone_from(&config.discovery_srv);
    }
    Ok(config_with_members)
}

async fn initial_cluster(config: &Config, resolver: &Resolver) -> Result<InitialCluster, String> {
    let mut results = Vec::new();
    for (scheme, service) in srv::dns_services(&config.discovery_srv_name) {
        let service_members = members(config, resolver, scheme, &service).await;
        match &service_members {
            Ok(members) => tracing::info!(service, members = members.join(","), "found members in DNS SRV records"),
            Err(reason) => tracing::info!(service, reason, "found no members in DNS SRV records"),
        }
        results.push(service_members);
    }
    let list = srv::join_member_lists(results)?;

    match InitialCluster::parse(&list) {
        Ok(cluster) if list.is_empty() || cluster.has_member(&config.name) => Ok(cluster),
        _ => Err(format!("cannot find local etcd member {:?} in SRV records", config.name)),
    }
}

/// Returns the members in the SRV records of one service, each as `name=url`.
async fn members(config: &Config, resolver: &Resolver, scheme: &str, service: &str) -> Result<Vec<String>, String> {
    let mut advertised = Vec::new();
    for url in &config.initial_advertise_peer_urls {
        advertised.push(AdvertisedUrl {
            address: dns::resolve_address(url.authority()).await?.to_string(),
            scheme: url.scheme().to_string(),
            url: url.to_string(),
        });
    }
    let name = format!("_{service}._tcp.{}", config.discovery_srv);
    let records = resolver.srv(&name).await.map_err(|reason| srv::lookup_error(service, &reason))?;
    let mut addresses = BTreeMap::new();
    for record in &records {
        addresses
            .insert(record.clone(), dns::resolve_address(&record.host_and_port()).await.map(|found| found.to_string()));
    }
    let resolve = |record: &SrvRecord| addresses[record].clone();
    srv::members_from_records((scheme, service), &config.name, &advertised, &records, resolve)
}

#[cfg(test)]
mod tests {
    use actd_replica::discovery::dns::test_support::{name_server, resolver_at};

    use super::*;

    /// Settings of a member that finds the other members in the SRV records of `example.org`. `suffix` is the value of
    /// `--discovery-srv-name`.
    fn config(name: &str, suffix: &str, peer_url: &str) -> Config {
        Config {
            name: name.into(),
            discovery_srv: "example.org".into(),
            discovery_srv_name: suffix.into(),
            initial_advertise_peer_urls: vec![actd_kit::go::Url::parse(peer_url).unwrap()],
            ..Config::default()
        }
    }

    #[tokio::test]
    async fn initial_members_come_from_srv_records() {
        // Reference: `tests/data/reference/limits.md`, section 17. The last record has no host name, so it is skipped.
        let server = name_server(
            &[
                ("_etcd-server._tcp.example.org", &[(0, "localhost", 1), (0, "localhost", 2), (0, "localhost", 3)]),
                ("_etcd-server-ssl-x._tcp.example.org", &[(0, "localhost", 5)]),
                ("_etcd-server-x._tcp.example.org", &[(0, "localhost", 6), (0, "", 7)]),
            ],
            512,
        )
        .await;
        let resolver = resolver_at(&[server]);
        let find_members = async |name: &str, suffix: &str, peer_url: &str| {
            initial_cluster(&config(name, suffix, peer_url), &resolver).await.map(|cluster| cluster.to_string())
        };
        // The member finds its own record by IP address, so the host name in its peer URL may differ.
        for peer_url in ["http://localhost:2", "http://127.0.0.1:2"] {
            let found = find_members("me", "", peer_url).await.unwrap();
            assert_eq!(found, "0=http://localhost:1,1=http://localhost:3,me=http://localhost:2");
        }
        assert_eq!(
            find_members("me", "", "http://127.0.0.1:9").await.unwrap_err(),
            r#"cannot find local etcd member "me" in SRV records"#
        );
        assert_eq!(
            find_members("me", "x", "http://localhost:6").await.unwrap(),
            "0=https://localhost:5,me=http://localhost:6"
        );
        assert_eq!(
            find_members("me", "x", "https://localhost:5").await.unwrap(),
            "0=http://localhost:6,me=https://localhost:5"
        );
        assert_eq!(
            find_members("me", "y", "http://localhost:2").await.unwrap_err(),
            format!(
                "error querying DNS SRV records for _etcd-server-ssl-y lookup _etcd-server-ssl-y._tcp.example.org on \
                 {server}: no such host\nerror querying DNS SRV records for _etcd-server-y lookup \
                 _etcd-server-y._tcp.example.org on {server}: no such host"
            )
        );
    }

    #[tokio::test]
    async fn members_with_tls_need_a_certificate_for_the_domain() {
        let server = name_server(
            &[
                ("_etcd-server-ssl._tcp.example.org", &[(0, "localhost", 1)]),
                ("_etcd-server-plain._tcp.example.org", &[(0, "localhost", 1)]),
            ],
            512,
        )
        .await;
        let members_and_server_name = async |suffix: &str, url: &str, ca: &str| {
            let mut config = config("me", suffix, url);
            config.peer_tls.trusted_ca_file = ca.into();
            let found = with_members(&config, &resolver_at(&[server])).await.unwrap();
            (found.initial_cluster, found.peer_tls.server_name)
        };
        let [tls, plain] = ["https://localhost:1", "http://localhost:1"];
        assert_eq!(members_and_server_name("", tls, "").await, (format!("me={tls}"), "example.org".into()));
        assert_eq!(members_and_server_name("", tls, "ca.crt").await, (format!("me={tls}"), String::new()));
        assert_eq!(members_and_server_name("plain", plain, "").await, (format!("me={plain}"), String::new()));
    }

    #[tokio::test]
    async fn an_advertised_url_that_does_not_resolve_is_an_error() {
        let server = name_server(&[("_etcd-server._tcp.example.org", &[(0, "localhost", 1)])], 512).await;
        let error =
            initial_cluster(&config("me", "", "http://nobody.invalid:1"), &resolver_at(&[server])).await.unwrap_err();
        assert!(error.starts_with("lookup nobody.invalid: "), "{error}");
    }
}
