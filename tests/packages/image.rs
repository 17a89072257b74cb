//! The container images, started as installations start etcd's image.
//! `tests/nodes` runs them under real kubelets.

use std::thread;

use common::eventually;
use rustix::process::Signal;

use crate::packages::container::{Container, IMAGES, Images, Installation, Network};

fn installations() -> Vec<Installation> {
    vec![
        Installation {
            name: "etcd's own image without arguments",
            volumes: &["/var/lib/etcd"],
            probes: &["http://127.0.0.1:2379/health"],
            client: "etcdctl",
            ..Default::default()
        },
        // As kubeadm 1.34 writes it.
        Installation {
            name: "kubeadm",
            command: "etcd --advertise-client-urls=https://10.0.0.1:2379 --cert-file=/etc/kubernetes/pki/etcd/server.crt
                --client-cert-auth=true --data-dir=/var/lib/etcd --feature-gates=InitialCorruptCheck=true
                --initial-advertise-peer-urls=https://10.0.0.1:2380 --initial-cluster=node=https://10.0.0.1:2380
                --key-file=/etc/kubernetes/pki/etcd/server.key
                --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379
                --listen-metrics-urls=http://127.0.0.1:2381 --listen-peer-urls=https://10.0.0.1:2380 --name=node
                --peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt --peer-client-cert-auth=true
                --peer-key-file=/etc/kubernetes/pki/etcd/peer.key
                --peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt --snapshot-count=10000
                --trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt --watch-progress-notify-interval=5s",
            volumes: &["/var/lib/etcd"],
            pki: "/etc/kubernetes/pki/etcd",
            probes: &["http://127.0.0.1:2381/livez", "http://127.0.0.1:2381/readyz"],
            client: "etcdctl --cacert=/etc/kubernetes/pki/etcd/ca.crt --cert=/etc/kubernetes/pki/etcd/server.crt
                --key=/etc/kubernetes/pki/etcd/server.key --endpoints=https://127.0.0.1:2379",
            ..Default::default()
        },
        Installation {
            name: "Talos",
            user: 60,
            env: "ETCD_CIPHER_SUITES=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
            command: "/usr/local/bin/etcd --name=node --data-dir=/var/lib/etcd --listen-peer-urls=https://0.0.0.0:2380
                --listen-client-urls=https://0.0.0.0:2379 --client-cert-auth=true
                --cert-file=/system/secrets/etcd/server.crt --key-file=/system/secrets/etcd/server.key
                --trusted-ca-file=/system/secrets/etcd/ca.crt --peer-client-cert-auth=true
                --peer-cert-file=/system/secrets/etcd/peer.crt --peer-key-file=/system/secrets/etcd/peer.key
                --peer-trusted-ca-file=/system/secrets/etcd/ca.crt --initial-cluster-state=new
                --initial-cluster=node=https://10.0.0.1:2380 --initial-advertise-peer-urls=https://10.0.0.1:2380
                --advertise-client-urls=https://10.0.0.1:2379 --listen-client-http-urls=https://127.0.0.1:2383",
            volumes: &["/var/lib/etcd"],
            pki: "/system/secrets/etcd",
            client: "etcdctl --cacert=/system/secrets/etcd/ca.crt --cert=/system/secrets/etcd/server.crt
                --key=/system/secrets/etcd/server.key --endpoints=https://127.0.0.1:2379",
            ..Default::default()
        },
        Installation {
            name: "RKE2",
            command: "etcd --config-file=/var/lib/rancher/rke2/server/db/etcd/config",
            volumes: &["/var/lib/rancher/rke2/server/db/etcd"],
            pki: "/var/lib/rancher/rke2/server/tls/etcd",
            file: (
                "/var/lib/rancher/rke2/server/db/etcd/config",
                "advertise-client-urls: https://10.0.0.1:2379
client-transport-security:
  cert-file: /var/lib/rancher/rke2/server/tls/etcd/server.crt
  client-cert-auth: true
  key-file: /var/lib/rancher/rke2/server/tls/etcd/server.key
  trusted-ca-file: /var/lib/rancher/rke2/server/tls/etcd/ca.crt
data-dir: /var/lib/rancher/rke2/server/db/etcd
election-timeout: 5000
experimental-initial-corrupt-check: true
experimental-watch-progress-notify-interval: 5000000000
heartbeat-interval: 500
initial-advertise-peer-urls: https://10.0.0.1:2380
initial-cluster: node-1234=https://10.0.0.1:2380
initial-cluster-state: new
listen-client-http-urls: https://127.0.0.1:2382
listen-client-urls: https://127.0.0.1:2379,https://10.0.0.1:2379
listen-metrics-urls: http://127.0.0.1:2381
listen-peer-urls: https://127.0.0.1:2380,https://10.0.0.1:2380
log-outputs:
- stderr
logger: zap
name: node-1234
peer-transport-security:
  cert-file: /var/lib/rancher/rke2/server/tls/etcd/peer.crt
  client-cert-auth: true
  key-file: /var/lib/rancher/rke2/server/tls/etcd/peer.key
  trusted-ca-file: /var/lib/rancher/rke2/server/tls/etcd/ca.crt
snapshot-count: 10000
socket-options: {}
",
            ),
            probes: &["http://127.0.0.1:2381/health?serializable=true"],
            client: "etcdctl --cacert=/var/lib/rancher/rke2/server/tls/etcd/ca.crt
                --cert=/var/lib/rancher/rke2/server/tls/etcd/server.crt
                --key=/var/lib/rancher/rke2/server/tls/etcd/server.key",
            ..Default::default()
        },
        // Its manager copies the program into a directory for each version.
        Installation {
            name: "kOps",
            env: "ETCD_DATA_DIR=/rootfs/mnt/master-vol-1/data/token ETCD_LOGGER=zap ETCD_LOG_OUTPUTS=stdout
                ETCD_NAME=etcd-a ETCD_LISTEN_PEER_URLS=https://0.0.0.0:2380 ETCD_LISTEN_CLIENT_URLS=https://0.0.0.0:4001
                ETCD_ADVERTISE_CLIENT_URLS=https://10.0.0.1:4001 ETCD_INITIAL_ADVERTISE_PEER_URLS=https://10.0.0.1:2380
                ETCD_INITIAL_CLUSTER_STATE=new ETCD_ENABLE_V2=false ETCD_INITIAL_CLUSTER_TOKEN=token
                ETCD_INITIAL_CLUSTER=etcd-a=https://10.0.0.1:2380 ETCD_STRICT_RECONFIG_CHECK=true
                ETCD_PEER_CLIENT_CERT_AUTH=true ETCD_PEER_TRUSTED_CA_FILE=/rootfs/pki/ca.crt
                ETCD_PEER_CERT_FILE=/rootfs/pki/peer.crt ETCD_PEER_KEY_FILE=/rootfs/pki/peer.key
                ETCD_CLIENT_CERT_AUTH=true ETCD_TRUSTED_CA_FILE=/rootfs/pki/ca.crt ETCD_CERT_FILE=/rootfs/pki/server.crt
                ETCD_KEY_FILE=/rootfs/pki/server.key",
            command: "/opt/etcd-v3.7.5/etcd",
            volumes: &["/rootfs/mnt/master-vol-1"],
            programs: "/opt/etcd-v3.7.5",
            pki: "/rootfs/pki",
            client: "/opt/etcd-v3.7.5/etcdctl --endpoints=https://127.0.0.1:4001 --cacert=/rootfs/pki/ca.crt
                --cert=/rootfs/pki/server.crt --key=/rootfs/pki/server.key",
            ..Default::default()
        },
        Installation {
            name: "etcd-operator",
            env: "POD_NAME=db-0 POD_NAMESPACE=default ETCD_INITIAL_CLUSTER_STATE=new ETCD_DATA_DIR=/var/lib/etcd
                ETCD_INITIAL_CLUSTER=db-0=http://db-0.db.default.svc.cluster.local:2380",
            command: "/usr/local/bin/etcd --name=db-0 --listen-peer-urls=http://0.0.0.0:2380
                --listen-client-urls=http://0.0.0.0:2379
                --initial-advertise-peer-urls=http://db-0.db.default.svc.cluster.local:2380
                --advertise-client-urls=http://db-0.db.default.svc.cluster.local:2379",
            volumes: &["/var/lib/etcd"],
            client: "etcdctl",
            ..Default::default()
        },
        Installation {
            name: "OpenShift",
            shell: true,
            env: "ETCD_NAME=master-0 ETCD_INITIAL_CLUSTER=master-0=https://10.0.0.1:2380",
            command: "etcd --logger=zap --log-level=info --feature-gates=InitialCorruptCheck=true --snapshot-count=10000
                --initial-advertise-peer-urls=https://10.0.0.1:2380 --cert-file=/certs/server.crt
                --key-file=/certs/server.key --trusted-ca-file=/certs/ca.crt --client-cert-auth=true
                --peer-cert-file=/certs/peer.crt --peer-key-file=/certs/peer.key --peer-trusted-ca-file=/certs/ca.crt
                --peer-client-cert-auth=true --advertise-client-urls=https://10.0.0.1:2379
                --listen-client-urls=https://0.0.0.0:2379,unixs://10.0.0.1:0 --listen-peer-urls=https://0.0.0.0:2380
                --metrics=extensive --listen-metrics-urls=https://0.0.0.0:9978 --data-dir=/var/lib/etcd",
            volumes: &["/var/lib/etcd"],
            pki: "/certs",
            client: "etcdctl --cacert=/certs/ca.crt --cert=/certs/server.crt --key=/certs/server.key",
            ..Default::default()
        },
        Installation {
            name: "Milvus with Compose",
            env: "ETCD_AUTO_COMPACTION_MODE=revision ETCD_AUTO_COMPACTION_RETENTION=1000
                ETCD_QUOTA_BACKEND_BYTES=4294967296 ETCD_SNAPSHOT_COUNT=50000",
            command: "etcd -advertise-client-urls=http://etcd:2379 -listen-client-urls http://0.0.0.0:2379 --data-dir
                /etcd",
            volumes: &["/etcd"],
            probes: &["etcdctl endpoint health"],
            client: "etcdctl",
            ..Default::default()
        },
        Installation {
            name: "an unknown user, and a health check with a shell",
            shell: true,
            user: 54321,
            env: "ETCDCTL_API=3",
            command: "etcd --data-dir=/data",
            volumes: &["/data"],
            probes: &["etcdctl endpoint health || exit 1", "wget --spider -q http://localhost:2379/health"],
            client: "etcdctl",
            ..Default::default()
        },
        Installation {
            name: "APISIX with Compose and bitnami/etcd",
            shell: true,
            env: "ETCD_ENABLE_V2=true ALLOW_NONE_AUTHENTICATION=yes ETCD_ADVERTISE_CLIENT_URLS=http://etcd:2379
                ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379",
            volumes: &["/bitnami/etcd"],
            probes: &["/opt/bitnami/scripts/etcd/healthcheck.sh"],
            client: "/opt/bitnami/etcd/bin/etcdctl",
            ..Default::default()
        },
        // What version 12 sets for one replica, and a password that is checked quickly on busy machines.
        Installation {
            name: "the chart bitnami/etcd",
            shell: true,
            user: 1001,
            env: "BITNAMI_DEBUG=false MY_POD_IP=10.0.0.1 MY_POD_NAME=$(MY_POD_NAME) MY_STS_NAME=etcd ETCD_ON_K8S=yes
                ETCD_START_FROM_SNAPSHOT=no ETCD_DISASTER_RECOVERY=no ETCD_NAME=$(MY_POD_NAME)
                ETCD_DATA_DIR=/bitnami/etcd/data ETCD_LOG_LEVEL=info ALLOW_NONE_AUTHENTICATION=no
                ETCD_ROOT_PASSWORD_FILE=/opt/bitnami/etcd/secrets/password ETCD_AUTH_TOKEN=simple ETCD_BCRYPT_COST=4
                ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 ETCD_LISTEN_PEER_URLS=http://0.0.0.0:2380
                ETCD_ADVERTISE_CLIENT_URLS=http://$(MY_POD_NAME).etcd-headless.default.svc.cluster.local:2379,http://etcd:2379
                ETCD_INITIAL_ADVERTISE_PEER_URLS=http://$(MY_POD_NAME).etcd-headless.default.svc.cluster.local:2380
                ETCD_INITIAL_CLUSTER_TOKEN=etcd-cluster-k8s
                ETCD_INITIAL_CLUSTER=etcd-0=http://etcd-0.etcd-headless.default.svc.cluster.local:2380
                ETCD_CLUSTER_DOMAIN=etcd-headless.default.svc.cluster.local",
            volumes: &["/opt/bitnami/etcd/conf", "/tmp", "/bitnami/etcd", "/opt/bitnami/etcd/secrets"],
            file: ("/opt/bitnami/etcd/secrets/password", "secret"),
            probes: &["/opt/bitnami/scripts/etcd/healthcheck.sh", "http://127.0.0.1:2379/livez"],
            client: "etcdctl --user=root:secret",
            ..Default::default()
        },
    ]
}

