//! The settings `--host-whitelist` (host names that a request may be sent to) and `--cors` (web pages that may use this
//! server).
//!
//! A browser lets every web page send requests to all servers that the browser can reach, including those on the same
//! machine. So a server without authentication must refuse other pages itself. Browsers name the page in the header
//! `Origin` of each request that can change data, or whose response a page of another site can read. Other clients do
//! not send this header.
//!
//! With DNS rebinding (see [`AllowLists::reject_host`]), a page of another site looks like the server's own page. Then
//! it can still send GET requests, which have no origin. They read metrics and the keys of the v2 API, but not other
//! keys. `--host-whitelist` prevents this.

use std::net::IpAddr;

use actd_config::Config;
use actd_kit::web::{self, Response, text_error};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use serde_json::json;

use crate::{
    admin::dashboard,
    connection::origin::{host_name, is_same_site},
};

#[derive(Clone, Debug)]
pub(crate) struct AllowLists {
    /// The host names to which requests may be sent. Empty: all names.
    hosts: Vec<String>,
    /// The host names under which this server's own page may be opened, besides IP addresses and `localhost`.
    page_hosts: Vec<String>,
    /// The origins of other web pages that may use this server. `*` stands for all.
    origins: Vec<String>,
}

impl AllowLists {
    pub(crate) fn new(config: &Config) -> Self {
        let lists_all_hosts = config.host_whitelist.iter().any(|host| host == "*");
        let hosts = if lists_all_hosts { Vec::new() } else { config.host_whitelist.clone() };
        let advertised = config.advertise_client_urls.iter().map(|url| url.host().to_owned());
        let page_hosts = hosts.iter().cloned().chain(advertised).collect();
        let origins = if config.cors_is_set { config.cors.clone() } else { Vec::new() };
        Self { hosts, page_hosts, origins }
    }

    /// Returns a copy that allows any host.
    pub(crate) fn with_any_host(&self) -> Self {
        Self { hosts: Vec::new(), ..self.clone() }
    }

    /// Returns an error response if a web page sent the request, and it is neither this server's own page nor allowed
    /// by `--cors`.
    pub(crate) fn reject_web_page<B>(&self, request: &Request<B>) -> Option<Response> {
        // Browsers send `Origin` when they load a module, even for the server's own page. The dashboard must also load
        // under an unknown host name. Its scripts contain no data.
        if request.method() == Method::GET && dashboard::is_script(request.uri().path()) {
            return None;
        }
        let mut origins = request.headers().get_all(header::ORIGIN).iter();
        let origin = origins.find(|origin| !self.is_listed(origin) && !self.is_own_page(request, origin))?;
        let origin = String::from_utf8_lossy(origin.as_bytes());
        let text = format!("web pages from {origin} may not use this server; to allow them, list {origin} in --cors");
        Some(web::json(StatusCode::FORBIDDEN, json!({ "error": text }).to_string()))
    }

    fn is_listed(&self, origin: &HeaderValue) -> bool {
        self.origins.iter().any(|listed| listed == "*" || listed == origin)
    }

    /// Returns whether this server's own page sent the request. The name of the host must be known, because of DNS
    /// rebinding: see [`AllowLists::reject_host`].
    fn is_own_page<B>(&self, request: &Request<B>, origin: &HeaderValue) -> bool {
        let host = host_name(request);
        let is_known_host = || host == "localhost" || host.parse::<IpAddr>().is_ok() || self.page_hosts.contains(&host);
        is_same_site(request, origin) && is_known_host()
    }

    /// Returns an error response if the request's host is not allowed. This protects against DNS rebinding: a malicious
    /// site can let its host name resolve to this machine, but browsers still send that name in the request.
    pub(crate) fn reject_host<B>(&self, request: &Request<B>) -> Option<Response> {
        let host = host_name(request);
        if self.hosts.is_empty() || self.hosts.contains(&host) {
            return None;
        }
        let text = format!(
            "\netcd received your request, but the Host header was unrecognized.\n\n\
             To fix this, choose one of the following options:\n\
             - Enable TLS, then any HTTPS request will be allowed.\n\
             - Add the hostname you want to use to the whitelist in settings.\n  \
             - e.g. etcd --host-whitelist {host:?}\n\n\
             This requirement has been added to help prevent \"DNS Rebinding\" attacks (CVE-2018-5702).\n"
        );
        Some(text_error(StatusCode::MISDIRECTED_REQUEST, &text))
    }

    /// Adds the CORS headers, which allow a web page in a browser to read the response.
    pub(crate) fn add_cors_headers(&self, request: &HeaderMap, response: &mut HeaderMap) {
        let origin = match request.get(header::ORIGIN) {
            _ if self.origins.iter().any(|listed| listed == "*") => HeaderValue::from_static("*"),
            Some(origin) if self.is_listed(origin) => origin.clone(),
            _ => return,
        };
        let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
        let headers = HeaderValue::from_static("accept, content-type, authorization");
        response.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        response.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
        response.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, headers);
    }
}
