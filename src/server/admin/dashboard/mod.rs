//! Serves the dashboard: a page and its scripts. They contain no data and need no permission. The scripts read the
//! admin API and the JSON gateway, which check permissions themselves.
//!
//! The scripts are ES modules, served as they are. `main.mjs` is the entry point. `tests/dashboard` checks their types
//! and tests the modules that do not need a browser.
//!
//! `uplot` has unchanged files of the chart library uPlot. To update it, change its version in
//! `tests/dashboard/package.json`, and copy the files from `node_modules`.

use actd_kit::web::{self, Response};
use http::{HeaderValue, header};

/// The addresses of the scripts are relative, so that they stay below the path prefix of a proxy.
const PAGE: &str = concat!(
    "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n<title>actd</title>\n",
    "<meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n<style>\n",
    include_str!("uplot/uPlot.min.css"),
    include_str!("style.css"),
    "</style>\n",
    include_str!("page.html"),
    "<script src=\"dashboard/uplot.js\"></script>\n",
    "<script type=\"module\" src=\"dashboard/main.mjs\"></script>\n</html>\n",
);

/// Returns the script with this path.
fn script(path: &str) -> Option<&'static str> {
    Some(match path.strip_prefix("/dashboard/")? {
        "actors.mjs" => include_str!("actors.mjs"),
        "address.mjs" => include_str!("address.mjs"),
        "api.mjs" => include_str!("api.mjs"),
        "banner.mjs" => include_str!("banner.mjs"),
        "chart.mjs" => include_str!("chart.mjs"),
        "dialog.mjs" => include_str!("dialog.mjs"),
        "dom.mjs" => include_str!("dom.mjs"),
        "effect.mjs" => include_str!("effect.mjs"),
        "encoding.mjs" => include_str!("encoding.mjs"),
        "format.mjs" => include_str!("format.mjs"),
        "history.mjs" => include_str!("history.mjs"),
        "key.mjs" => include_str!("key.mjs"),
        "keys.mjs" => include_str!("keys.mjs"),
        "limits.mjs" => include_str!("limits.mjs"),
        "lists.mjs" => include_str!("lists.mjs"),
        "load.mjs" => include_str!("load.mjs"),
        "main.mjs" => include_str!("main.mjs"),
        "navigation.mjs" => include_str!("navigation.mjs"),
        "overview.mjs" => include_str!("overview.mjs"),
        "parts.mjs" => include_str!("parts.mjs"),
        "series.mjs" => include_str!("series.mjs"),
        "stages.mjs" => include_str!("stages.mjs"),
        "state.mjs" => include_str!("state.mjs"),
        "summary.mjs" => include_str!("summary.mjs"),
        "tree.mjs" => include_str!("tree.mjs"),
        "value.mjs" => include_str!("value.mjs"),
        "uplot.js" => include_str!("uplot/uPlot.iife.min.js"),
        _ => return None,
    })
}

/// Returns whether `path` is the path of a script.
pub(crate) fn is_script(path: &str) -> bool {
    script(path).is_some()
}

/// Serves the script with this path, or else the page.
pub(crate) fn respond(path: &str) -> Response {
    let mut response = match script(path) {
        Some(text) => web::ok("text/javascript; charset=utf-8", text),
        None => web::ok("text/html; charset=utf-8", PAGE),
    };
    let headers = response.headers_mut();
    // The page loads no external resources, and no other page may show it in a frame.
    let policy =
        "default-src 'none'; style-src 'unsafe-inline'; script-src 'self'; connect-src 'self'; frame-ancestors 'none'";
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    // After an upgrade, a browser must not mix old and new scripts.
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}
