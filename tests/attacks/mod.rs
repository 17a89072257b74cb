//! Attacks on a running server: expensive requests, hostile clients, peers and web pages. While each attack runs,
//! another client writes, and its writes must not be delayed. [`scene`] describes the helpers.

mod logins;
mod memory;
mod overload;
mod peer_port;
mod scene;
mod transactions;
mod web_pages;
