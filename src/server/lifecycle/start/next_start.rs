//! Finds changes of files that the running member survives, but that would stop its next start.

use std::{fs, path::Path};

use actd_client::{
    admin::problems::Details,
    tls::{Acceptor, ListenerKind},
};
use actd_config::{self as config, Config};
use actd_store::storage::layout::has_store;

use crate::lifecycle::actors::accounts::read_tuning;

/// Reads files, so it may block.
pub(crate) fn find_obstacles(config: &Config) -> Vec<Details> {
    let mut found = Vec::new();
    let mut add =
        |subject, text: String| found.push(Details::new(format!("on {}, {text}", config.name)).subject(subject));
    for (tls, port) in [(&config.client_tls, ListenerKind::Clients), (&config.peer_tls, ListenerKind::Peers)] {
        if tls.has_certificate()
            && let Err(e) = Acceptor::new(&config.tls_settings(tls), port)
        {
            add("certificate", e.to_string());
        }
    }
    // The errors may quote names of prefixes, or secrets, so they are not shown.
    if !is_pipe(&config.limits_file) && read_tuning(&config.limits_file, config::parse_limits_file).is_err() {
        add("limits", format!("the limits file {} cannot be read", config.limits_file));
    }
    if !is_pipe(&config.config_file) && read_tuning(&config.config_file, config::parse_tuning).is_err() {
        add("limits", format!("the limits in {} cannot be read", config.config_file));
    }
    if !has_store(&config.member_path()) {
        add("data", format!("the data directory {} was deleted or moved", config.data_dir));
    } else if !config.wal_path().exists() {
        add("data", format!("the log in {} was deleted or moved", config.wal_path().display()));
    }
    found
}

/// Such a file can be read only once.
fn is_pipe(path: impl AsRef<Path>) -> bool {
    fs::metadata(path).is_ok_and(|file| !file.is_file() && !file.is_dir())
}
