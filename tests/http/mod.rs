//! Tests the client port: its listeners, HTTP endpoints, the JSON gateway, server reflection, and proxies before it.

pub mod actors;
mod bad_input;
mod endpoints;
pub mod gateway;
mod history;
mod listeners;
mod memory;
pub mod proxy;
mod reflection;
mod settings_frames;
mod starting;
mod web_pages;
