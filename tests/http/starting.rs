//! What a member answers before it has data.

use std::process::{Command, Stdio};

use common::{Server, eventually, http_get, http_response, tls::Authority};

use crate::support::{doctor, run};

const REASON: &str = "does not serve clients yet: no answer from n1";

#[test]
fn a_member_that_waits_for_others_says_so_and_keeps_its_clients_waiting() {
    let authority = Authority::generate();
    authority.sign("server");
    let mut servers = common::prepare_cluster_in(&std::env::temp_dir(), common::actd(), 2);
    servers.iter_mut().for_each(|server| server.add_flags(&["--initial-cluster-state=auto"]));
    servers[0].accept_tls(&authority.server_flags("server"));
    let [metrics_port] = common::free_ports();
    servers[0].add_flags(&[format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}")]);
    servers[0].spawn();
    for port in [servers[0].client_port, metrics_port] {
        for path in ["/readyz", "/health?serializable=true"] {
            eventually(path, || {
                http_response(port, path).is_some_and(|(status, body)| status == 503 && body.contains(REASON))
            });
        }
        assert_eq!(http_get(port, "/livez").as_deref(), Some("ok\n"));
    }
    let plain = [format!("--endpoints={}", servers[0].endpoint())].to_vec();
    let tls = [
        format!("--endpoints={}", servers[0].tls_endpoint()),
        format!("--cacert={}", authority.file("ca", "crt").display()),
    ];
    let tool = |flags: &[String], args: &str| {
        let mut tool = Command::new(common::actdctl());
        tool.args(flags).args(args.split(' ')).stdout(Stdio::piped()).spawn().expect("the tool starts")
    };
    let writes = [&plain[..], &tls].map(|flags| tool(flags, "--command-timeout=60s --dial-timeout=60s put key value"));
    for flags in [&plain[..], &tls] {
        let output = tool(flags, "doctor").wait_with_output().expect("the tool ends");
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.starts_with("critical: A member runs, but waits") && text.contains(REASON), "{text}");
        assert!(!text.contains("network"), "{text}");
    }
    servers[1].restart();
    for write in writes {
        assert_eq!(write.wait_with_output().expect("the tool ends").stdout, b"OK\n");
    }
}

#[test]
#[ignore = "needs strace"]
fn a_member_answers_during_a_long_import() {
    let (old, mut server) =
        (Server::start(common::actd(), &[]), Server::prepare_in(&std::env::temp_dir(), common::actd(), &[]));
    let (file, data_dir) = (old.dir().join("snapshot.db"), server.data_dir());
    assert!(run(&old, &format!("snapshot save {}", file.display())).status.success());
    assert!(
        run(&old, &format!("snapshot restore {} --data-dir={}", file.display(), data_dir.display())).status.success()
    );
    server.delay_calls(
        &common::tool("strace"),
        "pread64",
        &data_dir.join("member/snap/db"),
        std::time::Duration::from_secs(2),
    );
    server.spawn();
    let says = |(status, body): (u16, String)| status == 503 && body.contains("it imports the data of etcd");
    eventually("the reason", || http_response(server.client_port, "/readyz").is_some_and(says));
    assert_eq!(http_get(server.client_port, "/livez").as_deref(), Some("ok\n"));
}

#[test]
fn the_doctor_notices_endpoints_of_different_clusters() {
    let [a, b] = [(); 2].map(|()| Server::start(common::actd(), &[]));
    let text = doctor(&a, &format!("--endpoints={} ", b.endpoint()));
    let expected =
        format!("critical: The endpoints belong to different clusters: another one answers at {}", b.endpoint());
    assert!(text.starts_with(&expected), "{text}");
    assert!(doctor(&a, &format!("--endpoints=localhost:{} ", a.client_port)).contains("No problems"));
}
