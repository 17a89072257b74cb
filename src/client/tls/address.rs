//! Checks that a certificate is valid for the address from which its owner connects. As in etcd, only the ports for
//! members and for metrics require this.

use std::net::IpAddr;

use super::{Identity, settings::format_list};
use crate::names;

/// Succeeds if the certificate contains the address or a host name that resolves to the address. Also succeeds if the
/// certificate contains neither addresses nor host names.
pub(crate) async fn check(identity: &Identity, address: IpAddr) -> Result<(), String> {
    let Identity { dns_names, ip_addresses, .. } = identity;
    let address = address.to_canonical();
    if (dns_names.is_empty() && ip_addresses.is_empty()) || ip_addresses.iter().any(|ip| ip.to_canonical() == address) {
        return Ok(());
    }
    if dns_names.is_empty() {
        let valid: Vec<_> = ip_addresses.iter().map(ToString::to_string).collect();
        return Err(format!("tls: certificate is valid for {}, not {address}", valid.join(", ")));
    }
    for name in dns_names.iter().filter(|name| !name.starts_with("*.")) {
        if let Ok(addresses) = names::resolve(&format!("{name}:0")).await
            && addresses.iter().any(|found| found.ip().to_canonical() == address)
        {
            return Ok(());
        }
    }
    // Names with a wildcard cannot be resolved. So compare all names with the host name that DNS has for the address.
    let found = tokio::task::spawn_blocking(move || dns_lookup::lookup_addr(&address)).await;
    let reason = match found {
        Ok(Ok(host)) if dns_names.iter().any(|name| covers_host(name, &host)) => return Ok(()),
        Ok(Ok(host)) => format!(" (its name is {host:?})"),
        Ok(Err(e)) => format!(" ({e})"),
        Err(_) => String::new(),
    };
    Err(format!("tls: {:?} does not match any of DNSNames {}{reason}", address.to_string(), format_list(dns_names)))
}

/// Returns whether `name` in a certificate matches `host`. As in etcd, `*.a.example` also matches `y.x.a.example`.
fn covers_host(name: &str, host: &str) -> bool {
    let host = host.trim_end_matches('.');
    match name.strip_prefix('*') {
        Some(domain) if domain.starts_with('.') => host.ends_with(domain),
        _ => name == host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity_with_names(names: &[&str]) -> Identity {
        Identity {
            common_name: String::new(),
            dns_names: names.iter().filter(|n| n.parse::<IpAddr>().is_err()).map(ToString::to_string).collect(),
            ip_addresses: names.iter().filter_map(|name| name.parse().ok()).collect(),
        }
    }

    #[tokio::test]
    async fn certificates_must_be_valid_for_the_address_of_their_owner() {
        let address = "127.0.0.1".parse().unwrap();
        for good in [&[][..], &["127.0.0.1"], &["10.0.0.1", "127.0.0.1"], &["10.0.0.1", "localhost"]] {
            assert_eq!(check(&identity_with_names(good), address).await, Ok(()), "{good:?}");
        }
        assert_eq!(check(&identity_with_names(&["127.0.0.1"]), "::ffff:127.0.0.1".parse().unwrap()).await, Ok(()));
        let refused = check(&identity_with_names(&["10.0.0.1", "10.0.0.2"]), address).await.unwrap_err();
        assert_eq!(refused, "tls: certificate is valid for 10.0.0.1, 10.0.0.2, not 127.0.0.1");
        let refused = check(&identity_with_names(&["*.a.invalid", "b.invalid"]), address).await.unwrap_err();
        let text = r#"tls: "127.0.0.1" does not match any of DNSNames ["*.a.invalid" "b.invalid"]"#;
        assert!(refused.starts_with(text), "{refused}");
    }

    #[test]
    fn wildcards_match_all_subdomains_but_not_the_domain() {
        assert!(covers_host("*.a.example", "x.a.example.") && covers_host("*.a.example", "y.x.a.example"));
        assert!(!covers_host("*.a.example", "a.example") && !covers_host("*.a.example", "xa.example"));
        assert!(
            covers_host("a.example", "a.example.")
                && !covers_host("a.example", "x.a.example")
                && !covers_host("*", "a")
        );
    }
}
