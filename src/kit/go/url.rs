//! URLs of listeners and members: a scheme with `host:port`, or with the path of a Unix socket.

use std::{fmt, net::IpAddr};

const SCHEMES: [&str; 4] = ["http", "https", "unix", "unixs"];

/// A valid URL. URLs are sorted by their text, as in etcd.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Url {
    /// The text as given, except that the scheme is in lower case.
    text: String,
    scheme: &'static str,
    /// `host:port`. For Unix sockets the part before the path, usually empty.
    authority: String,
    path: String,
}

impl Url {
    pub fn parse(text: &str) -> Result<Url, String> {
        let text = text.trim();
        let (scheme, rest) = text.split_once(':').unwrap_or_default();
        let Some(scheme) = SCHEMES.into_iter().find(|known| scheme.eq_ignore_ascii_case(known)) else {
            return Err(format!("URL scheme must be http, https, unix, or unixs: {text}"));
        };
        let end = rest.find(['?', '#']).unwrap_or(rest.len());
        let (authority, path) = match rest[..end].strip_prefix("//") {
            Some(after) => after.split_at(after.find('/').unwrap_or(after.len())),
            None => ("", &rest[..end]),
        };
        let authority = authority.rsplit_once('@').map_or(authority, |(_user, host)| host);
        let url =
            Url { text: format!("{scheme}:{rest}"), scheme, authority: authority.to_owned(), path: path.to_owned() };
        if !url.is_unix_socket() {
            let is_valid = |(host, port): (&str, &str)| {
                let is_invalid = |c: char| c.is_ascii_control() || " <>\"\\^`{}|".contains(c);
                !host.contains(is_invalid) && port.bytes().all(|byte| byte.is_ascii_digit())
            };
            if !url.host_and_port().is_some_and(is_valid) {
                return Err(format!("URL address does not have the form \"host:port\": {text}"));
            }
            if !path.is_empty() {
                return Err(format!("URL must not contain a path: {text}"));
            }
        }
        Ok(url)
    }

    /// Parses a comma-separated list; sorts it and removes duplicates.
    pub fn parse_list(text: &str) -> Result<Vec<Url>, String> {
        if text.is_empty() {
            return Ok(Vec::new());
        }
        let mut urls = text.split(',').map(Url::parse).collect::<Result<Vec<_>, _>>()?;
        urls.sort();
        urls.dedup();
        Ok(urls)
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }

