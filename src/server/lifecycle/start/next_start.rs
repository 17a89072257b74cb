//! Finds changes of files that the running member survives, but that would stop its next start.

use std::{fs, path::Path};

use actd_client::{
    admin::problems::Details,
    tls::{Acceptor, ListenerKind, lacks_client_usage},
};
use actd_config::{self as config, Config};
use actd_kit::disk::RealDisk;
use actd_replica::wal::Wal;
use actd_store::storage::layout::has_store;

use crate::lifecycle::actors::accounts::read_limits_file;

/// Reads files, so it may block. `requested_certificate` is the file that this member shows to the others, if they ask
/// for one.
pub(crate) fn find_obstacles(config: &Config, requested_certificate: Option<&str>) -> Vec<Details> {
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
    // Open connections are not checked again, so the member notices nothing until it makes new ones.
    if let Some(file) = requested_certificate.filter(|file| lacks_client_usage(file)) {
        add("certificate", format!("{file} does not allow clientAuth, so the other members refuse new connections"));
    }
    // The errors may quote names of prefixes, or secrets, so they are not shown.
    if !is_pipe(&config.limits_file) && read_limits_file(config).is_err() {
        add("limits", format!("the limits file {} cannot be read", config.limits_file));
    }
    if !config.config_file.is_empty() && !is_pipe(&config.config_file) && !is_config_valid(&config.config_file) {
        add("configuration", format!("the configuration file {} is missing or invalid", config.config_file));
    }
    let token_options = config.auth_token.split(',').filter_map(|option| option.split_once('='));
    for (_, path) in token_options.filter(|(name, path)| ["priv-key", "pub-key"].contains(name) && !path.is_empty()) {
        if !is_pipe(path) && fs::read(path).is_err() {
            add("token_key", "a key file of --auth-token cannot be read".to_owned());
        }
    }
    if let Some(text) = find_data_obstacle(config) {
        add("data", text);
    }
    found
}

fn find_data_obstacle(config: &Config) -> Option<String> {
    match has_store(&config.member_path()) {
        Ok(true) => {}
        Ok(false) => return Some(format!("the data directory {} was deleted or moved", config.data_dir)),
        Err(e) => return Some(format!("the data directory {} cannot be read: {e}", config.data_dir)),
    }
    match Wal::exists(&RealDisk, &config.wal_path()) {
        Ok(true) => None,
        Ok(false) => Some(format!("the WAL in {} was deleted or moved", config.wal_path().display())),
        Err(e) => Some(e.to_string()),
    }
}

fn is_config_valid(path: &str) -> bool {
    config::load([format!("--config-file={path}")], [], |path| fs::read_to_string(path)).is_ok()
}

/// Such a file can be read only once.
fn is_pipe(path: impl AsRef<Path>) -> bool {
    fs::metadata(path).is_ok_and(|file| !file.is_file() && !file.is_dir())
}
