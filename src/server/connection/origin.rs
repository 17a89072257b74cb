//! The host to which a request was sent, and the web page that has sent it.

use http::{HeaderValue, Request, header, uri::Authority};

/// Returns the host and port that the request was sent to.
fn authority<B>(request: &Request<B>) -> Option<Authority> {
    // HTTP/2 requests have the host in their URI, HTTP/1.1 requests in a header.
    let header = || Authority::try_from(request.headers().get(header::HOST)?.as_bytes()).ok();
    request.uri().authority().cloned().or_else(header)
}

/// Returns the host that the request was sent to, without port and without the brackets of an IPv6 address.
pub(crate) fn host_name<B>(request: &Request<B>) -> String {
    authority(request).map_or_else(String::new, |authority| authority.host().trim_matches(['[', ']']).to_owned())
}

/// Returns whether a web page with this origin was loaded from the host and port that the request was sent to.
pub(crate) fn is_same_site<B>(request: &Request<B>, origin: &HeaderValue) -> bool {
    let site = ["http://", "https://"].iter().find_map(|scheme| origin.as_bytes().strip_prefix(scheme.as_bytes()));
    site.is_some() && site == authority(request).as_ref().map(|authority| authority.as_str().as_bytes())
}

/// Returns whether a web page of another server sent the request.
pub(crate) fn is_from_other_site<B>(request: &Request<B>) -> bool {
    request.headers().get_all(header::ORIGIN).iter().any(|origin| !is_same_site(request, origin))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_names_have_no_port_and_no_brackets() {
        let cases =
            [("a.example:80", "a.example"), ("a.example", "a.example"), ("[::1]:5", "::1"), ("[::1]", "::1"), ("", "")];
        for (host, name) in cases {
            let request = Request::builder().header(header::HOST, host).body(()).unwrap();
            assert_eq!(host_name(&request), name, "{host}");
        }
    }
}