    pub fn scheme(&self) -> &'static str {
        self.scheme
    }

    /// The URL without its scheme. Two URLs that differ only in the scheme share one listening socket.
    pub fn without_scheme(&self) -> &str {
        self.text.split_once(':').map_or("", |(_, rest)| rest)
    }

    /// Whether the scheme uses TLS.
    pub fn is_secure(&self) -> bool {
        matches!(self.scheme, "https" | "unixs")
    }

    pub fn is_unix_socket(&self) -> bool {
        matches!(self.scheme, "unix" | "unixs")
    }

    /// The part `host:port`, as it was configured.
    pub fn authority(&self) -> &str {
        &self.authority
    }

    /// Path of the Unix socket: `unix://localhost:20000` is the relative path `localhost:20000`.
    pub fn socket_path(&self) -> String {
        format!("{}{}", self.authority, self.path)
    }

    /// The host, without the brackets of an IPv6 address.
    pub fn host(&self) -> &str {
        self.host_and_port().map_or(self.authority.as_str(), |(host, _)| host)
    }

    pub fn port(&self) -> &str {
        self.host_and_port().map_or("", |(_, port)| port)
    }

    pub fn with_host(&self, host: &str) -> Url {
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        let authority = format!("{host}:{}", self.port());
        Url { text: format!("{}://{authority}", self.scheme), scheme: self.scheme, authority, path: String::new() }
    }

    fn host_and_port(&self) -> Option<(&str, &str)> {
        let (host, port) = self.authority.rsplit_once(':')?;
        match host.strip_prefix('[') {
            Some(inner) => Some((inner.strip_suffix(']')?, port)),
            None if host.contains(':') => None,
            None => Some((host, port)),
        }
    }

    /// Returns an error if a listener cannot use the URL. Its host must be an IP address or `localhost`, because other
    /// host names are not resolved.
    pub fn check_for_binding(&self) -> Result<(), String> {
        if self.is_unix_socket() || self.host() == "localhost" || self.host().parse::<IpAddr>().is_ok() {
            return Ok(());
        }
        Err(format!("expected IP in URL for binding ({self})"))
    }

    /// Returns an error if the URL has no host, so that clients cannot connect to it.
    pub fn check_can_be_dialed(&self) -> Result<(), String> {
        if !self.is_unix_socket() && self.host().is_empty() {
            return Err(format!("unexpected empty host ({self})"));
        }
        Ok(())
    }

    /// Whether the host is the wildcard address, which means all interfaces.
    pub fn is_wildcard(&self) -> bool {
        self.host().parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

pub fn join_with_commas(urls: &[Url]) -> String {
    urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_urls_are_split_into_parts() {
        let cases = [
            ("http://127.0.0.1:2379", "http://127.0.0.1:2379", "127.0.0.1", "2379"),
            (" HTTP://LocalHost:1 ", "http://LocalHost:1", "LocalHost", "1"),
            ("https://[::1]:2379", "https://[::1]:2379", "::1", "2379"),
            ("http://:80", "http://:80", "", "80"),
            ("http://a:", "http://a:", "a", ""),
            ("http://h:1?x=1", "http://h:1?x=1", "h", "1"),
        ];
        for (text, shown, host, port) in cases {
            let url = Url::parse(text).unwrap_or_else(|e| panic!("{e}"));
            assert_eq!((url.as_str(), url.host(), url.port()), (shown, host, port));
        }
    }

    #[test]
    fn socket_path_includes_the_authority() {
        for (text, file) in [
            ("unix://localhost:20000", "localhost:20000"),
            ("unix:///var/run/x.sock", "/var/run/x.sock"),
            ("unixs://dir/x", "dir/x"),
            ("unix:/var/run/x.sock", "/var/run/x.sock"),
        ] {
            let url = Url::parse(text).unwrap_or_else(|e| panic!("{e}"));
            assert!(url.is_unix_socket());
            assert_eq!(url.socket_path(), file);
        }
    }

    #[test]
    fn invalid_urls_are_rejected() {
        let cases = [
            ("foo", "URL scheme must be http, https, unix, or unixs: foo"),
            ("", "URL scheme must be http, https, unix, or unixs: "),
            ("ftp://h:1", "URL scheme must be http, https, unix, or unixs: ftp://h:1"),
            ("localhost:2379", "URL scheme must be http, https, unix, or unixs: localhost:2379"),
            ("http://127.0.0.1", r#"URL address does not have the form "host:port": http://127.0.0.1"#),
            ("http:/127.0.0.1", r#"URL address does not have the form "host:port": http:/127.0.0.1"#),
            ("http:127.0.0.1:1", r#"URL address does not have the form "host:port": http:127.0.0.1:1"#),
            ("http://127.0.0.1:1/a", "URL must not contain a path: http://127.0.0.1:1/a"),
            ("http://127.0.0.1:1/", "URL must not contain a path: http://127.0.0.1:1/"),
            ("127.0.0.1:2379", "URL scheme must be http, https, unix, or unixs: 127.0.0.1:2379"),
            (":1", "URL scheme must be http, https, unix, or unixs: :1"),
            ("http://127.0.0.1:x", r#"URL address does not have the form "host:port": http://127.0.0.1:x"#),
            ("http://[::1", r#"URL address does not have the form "host:port": http://[::1"#),
            ("http://a b:1", r#"URL address does not have the form "host:port": http://a b:1"#),
        ];
        for (text, error) in cases {
            assert_eq!(Url::parse(text).unwrap_err(), error);
        }
    }

    #[test]
    fn lists_are_sorted_and_deduplicated() {
        let urls = Url::parse_list("http://b:1, http://a:1,http://b:1").expect("valid");
        assert_eq!(join_with_commas(&urls), "http://a:1,http://b:1");
        assert_eq!(Url::parse_list(""), Ok(vec![]));
        assert!(Url::parse_list("http://a:1,").is_err());
    }

    #[test]
    fn listen_urls_need_an_ip_address_and_advertised_urls_need_a_host() {
        let url = |text| Url::parse(text).expect("valid");
        assert_eq!(
            url("http://a.b:1").check_for_binding().unwrap_err(),
            "expected IP in URL for binding (http://a.b:1)"
        );
        assert!(url("http://:1").check_for_binding().is_err());
        for text in ["http://localhost:1", "http://0.0.0.0:1", "http://[::]:1", "unix://a/b"] {
            assert_eq!(url(text).check_for_binding(), Ok(()), "{text}");
        }
        assert_eq!(url("http://:1").check_can_be_dialed().unwrap_err(), "unexpected empty host (http://:1)");
        assert_eq!(url("http://a.b:1").check_can_be_dialed(), Ok(()));
    }
}
