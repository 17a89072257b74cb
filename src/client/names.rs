//! Looks up the addresses of host names with the functions of the C library.
//!
//! Statically linked programs contain musl instead of glibc. Both read `/etc/hosts` and `/etc/resolv.conf`, but musl
//! ignores the search domains for names with enough dots (option `ndots`, usually one). This module adds that step, so
//! that a name means the same in each build.

use std::{
    io,
    net::{SocketAddr, ToSocketAddrs},
    path::Path,
};

use tokio::net::TcpStream;

/// Returns the addresses of `host:port`. Blocks the thread until the name servers have responded.
pub fn resolve_blocking(host_port: &str) -> io::Result<Vec<SocketAddr>> {
    let lookup = |host_port: &str| host_port.to_socket_addrs().map(Iterator::collect);
    // Without `/etc/hosts`, as in an empty container, the C library may not resolve `localhost`.
    if let Some(port) = host_port.strip_prefix("localhost:")
        && cfg!(target_os = "linux")
        && !Path::new("/etc/hosts").exists()
    {
        return lookup(&format!("127.0.0.1:{port}"));
    }
    let found: io::Result<Vec<_>> = lookup(host_port);
    if !cfg!(target_env = "musl") || found.is_ok() {
        return found;
    }
    let settings = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let full_names = with_search_domains(host_port, &settings);
    full_names.iter().find_map(|name| lookup(name).ok()).map_or(found, Ok)
}

/// Returns the addresses of `host:port`.
pub async fn resolve(host_port: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host_port.parse() {
        return Ok(vec![address]);
    }
    let host_port = host_port.to_owned();
    tokio::task::spawn_blocking(move || resolve_blocking(&host_port)).await?
}

/// Connects to `host:port`. If the host has several addresses, they are tried one after another.
pub async fn connect(host_port: &str) -> io::Result<TcpStream> {
    TcpStream::connect(&resolve(host_port).await?[..]).await
}

/// Returns the names that glibc tries after a name with a dot was not found. `settings` is the text of
/// `/etc/resolv.conf`.
fn with_search_domains(host_port: &str, settings: &str) -> Vec<String> {
    let Some((host, port)) = host_port.rsplit_once(':') else { return Vec::new() };
    // A dot at the end means that the name is complete. musl itself uses the search domains for names without a dot.
    if host.ends_with('.') || !host.contains('.') || host.contains(':') {
        return Vec::new();
    }
    // The last of these lines counts.
    let mut words = settings.lines().rev().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let domains = words.find(|words| matches!(words.first(), Some(&"search" | &"domain"))).unwrap_or_default();
    domains.iter().skip(1).map(|domain| format!("{host}.{}:{port}", domain.trim_end_matches('.'))).collect()
}

#[cfg(test)]
mod tests {
    use super::with_search_domains;

    #[test]
    fn names_with_a_dot_are_also_tried_with_the_search_domains() {
        let settings = "domain old.example\nsearch a.example b.example.\nnameserver 10.0.0.1\n";
        assert_eq!(
            with_search_domains("etcd-1.prod:2380", settings),
            ["etcd-1.prod.a.example:2380", "etcd-1.prod.b.example:2380"]
        );
        for complete in ["etcd-1.prod.:2380", "etcd-1:2380", "[::1]:2380", "no port"] {
            assert!(with_search_domains(complete, settings).is_empty(), "{complete}");
        }
        assert!(with_search_domains("etcd-1.prod:2380", "nameserver 10.0.0.1").is_empty());
    }
}
