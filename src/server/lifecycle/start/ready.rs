//! Reports that the server is ready: to systemd, and to a person who started the server on a terminal.

use std::{io, path::PathBuf, time::Duration};

use actd_config::Config;
use actd_kit::go::Url;
use socket2::{Domain, SockAddr, Socket, Type};

/// Tells systemd that a service of `Type=notify` is ready. Does nothing if systemd does not wait for this message.
pub fn notify_systemd() {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET").filter(|path| !path.is_empty()) else { return };
    match send_ready(&path.to_string_lossy()) {
        Ok(()) => tracing::info!("successfully notified init daemon"),
        Err(e) => tracing::error!(socket = %path.display(), "failed to notify systemd for readiness: {e}"),
    }
}

fn send_ready(path: &str) -> io::Result<()> {
    // A leading `@` means an abstract socket, whose name begins with a zero byte.
    let path = match path.strip_prefix('@') {
        Some(name) => PathBuf::from(format!("\0{name}")),
        None => PathBuf::from(path),
    };
    let socket = Socket::new(Domain::UNIX, Type::DGRAM, None)?;
    socket.set_write_timeout(Some(Duration::from_secs(5)))?;
    socket.send_to(b"READY=1", &SockAddr::unix(path)?).map(drop)
}

/// Returns a text for the terminal: the URL for clients, commands to try the server, and the URL of the dashboard.
pub fn first_steps(config: &Config) -> String {
    let Some(client) = config.advertise_client_urls.first().or(config.listen_client_urls.first()) else {
        return String::new();
    };
    let certificate_flags = |url: &Url| match (url.is_secure(), config.client_tls.client_cert_auth) {
        (false, _) => "",
        (true, false) => " --cacert ca.crt",
        (true, true) => " --cacert ca.crt --cert client.crt --key client.key",
    };
    let endpoint = match client.as_str() {
        "http://localhost:2379" | "http://127.0.0.1:2379" => String::new(),
        url => format!(" --endpoints={url}"),
    };
    let actdctl = format!("actdctl{endpoint}{}", certificate_flags(client));
    let mut text =
        format!("\nClients connect to {client}. Try it:\n\n  {actdctl} put greeting hello\n  {actdctl} get greeting\n");
    // If there are separate URLs for HTTP, the client URLs serve only gRPC.
    let http = config.listen_client_http_urls.first().unwrap_or(client);
    if !http.is_unix_socket() {
        let url = http.as_str().trim_end_matches('/');
        text += &format!("  curl{} {url}/version\n", certificate_flags(http));
        text += &format!("\nThe dashboard is at {url}/dashboard\n");
    }
    text + "\nCtrl-C stops the server.\n\n"
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use super::*;

    #[test]
    fn the_notification_socket_can_have_a_path_or_an_abstract_name() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("notify");
        let name = format!("actd-ready-{}", std::process::id());
        let by_path = UnixDatagram::bind(&path).expect("the socket is bound");
        let by_name = Socket::new(Domain::UNIX, Type::DGRAM, None).expect("a socket");
        by_name.bind(&SockAddr::unix(format!("\0{name}")).expect("an address")).expect("the socket is bound");
        for (socket, address) in [(by_path, path.display().to_string()), (by_name.into(), format!("@{name}"))] {
            send_ready(&address).expect("the message is sent");
            let mut message = [0; 64];
            let length = socket.recv(&mut message).expect("a message");
            assert_eq!(&message[..length], b"READY=1", "{address}");
        }
        assert!(send_ready("/none/socket").is_err());
    }

    #[test]
    fn first_steps_contain_the_configured_urls() {
        let mut config = Config::default();
        let text = first_steps(&config);
        assert!(text.contains("Clients connect to http://localhost:2379."), "{text}");
        assert!(text.contains("  actdctl put greeting hello\n"), "{text}");
        assert!(text.contains("  curl http://localhost:2379/version\n"), "{text}");
        assert!(text.contains("The dashboard is at http://localhost:2379/dashboard\n"), "{text}");
        config.advertise_client_urls = Url::parse_list("https://a:1").expect("the URL is valid");
        config.listen_client_http_urls = Url::parse_list("http://127.0.0.1:2").expect("the URL is valid");
        let text = first_steps(&config);
        assert!(text.contains("  actdctl --endpoints=https://a:1 --cacert ca.crt get greeting\n"), "{text}");
        assert!(text.contains("  curl http://127.0.0.1:2/version\n"), "{text}");
        config.listen_client_http_urls = Url::parse_list("unix://a:1").expect("the URL is valid");
        assert!(!first_steps(&config).contains("curl"));
    }
}
