//! Serves the dashboard.

use actd_kit::web::{self, Response};
use http::{HeaderValue, header};

/// The page of the dashboard. All parts are in one response, so that the page loads no other resources.
const DASHBOARD: &str = concat!(
    "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n<title>actd</title>\n",
    "<meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n<style>\n",
    include_str!("style.css"),
    "</style>\n",
    include_str!("page.html"),
    "<script>\n",
    include_str!("base.js"),
    include_str!("overview.js"),
    include_str!("history.js"),
    include_str!("keys.js"),
    include_str!("value.js"),
    include_str!("key.js"),
    include_str!("lists.js"),
    include_str!("main.js"),
    "</script>\n</html>\n",
);

/// Serves the page of the dashboard. It contains no data and needs no permission: its script reads `/actors` and the
/// JSON gateway, which check permissions themselves.
pub fn respond() -> Response {
    let mut response = web::ok("text/html; charset=utf-8", DASHBOARD);
    let headers = response.headers_mut();
    // The page loads no external resources, and no other page may show it in a frame.
    let policy = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self'; frame-ancestors 'none'";
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}
