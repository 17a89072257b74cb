//! The client port: listeners, connections, the JSON gateway, and the HTTP endpoints. The endpoints are for health
//! checks, versions, metrics, debugging, the control of actors, and the dashboard.

mod actors;
pub mod allow_lists;
mod authority;
mod blame;
pub mod cluster;
pub mod connection;
mod debug;
mod du;
pub mod gateway;
mod health;
mod history;
mod http_socket;
mod leave;
pub mod listener;
pub mod members;
mod metrics;
mod pings;
mod pprof;
mod request_body;
mod revision;
pub mod runtime;
mod v2;
mod write_buffer;

use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use hyper::body::Incoming;
use tonic::body::Body;

use crate::{
    api::{Handler, Routes},
    cluster::Version,
    config::{ACTD_BUILD, ACTD_COMMIT, ACTD_VERSION, ETCD_VERSION},
    node::Node,
    web::{self, Response, not_found},
};
use allow_lists::AllowLists;
pub use debug::resident_bytes;
use request_body::RequestBody;
use runtime::ServedEndpoints;

/// etcd's error text for a gateway request whose client has a certificate.
const CERTIFICATE_NAME_IGNORED: &str =
    "CommonName of client sending a request against gateway will be ignored and not used as expected";

/// Handles an HTTP request that is not a gRPC call.
pub async fn respond(
    routes: &Routes,
    allow_lists: &AllowLists,
    endpoints: ServedEndpoints,
    request: Request<Incoming>,
) -> http::Response<Body> {
    let (head, body) = request.into_parts();
    let body = RequestBody::new(body, head.version);
    let mut request = Request::from_parts(head, ());
    let handler = routes.handler();
    let is_about_actors = actors::handles_path(request.uri().path());
    if endpoints == ServedEndpoints::Metrics {
        return match is_about_actors {
            true => actors::respond(handler, endpoints, &request, body).await.map(Body::new),
            false => route(handler, endpoints, &request, body).await.map(Body::new),
        };
    }
    if let Some(rejection) = allow_lists.reject_host(&request) {
        return rejection.map(Body::new);
    }
    let gateway_path = gateway::v3_path(request.uri().path()).filter(|_| handler.node.replica.settings().gateway);
    let mut response = match gateway_path {
        _ if request.method() == Method::OPTIONS => http::Response::default(),
        // The gateway ignores the user name in a client certificate. Reject the request, because the client may expect
        // to be authenticated by its certificate (A-53).
        Some(_)
            if handler.caller.certificate_name.is_some() && handler.node.replica.view().load().auth.is_enabled() =>
        {
            web::text_error(StatusCode::BAD_REQUEST, CERTIFICATE_NAME_IGNORED).map(Body::new)
        }
        Some(path) => gateway::respond(routes, &path, &mut request, body).await,
        None if handler.node.replica.settings().v2_api && v2::handles_path(request.uri().path()) => {
            v2::respond(handler, &request, body).await
        }
        None if request.uri().path() == leave::PATH => leave::respond(handler, &request).await.map(Body::new),
        None if is_about_actors => actors::respond(handler, endpoints, &request, body).await.map(Body::new),
        None => route(handler, endpoints, &request, body).await.map(Body::new),
    };
    allow_lists.add_cors_headers(request.headers(), response.headers_mut());
    response
}

/// Handles requests for metrics, the history of the load, health checks, versions, profiles and the dashboard.
async fn route(handler: &Handler, endpoints: ServedEndpoints, request: &Request<()>, body: RequestBody) -> Response {
    let (path, query) = (request.uri().path(), request.uri().query().unwrap_or(""));
    if path == "/metrics" {
        return metrics::respond(handler.clone(), accepts_gzip(request.headers())).await;
    }
    // A metrics listener serves only metrics, the history, health checks and the dashboard.
    let serves_all = endpoints != ServedEndpoints::Metrics;
    if serves_all
        && handler.node.replica.settings().profiles
        && let Some(path) = path.strip_prefix("/debug/pprof/")
    {
        return pprof::respond(&handler.node, path, request, body).await;
    }
    let is_get_path = matches!(path, "/health" | "/livez" | "/readyz" | "/dashboard" | "/cluster" | "/history")
        || (serves_all && matches!(path, "/version" | "/debug/vars" | "/du" | "/blame" | "/revision"))
        || health::is_check(path);
    if is_get_path && request.method() != Method::GET {
        return web::method_not_allowed("GET");
    }
    match path {
        "/dashboard" => dashboard_page(),
        "/cluster" => cluster::respond(&handler.node).await,
        "/history" => history::respond(&handler.node, query),
        "/version" if serves_all => version(&handler.node),
        "/debug/vars" if serves_all => debug::vars(&handler.node).await,
        "/du" if serves_all => du::respond(handler, request).await,
        "/blame" if serves_all => blame::respond(handler, request).await,
        "/revision" if serves_all => revision::respond(&handler.node, query).await,
        "/health" => health::health(handler, query).await,
        _ if path.starts_with("/livez") || path.starts_with("/readyz") => {
            health::run_checks(handler, path, query).await
        }
        _ => not_found(),
    }
}

