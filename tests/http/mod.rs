//! Tests the client port: its listeners, HTTP endpoints, the JSON gateway and server reflection.

pub mod actors;
mod endpoints;
mod gateway;
mod history;
mod listeners;
mod reflection;
mod web_pages;
