//! The Helm chart in `config/helm`. Needs `helm`.
//!
//! `tests/nodes` runs it in Kubernetes.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::Command,
};

use actd_config::flags;
use serde_json::Value;
use tempfile::TempDir;

use crate::packages::release::output;

/// Packs the chart into `out`. Returns the path of the archive.
fn pack(out: &Path) -> PathBuf {
    let script = common::repository().join(".ci/packages/chart");
    output(Command::new(script).arg(out).env("ACTD_VERSION", "1.2.3").env("ETCD_VERSION", "3.7.5"));
    out.join("actd-1.2.3.tgz")
}

struct Chart {
    helm: PathBuf,
    dir: TempDir,
    archive: PathBuf,
}

impl Chart {
    fn pack() -> Self {
        let helm = common::tool("helm");
        let dir = tempfile::tempdir().expect("create a directory");
        let archive = pack(dir.path());
        Self { helm, dir, archive }
    }

    fn helm(&self, command: &str, settings: &str) -> Command {
        let mut helm = Command::new(&self.helm);
        helm.env("HOME", self.dir.path()).args(command.split(' ')).arg(&self.archive);
        if !settings.is_empty() {
            helm.arg("--set").arg(settings);
        }
        helm
    }

    /// Returns all objects of the release `db`.
    fn render(&self, settings: &str) -> Vec<Value> {
        let text = output(&mut self.helm("template db", settings));
        let parse = |text| serde_saphyr::from_str(text).unwrap_or_else(|e| panic!("invalid YAML: {e}\n{text}"));
        text.split("\n---\n").map(parse).filter(|object: &Value| !object.is_null()).collect()
    }

    /// Returns the text of the error for these settings.
    fn refusal(&self, settings: &str) -> String {
        let failed = self.helm("template db", settings).output().expect("helm runs");
        assert!(!failed.status.success(), "{settings} was accepted");
        String::from_utf8_lossy(&failed.stderr).into_owned()
    }
}

fn find<'a>(objects: &'a [Value], kind: &str, name: &str) -> &'a Value {
    let is_wanted = |object: &&Value| object["kind"] == kind && object["metadata"]["name"] == name;
    objects.iter().find(is_wanted).unwrap_or_else(|| panic!("no {kind} {name}"))
}

fn kinds(objects: &[Value]) -> BTreeSet<&str> {
    objects.iter().filter_map(|object| object["kind"].as_str()).collect()
}

#[test]
#[ignore = "too long for each change"]
fn limits_become_a_file_whose_change_restarts_the_pods() {
    let chart = Chart::pack();
    let [objects, changed] = [1 << 30, 5].map(|bytes| chart.render(&format!("limits.gates.proposals.bytes={bytes}")));
    let file = find(&objects, "ConfigMap", "db-actd-limits")["data"]["limits.json"].as_str().expect("the file");
    let limits = actd_config::parse_limits_file(file).expect("a valid file");
    assert_eq!(limits.iter().map(|(setting, text)| setting.parse(text)).collect::<Vec<_>>(), [Ok(1 << 30)]);
    let pod = |objects: &[Value]| find(objects, "StatefulSet", "db-actd")["spec"]["template"].to_string();
    assert!(pod(&objects).contains("ETCD_LIMITS_FILE") && pod(&objects).contains("db-actd-limits"));
    assert_ne!(pod(&objects), pod(&changed));
    assert!(chart.refusal("limits.gate.proposals.slots=1").contains("gate"));
    assert!(chart.refusal("limits.actors.wal.sync_per_second=50").contains("sync_per_second"));
    assert!(chart.refusal("limits.actors.wall.syncs_per_second=50").contains("wall"));
    assert!(chart.refusal("limits.owners.alice.wieght=50").contains("wieght"));
    for knob in actd_kit::actor::knobs::KNOBS {
        chart.render(&format!("limits.{}s.{}.{}=1", knob.kind(), knob.name, knob.key));
    }
}