/// The page of the dashboard. All parts are in one response, so that the page loads no other resources.
const DASHBOARD: &str = concat!(
    "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n<title>actd</title>\n",
    "<meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n<style>\n",
    include_str!("dashboard/style.css"),
    "</style>\n",
    include_str!("dashboard/page.html"),
    "<script>\n",
    include_str!("dashboard/base.js"),
    include_str!("dashboard/overview.js"),
    include_str!("dashboard/history.js"),
    include_str!("dashboard/keys.js"),
    include_str!("dashboard/value.js"),
    include_str!("dashboard/key.js"),
    include_str!("dashboard/lists.js"),
    include_str!("dashboard/main.js"),
    "</script>\n</html>\n",
);

/// Serves the page of the dashboard. It contains no data and needs no permission: its script reads `/actors` and the
/// JSON gateway, which check permissions themselves.
fn dashboard_page() -> Response {
    let mut response = web::ok("text/html; charset=utf-8", DASHBOARD);
    let headers = response.headers_mut();
    // The page loads no external resources, and no other page may show it in a frame.
    let policy = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self'; frame-ancestors 'none'";
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}

/// Handles `/version`. Client and peer listeners give the same response.
pub fn version(node: &Node) -> Response {
    let members = &node.replica.view().load().members;
    let version_or =
        |version: Option<Version>, unknown: &str| version.map_or_else(|| unknown.to_owned(), |v| v.to_string());
    let reported = node.members.reported_release();
    let is_own = reported == Version::own();
    let release = if is_own { String::new() } else { format!(r#","release":"{ETCD_VERSION}""#) };
    // The first three fields are those of etcd. If this member reports an older release in `etcdserver`, the field
    // `release` contains the etcd release that it really corresponds to.
    let body = format!(
        r#"{{"etcdserver":"{reported}","etcdcluster":"{}","storage":"{}"{release},"actd":"{ACTD_VERSION}","commit":"{ACTD_COMMIT}","build":"{ACTD_BUILD}"}}"#,
        version_or(members.cluster_version(), "not_decided"),
        version_or(members.storage_version(), "unknown")
    );
    web::ok("application/json", body)
}

/// Returns whether the client's `Accept-Encoding` header lists gzip with a weight above 0.
fn accepts_gzip(headers: &HeaderMap) -> bool {
    let values = headers.get_all(header::ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, ""));
        let weight = weight.trim().strip_prefix("q=").map_or(Ok(1.0), str::parse::<f64>);
        name.trim() == "gzip" && weight.is_ok_and(|weight| weight > 0.0)
    })
}

/// Returns all values of the parameter `name` in a query string. A parameter without value counts as an empty string.
fn query_values(query: &str, name: &str) -> Vec<String> {
    let parameters = form_urlencoded::parse(query.as_bytes());
    parameters.filter(|(key, _)| key == name).map(|(_, value)| value.into_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_is_used_if_the_client_accepts_it() {
        let accepts = |value: &'static str| {
            accepts_gzip(&HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(value))]))
        };
        assert!(
            accepts("gzip") && accepts("zstd, gzip") && accepts("gzip;q=0.5, deflate") && accepts("br , gzip ; q=1")
        );
        assert!(!accepts("gzip;q=0") && !accepts("*") && !accepts("deflate") && !accepts("gzip;q=x"));
        assert!(!accepts_gzip(&HeaderMap::new()));
    }

    #[test]
    fn query_values_are_decoded() {
        assert_eq!(query_values("exclude=NOSPACE&exclude=COR%52UPT", "exclude"), ["NOSPACE", "CORRUPT"]);
        assert_eq!(query_values("verbose", "verbose"), [""]);
        assert!(query_values("a=1", "b").is_empty());
    }
}
