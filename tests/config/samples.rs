//! Loads the sample files in `config/` and checks their settings.

use actd_config::{Config, StartupAction, load};
use actd_kit::logs::{Level, Notice};

/// Loads all sample files. Returns the path of each file below `config/`, and its settings.
fn samples() -> Vec<(String, Config)> {
    let dir = common::repository().join("config");
    let mut samples = Vec::new();
    let entries = [dir.clone(), dir.join("three-node")].map(|f| std::fs::read_dir(f).expect("read the directory"));
    for entry in entries.into_iter().flatten() {
        let path = entry.expect("an entry").path();
        if path.extension().is_none_or(|extension| extension != "yml") {
            continue;
        }
        let name = path.strip_prefix(&dir).expect("the path is in the directory").to_string_lossy().into_owned();
        let args = [format!("--config-file={}", path.display())];
        match load(args, [], |path| std::fs::read_to_string(path)) {
            Ok(StartupAction::Run(config, notices)) => {
                let is_bad =
                    |notice: &&Notice| notice.level > Level::Warn || notice.message.contains("unknown settings");
                let bad = notices.iter().find(is_bad);
                assert!(bad.is_none(), "{name}: {bad:?}");
                samples.push((name, *config));
            }
            other => panic!("{name}: {other:?}"),
        }
    }
    samples
}

#[test]
fn every_sample_loads() {
    let names: Vec<_> = samples().into_iter().map(|(name, _)| name).collect();
    for expected in ["single.yml", "tuned.yml", "three-node/a.yml", "three-node/b.yml", "three-node/c.yml"] {
        assert!(names.iter().any(|name| name == expected), "{expected} is missing in {names:?}");
    }
}

#[test]
fn settings_of_the_tuned_sample_are_applied() {
    let (_, config) = samples().into_iter().find(|(name, _)| name == "tuned.yml").expect("the sample exists");
    assert_eq!(config.quota(), Some(4 << 30));
    assert_eq!(
        config.server_pings().map(|(interval, timeout)| (interval.as_secs(), timeout.as_secs())),
        Some((600, 20))
    );
    assert_eq!(config.listen_client_urls.len(), 2);
    assert_eq!(config.slow_request_threshold().as_millis(), 500);
}

#[test]
fn the_three_node_samples_form_one_cluster() {
    use actd_store::cluster::bootstrap::InitialCluster;
    let mut ids = std::collections::BTreeSet::new();
    for name in ["three-node/a.yml", "three-node/b.yml", "three-node/c.yml"] {
        let (_, config) = samples().into_iter().find(|(sample, _)| sample == name).expect("the sample exists");
        let initial = InitialCluster::parse(&config.initial_cluster).expect("a list");
        let advertised: Vec<String> = config.initial_advertise_peer_urls.iter().map(ToString::to_string).collect();
        initial
            .check_advertised_urls(&config.name, &advertised, str::to_owned)
            .expect("a list with the member's own URLs");
        let new_cluster = initial.new_cluster(&config.initial_cluster_token);
        ids.insert(new_cluster.cluster_id);
        assert_eq!(new_cluster.members.len(), 3);
    }
    assert_eq!(ids.len(), 1);
}
