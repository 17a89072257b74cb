//! The Helm chart in `config/helm`. Needs `helm`.
//!
//! In `.ci/check-release`, a cluster also runs in Kubernetes, while clients write all the time. Only the nodes are
//! simulated, see `kubernetes.rs`. This needs root, `ip`, `kubectl`, and the programs of the Kubernetes server.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use actd_client::{Client, Connector, Options, pb::etcdserverpb::MemberListRequest, tls};
use actd_config::flags;
use common::{calls::block_on, eventually};
use serde_json::Value;
use tempfile::TempDir;

use crate::packages::{
    kubernetes::{Kubernetes, SERVICE_ADDRESS, output, own_namespaces},
    release::{self, VERSION},
};

/// Packs the chart into `out`. Returns the path of the archive.
fn pack(out: &Path) -> PathBuf {
    let script = common::repository().join(".ci/packages/chart");
    output(Command::new(script).arg(out).env("ACTD_VERSION", "1.2.3").env("ETCD_VERSION", "3.7.1"));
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
#[ignore = "needs helm"]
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
}

#[test]
#[ignore = "needs helm"]
fn archive_is_reproducible_and_valid() {
    let chart = Chart::pack();
    let again = pack(&chart.dir.path().join("again"));
    assert_eq!(std::fs::read(&chart.archive).unwrap(), std::fs::read(again).unwrap());
    output(&mut chart.helm("lint --strict", ""));
    let shown = output(&mut chart.helm("show chart", ""));
    assert!(shown.contains("appVersion: 3.7.1-actd1.2.3\n") && shown.contains("\nversion: 1.2.3\n"), "{shown}");
    let objects = chart.render("");
    let container = &find(&objects, "StatefulSet", "db-actd")["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(container["image"], "localhost/etcd:3.7.1-actd1.2.3", "the name that `.ci/packages/image` gives");
}

#[test]
#[ignore = "needs helm"]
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
#[ignore = "needs helm"]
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
#[ignore = "needs helm"]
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
#[ignore = "needs helm"]
fn wrong_values_are_refused() {
    let chart = Chart::pack();
    assert!(chart.refusal("replicas=3").contains("'replicas' not allowed"));
    assert!(chart.refusal("auth.rbac.enabled=true").contains("'enabled' not allowed"));
    assert!(chart.refusal("auth.client.enableAuthentication=true").contains("needs auth.client.existingSecret"));
}

/// Clients that write through the service for clients until they are stopped.
struct Load {
    is_stopped: Arc<AtomicBool>,
    writes: Arc<AtomicU64>,
    /// Returns the errors, and the last value that each client has written.
    clients: std::thread::JoinHandle<(Vec<String>, Vec<u64>)>,
}

const CLIENTS: usize = 4;

/// Returns a client that logs in as root. It must be created in the context of a runtime.
fn connect(kubernetes: &Kubernetes) -> Client {
    let trusted_ca_file = kubernetes.dir.join("client-ca.crt");
    std::fs::write(&trusted_ca_file, kubernetes.secret("db-actd-client-tls", "ca.crt")).expect("write the file");
    let password = String::from_utf8(kubernetes.secret("db-actd", "etcd-root-password")).expect("a password");
    let mut options = Options::from([format!("https://{SERVICE_ADDRESS}")]);
    let trusted_ca_file = trusted_ca_file.display().to_string();
    let settings = tls::Settings { trusted_ca_file, server_name: "db-actd.default".into(), ..Default::default() };
    options.tls = Some(Connector::new(&settings).expect("valid TLS settings").for_grpc());
    options.user = Some(("root".to_owned(), password));
    Client::new(options).expect("valid options").with_timeout(Some(Duration::from_secs(20)))
}

impl Load {
    fn start(kubernetes: &Kubernetes) -> Self {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let writes = Arc::new(AtomicU64::new(0));
        let clients: Vec<Client> = (0..CLIENTS).map(|_| connect(kubernetes)).collect();
        let (stop, count) = (is_stopped.clone(), writes.clone());
        let write = async move |number: usize, client: Client| {
            let (mut errors, mut last) = (Vec::new(), 0);
            while !stop.load(Ordering::Relaxed) {
                match client.put(format!("load/{number}"), (last + 1).to_string()).await {
                    Ok(_) => last += 1,
                    Err(e) => {
                        // The output shows in which step this has happened.
                        eprintln!("a write has failed: {e}");
                        errors.push(format!("client {number}, value {}: {e}", last + 1));
                    }
                }
                count.fetch_add(1, Ordering::Relaxed);
            }
            (errors, last)
        };
        let run = move || {
            let all = clients.into_iter().enumerate().map(|(number, client)| write(number, client));
            let results = block_on(futures_util::future::join_all(all));
            let (errors, last): (Vec<_>, Vec<_>) = results.into_iter().unzip();
            (errors.concat(), last)
        };
        Self { is_stopped, writes, clients: std::thread::spawn(run) }
    }

    /// Waits until the clients have written something after this moment.
    fn wait_for_writes(&self) {
        let before = self.writes.load(Ordering::Relaxed);
        eventually("writes", || self.writes.load(Ordering::Relaxed) > before + 10 * CLIENTS as u64);
    }

    /// Stops the clients. Checks that no write has failed, and that the last value of each client is stored.
    fn stop(self, client: &Client) {
        self.is_stopped.store(true, Ordering::Relaxed);
        let (errors, last) = self.clients.join().expect("the clients do not panic");
        assert!(errors.is_empty(), "{} writes failed: {:#?}", errors.len(), &errors[..errors.len().min(20)]);
        eprintln!("{} writes, none failed", last.iter().sum::<u64>());
        for (number, last) in last.into_iter().enumerate() {
            let found = block_on(client.get(format!("load/{number}"))).expect("a response");
            assert_eq!(found.expect("a value").value, last.to_string(), "client {number}");
        }
    }
}

/// Waits until the cluster has exactly `count` members, all of them voters, in pods that are ready.
fn wait_for_members(kubernetes: &Kubernetes, client: &Client, count: usize) {
    let expected: BTreeSet<String> = (0..count).map(|number| format!("db-actd-{number}")).collect();
    let list = || block_on(client.member_list(MemberListRequest { linearizable: true }));
    eventually(&format!("{count} members"), || {
        kubernetes.ready_pods() == expected
            && list().is_ok_and(|found| {
                let voters = found.members.iter().filter(|member| !member.is_learner);
                found.members.len() == count
                    && voters.map(|member| member.name.clone()).collect::<BTreeSet<_>>() == expected
            })
    });
}

#[test]
#[ignore = "only for .ci/check-release"]
fn for_releases_cluster_in_kubernetes_changes_under_load() {
    let Some(dir) = own_namespaces("packages::chart::for_releases_cluster_in_kubernetes_changes_under_load") else {
        return;
    };
    let mut chart = Chart::pack();
    if let Some(released) = release::dir() {
        chart.archive = released.join(format!("actd-{VERSION}.tgz"));
    }
    let kubernetes = Kubernetes::start(&dir);
    let helm =
        |command: &str, settings: &str| output(chart.helm(command, settings).env("KUBECONFIG", kubernetes.config()));
    let kubectl = |arguments: &str| output(kubernetes.kubectl().args(arguments.split(' ')));
    let step = |text: &str| eprintln!("== {text}");

    step("install");
    // Helm's own dry run does not send the objects to the API server.
    let objects = dir.join("objects.yaml");
    std::fs::write(&objects, helm("template db", "metrics.dashboards.enabled=true")).expect("write the file");
    kubectl(&format!("create --dry-run=server --validate=strict --filename={}", objects.display()));
    helm("install db --dry-run=server", "");
    helm("install db", "");
    let runtime = tokio::runtime::Runtime::new().expect("create the runtime");
    let _context = runtime.enter();
    let client = connect(&kubernetes);
    wait_for_members(&kubernetes, &client, 3);
    let first_pods = kubernetes.pod_ids();
    let load = Load::start(&kubernetes);
    load.wait_for_writes();

    step("grow to 5 members");
    helm("upgrade db --reuse-values", "replicaCount=5");
    wait_for_members(&kubernetes, &client, 5);
    assert!(kubernetes.pod_ids().is_superset(&first_pods), "the first pods were restarted");

    step("update all pods");
    let before = kubernetes.pod_ids();
    helm("upgrade db --reuse-values", "podAnnotations.changed=yes");
    eventually("new pods", || kubernetes.pod_ids().is_disjoint(&before) && kubernetes.ready_pods().len() == 5);
    wait_for_members(&kubernetes, &client, 5);

    step("shrink to 1 member");
    kubectl("scale statefulset/db-actd --replicas=1");
    wait_for_members(&kubernetes, &client, 1);
    load.wait_for_writes();

    step("grow to 3 members, on old volumes");
    // Helm 4 knows that the number was changed without it.
    helm("upgrade db --reuse-values --force-conflicts", "replicaCount=3");
    wait_for_members(&kubernetes, &client, 3);

    step("lose the volume of a pod");
    kubernetes.lose_volume("data-db-actd-0");
    kubectl("delete pod db-actd-0");
    wait_for_members(&kubernetes, &client, 3);

    step("roll back");
    output(Command::new(&chart.helm).args(["rollback", "db", "3"]).env("KUBECONFIG", kubernetes.config()));
    wait_for_members(&kubernetes, &client, 5);
    load.wait_for_writes();
    load.stop(&client);

    step("stop all pods, and start them again");
    helm("upgrade db --reuse-values", "replicaCount=0");
    eventually("no pods", || kubernetes.pod_ids().is_empty());
    helm("upgrade db --reuse-values", "replicaCount=5");
    wait_for_members(&kubernetes, &client, 5);

    step("grow while the only member is away");
    helm("upgrade db --reuse-values", "replicaCount=1");
    wait_for_members(&kubernetes, &client, 1);
    kubernetes.hold(Some("db-actd-0"));
    kubectl("delete pod db-actd-0");
    helm("upgrade db --reuse-values", "replicaCount=3");
    // The new members must not create a second cluster without data.
    eventually("two members that wait", || {
        let ids = kubernetes.pod_ids();
        ids.len() == 2 && ids.iter().all(|id| kubernetes.log(id).contains("cannot join or create the cluster yet"))
    });
    kubernetes.hold(None);
    wait_for_members(&kubernetes, &client, 3);

    step("grow from 1 member without Helm, and lose its volume");
    helm("upgrade db --reuse-values", "replicaCount=1");
    wait_for_members(&kubernetes, &client, 1);
    kubectl("scale statefulset/db-actd --replicas=3");
    wait_for_members(&kubernetes, &client, 3);
    kubernetes.lose_volume("data-db-actd-0");
    kubectl("delete pod db-actd-0");
    wait_for_members(&kubernetes, &client, 3);
    // Any member may answer the client above, also if the first pod has created a second cluster.
    let joined = |id: &String| kubernetes.log(id).contains("joining the running cluster");
    assert!(kubernetes.pod_ids().iter().all(joined), "a pod has not joined the running cluster");

    step("uninstall, and install again");
    let password = kubernetes.secret("db-actd", "etcd-root-password");
    output(Command::new(&chart.helm).args(["uninstall", "db"]).env("KUBECONFIG", kubernetes.config()));
    eventually("no pods", || kubernetes.pod_ids().is_empty());
    helm("install db", "");
    wait_for_members(&kubernetes, &client, 3);
    assert_eq!(kubernetes.secret("db-actd", "etcd-root-password"), password);
    let found = block_on(client.get("load/0")).expect("a response");
    assert!(found.is_some(), "the data is still there");
    assert_eq!(kubernetes.restarts(), 0, "no process ended by itself");
}