#[test]
#[ignore = "too long for each change"]
fn installations_work_with_our_image() {
    let images = &*IMAGES;
    let mut first_half = installations();
    let second_half = first_half.split_off(first_half.len() / 2);
    thread::scope(|scope| {
        for half in [first_half, second_half] {
            scope.spawn(|| half.into_iter().for_each(|installation| check_installation(images, installation)));
        }
    });
}

/// The server starts, keeps its data when it is killed, and stops when it is asked to.
fn check_installation(images: &Images, installation: Installation) {
    let name = installation.name;
    let mut container = Container::new(images, installation, Network::isolated());
    container.start();
    container.wait_until_ready();
    container.etcdctl("put key value");
    container.stop(Signal::KILL);
    container.start();
    container.wait_until_ready();
    assert_eq!(container.etcdctl("get key --print-value-only"), "value", "{name}");
    let status = container.stop(Signal::TERM);
    assert!(status.success(), "{name}: {status}\n{}", container.log());
}

/// Pods of the chart bitnami/etcd form a cluster, and join it again after they were removed.
#[test]
#[ignore = "too long for each change"]
fn pods_of_the_bitnami_chart_join_and_leave() {
    let images = &*IMAGES;
    let chart = installations().pop().expect("the last installation is the chart");
    let members = |count: usize| {
        let member = |n| format!("etcd-{n}=http://etcd-{n}.etcd-headless.default.svc.cluster.local:2380");
        format!("ETCD_INITIAL_CLUSTER={}", (0..count).map(member).collect::<Vec<_>>().join(","))
    };
    let mut networks = Network::connected(3);
    let _router = networks.pop();
    let env: &str = format!("{} {}", chart.env, members(3)).leak();
    let pod = |network| Container::new(images, Installation { env, ..chart.clone() }, network);
    let mut pods: Vec<Container> = networks.into_iter().map(pod).collect();
    pods.iter_mut().for_each(Container::start);
    pods.iter_mut().for_each(Container::wait_until_ready);
    pods[0].etcdctl("put key value");

    // An upgrade to two replicas removes the last pod. Another one brings it back, with its old volume. Kubernetes
    // repeats the script until it succeeds: the members must have been connected for five seconds.
    pods[2].stop(Signal::KILL);
    let upgrade = format!("{} /opt/bitnami/scripts/etcd/preupgrade.sh", members(2));
    eventually("the script succeeds", || pods[0].run(&upgrade).status.success());
    assert_eq!(pods[0].etcdctl("member list").lines().count(), 2);
    pods[2].set_variable("ETCD_POD_UID", "second");
    pods[2].start();
    pods[2].wait_until_ready();

    // Older charts remove each pod that stops. Again, the members must have been connected for five seconds.
    eventually("the pod is removed", || {
        pods[1].run("/opt/bitnami/scripts/etcd/prestop.sh");
        pods[0].etcdctl("member list").lines().count() == 2
    });
    pods[1].stop(Signal::TERM);
    pods[1].set_variable("ETCD_POD_UID", "second");
    pods[1].start();
    pods[1].wait_until_ready();

    assert_eq!(pods[0].etcdctl("member list").lines().count(), 3);
    for pod in &pods {
        assert_eq!(pod.etcdctl("get key --print-value-only"), "value");
    }
}
