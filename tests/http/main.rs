//! Tests the client port: its listeners, HTTP endpoints, the JSON gateway and server reflection.

mod actors;
#[allow(dead_code)] // other test programs use the remaining functions
#[path = "../common/browser.rs"]
mod browser;
#[path = "../common/mod.rs"]
mod common;
mod endpoints;
mod gateway;
mod history;
mod listeners;
mod reflection;
mod web_pages;