#[test]
#[ignore = "too long for each change"]
fn archive_is_reproducible_and_valid() {
    let chart = Chart::pack();
    let again = pack(&chart.dir.path().join("again"));
    assert_eq!(std::fs::read(&chart.archive).unwrap(), std::fs::read(again).unwrap());
    output(&mut chart.helm("lint --strict", ""));
    let shown = output(&mut chart.helm("show chart", ""));
    assert!(shown.contains("appVersion: 3.7.5-actd1.2.3\n") && shown.contains("\nversion: 1.2.3\n"), "{shown}");
    let objects = chart.render("");
    let container = &find(&objects, "StatefulSet", "db-actd")["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(container["image"], "localhost/etcd:3.7.5-actd1.2.3", "the name that `.ci/packages/image` gives");
}

#[test]
#[ignore = "too long for each change"]
fn number_of_members_does_not_change_the_pods() {
    let chart = Chart::pack();
    let [one, three, five] = [1, 3, 5].map(|count| {
        let objects = chart.render(&format!("replicaCount={count}"));
        let set = &find(&objects, "StatefulSet", "db-actd")["spec"];
        assert_eq!(set["replicas"], count);
        set["template"].clone()
    });
    assert_eq!(one, three);
    assert_eq!(three, five);
}

#[test]
#[ignore = "too long for each change"]
fn pods_have_only_settings_that_the_server_knows() {
    let chart = Chart::pack();
    let known: BTreeSet<String> = flags::all().map(flags::Flag::env).collect();
    for settings in ["", "auth.client.enableAuthentication=true,auth.client.existingSecret=mine,abandonedBackup=1-c-a"]
    {
        let objects = chart.render(settings);
        let container = &find(&objects, "StatefulSet", "db-actd")["spec"]["template"]["spec"]["containers"][0];
        let names = container["env"].as_array().unwrap().iter().map(|variable| variable["name"].as_str().unwrap());
        let (server, others): (Vec<&str>, Vec<&str>) = names.partition(|name| name.starts_with("ETCD_"));
        let unknown: Vec<_> = server.into_iter().filter(|name| !known.contains(*name)).collect();
        assert!(unknown.is_empty(), "the server has no flags for {unknown:?}");
        assert!(others.iter().all(|name| name.starts_with("ETCDCTL_")), "{others:?}");
    }
}

#[test]
#[ignore = "too long for each change"]
fn values_select_the_objects() {
    let chart = Chart::pack();
    let default = chart.render("");
    let expected = ["PodDisruptionBudget", "Role", "RoleBinding", "Secret", "Service", "ServiceAccount", "StatefulSet"];
    assert_eq!(kinds(&default), BTreeSet::from(expected));

    let own_secrets = "auth.rbac.existingSecret=a,auth.client.existingSecret=b,auth.peer.existingSecret=c";
    assert!(!kinds(&chart.render(own_secrets)).contains("Secret"));
    let insecure = "auth.rbac.create=false,auth.client.secureTransport=false,auth.peer.secureTransport=false";
    let objects = chart.render(insecure);
    assert!(!kinds(&objects).contains("Secret"));
    assert!(!format!("{objects:?}").contains("https://"));

    let issued = chart.render("auth.certManager.enabled=true,auth.certManager.issuerRef.name=internal");
    let certificate = find(&issued, "Certificate", "db-actd-peer-tls");
    assert_eq!(certificate["spec"]["dnsNames"][0], "*.db-actd-headless.default.svc.cluster.local");

    let monitored = chart.render(
        "metrics.serviceMonitor.enabled=true,metrics.prometheusRule.enabled=true,metrics.dashboards.enabled=true",
    );
    find(&monitored, "ServiceMonitor", "db-actd");
    let rules = &find(&monitored, "PrometheusRule", "db-actd")["spec"]["groups"];
    assert!(rules.as_array().is_some_and(|groups| groups.len() > 1), "{rules}");
    let linked = chart.render("metrics.prometheusRule.enabled=true,metrics.prometheusRule.repositoryUrl=https://a/b/");
    let rules = find(&linked, "PrometheusRule", "db-actd").to_string();
    assert!(rules.contains(r#""runbook_url":"https://a/b/config/manual/runbook.md#etcdnoleader""#), "{rules}");
    let dashboards = find(&monitored, "ConfigMap", "db-actd-dashboards")["data"].as_object().unwrap();
    for (name, text) in dashboards {
        serde_json::from_str::<Value>(text.as_str().unwrap()).unwrap_or_else(|e| panic!("{name}: {e}"));
    }
    assert_eq!(dashboards.len(), 5);
}

#[test]
#[ignore = "too long for each change"]
fn wrong_values_are_refused() {
    let chart = Chart::pack();
    assert!(chart.refusal("replicas=3").contains("'replicas' not allowed"));
    assert!(chart.refusal("auth.rbac.enabled=true").contains("'enabled' not allowed"));
    assert!(chart.refusal("auth.client.enableAuthentication=true").contains("needs auth.client.existingSecret"));
}
