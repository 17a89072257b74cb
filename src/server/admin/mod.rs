//! The HTTP endpoints for operators: health checks, metrics, profiles, and the state and settings of actors. The types
//! of their responses are in `actd_client::admin`.

use std::sync::Arc;

use actd_config::{ACTD_BUILD, ACTD_COMMIT};
use actd_kit::web::{self, Response, not_found};
use actd_store::cluster::{
    Version,
    version::{ACTD_VERSION, ETCD_VERSION},
};
use http::{HeaderMap, Method, Request, StatusCode, header};

use crate::{
    api::Handler,
    connection::{ServedEndpoints, request_body::RequestBody},
    node::Node,
};

pub(crate) mod actors;
pub(crate) mod blame;
pub(crate) mod cluster;
pub(crate) mod dashboard;
pub(crate) mod debug;
pub(crate) mod du;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod incidents;
pub(crate) mod leave;
mod limit_endpoints;
pub(crate) mod load_metrics;
pub(crate) mod metrics;
pub(crate) mod pprof;
pub(crate) mod revision;
pub(crate) mod slow_log;

pub(crate) use debug::resident_bytes;

/// What the endpoints keep between their requests. All ports share it.
pub(crate) struct State {
    /// The last response about all members. Clients that ask at the same time get the same response.
    cluster_status: tokio::sync::Mutex<Option<cluster::CachedClusterStatus>>,
    /// The same for the slow logs of the other members.
    other_slow_logs: tokio::sync::Mutex<Option<slow_log::OtherLogs>>,
    /// Only scrapes use it, one after another.
    load_series: std::sync::Mutex<load_metrics::LoadSeries>,
    /// Limits the requests for `/incidents` that ask other members.
    incident_requests: tokio::sync::Semaphore,
}

impl Default for State {
    fn default() -> Self {
        Self {
            cluster_status: Default::default(),
            other_slow_logs: Default::default(),
            load_series: Default::default(),
            incident_requests: tokio::sync::Semaphore::new(incidents::REQUESTS_MAX),
        }
    }
}

/// Handles requests for metrics, the history of the load, health checks, versions, profiles and the dashboard.
pub(crate) async fn respond(
    handler: &Handler,
    state: &Arc<State>,
    endpoints: ServedEndpoints,
    request: &Request<()>,
    body: RequestBody,
) -> Response {
    let (path, query) = (request.uri().path(), request.uri().query().unwrap_or(""));
    if path == "/metrics" {
        return metrics::respond(handler.clone(), state.clone(), accepts_gzip(request.headers())).await;
    }
    // A metrics listener serves only metrics, the history, incidents, the slow log, health checks and the dashboard.
    let serves_all = endpoints != ServedEndpoints::Metrics;
    if serves_all
        && handler.node.local.settings().profiles
        && let Some(path) = path.strip_prefix("/debug/pprof/")
    {
        return pprof::respond(&handler.node, path, request, body).await;
    }
    let is_get_path = matches!(
        path,
        "/health" | "/livez" | "/readyz" | "/dashboard" | "/cluster" | "/history" | "/incidents" | "/slowlog"
    ) || (serves_all && matches!(path, "/version" | "/debug/vars" | "/du" | "/blame" | "/revision"))
        || health::is_check(path)
        || dashboard::is_script(path);
    if is_get_path && request.method() != Method::GET {
        return web::method_not_allowed("GET");
    }
    match path {
        "/dashboard" => dashboard::respond(path),
        _ if dashboard::is_script(path) => dashboard::respond(path),
        "/cluster" => cluster::respond(&handler.node, state).await,
        "/history" => history::respond(&handler.node, query),
        "/incidents" => incidents::respond(handler, state, request, serves_all).await,
        "/slowlog" => slow_log::respond(handler, state, request, serves_all).await,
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

/// Handles `/version`. Client and peer listeners give the same response.
pub(crate) fn version(node: &Node) -> Response {
    let members = &node.local.view().load().members;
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
    let mut response = web::ok("application/json", body);
    // `actdctl doctor` compares clocks by this header. The HTTP library's own date is wrong after the clock is set
    // back.
    if let Ok(date) = httpdate::fmt_http_date(std::time::UNIX_EPOCH + actd_kit::actor::timers::unix_time()).try_into() {
        response.headers_mut().insert(http::header::DATE, date);
    }
    response
}

/// Returns a response with one line of JSON, which browsers must not cache.
fn json_response(status: StatusCode, value: &impl serde::Serialize) -> Response {
    let body = serde_json::to_string(value).expect("texts and numbers always encode") + "\n";
    let mut response = web::json(status, body);
    response.headers_mut().insert(header::CACHE_CONTROL, header::HeaderValue::from_static("no-store"));
    response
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
    use http::HeaderValue;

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
