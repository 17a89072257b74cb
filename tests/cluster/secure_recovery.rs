//! `actdctl recover` in a cluster with certificates for clients and peers, and with logins. The survivor has applied
//! entries that its own disk has not synced.

use std::process::Command;

use common::{Server, eventually, tls::Authority};

/// The certificate of the tool belongs to no user, so each command that needs a permission must log in.
const ROOT: &str = "--user=root:pw";

struct SecureCluster {
    authority: Authority,
    members: Vec<Server>,
}

impl SecureCluster {
    fn start() -> Self {
        let authority = Authority::generate();
        ["member", "operator"].into_iter().for_each(|name| authority.sign(name));
        let mut members = common::prepare_cluster_in(&std::env::temp_dir(), common::actd(), 3);
        let peer_url = |member: &Server| format!("https://127.0.0.1:{}", member.peer_port);
        let cluster =
            Vec::from_iter(members.iter().enumerate().map(|(i, member)| format!("n{i}={}", peer_url(member))));
        let path = |name, extension| authority.file(name, extension).display().to_string();
        for member in &mut members {
            member.add_flags(&authority.server_flags("member"));
            member.add_flags(&[
                authority.trust_flag(),
                "--client-cert-auth".to_owned(),
                format!("--listen-client-urls={}", member.tls_endpoint()),
                format!("--advertise-client-urls={}", member.tls_endpoint()),
                format!("--peer-cert-file={}", path("member", "crt")),
                format!("--peer-key-file={}", path("member", "key")),
                format!("--peer-trusted-ca-file={}", path("ca", "crt")),
                "--peer-client-cert-auth".to_owned(),
                format!("--listen-peer-urls={}", peer_url(member)),
                format!("--initial-advertise-peer-urls={}", peer_url(member)),
                format!("--initial-cluster={}", cluster.join(",")),
            ]);
            member.spawn();
        }
        let cluster = Self { authority, members };
        (0..3).for_each(|i| _ = eventually("the member serves", || cluster.actdctl(i, "get key", "")));
        for command in ["user add root:pw", "user grant-role root root", "auth enable"] {
            cluster.actdctl(0, command, "").expect(command);
        }
        cluster
    }

    /// Runs the tool against the member `i` with this input. Returns all that it has printed.
    fn actdctl(&self, i: usize, args: &str, input: &str) -> Result<String, String> {
        let mut command = Command::new(common::actdctl());
        command.args(["--endpoints", &self.members[i].tls_endpoint()]).args(args.split(' '));
        command.arg("--cacert").arg(self.authority.file("ca", "crt"));
        command.arg("--cert").arg(self.authority.file("operator", "crt"));
        command.arg("--key").arg(self.authority.file("operator", "key"));
        common::run_with_input(&mut command, input)
    }

    fn run_as_root(&self, i: usize, args: &str) -> String {
        self.actdctl(i, &format!("{args} {ROOT}"), "").expect(args)
    }

    /// Writes the key `synced`, stalls the log of n0, and writes the key `unsynced` through n0. Then kills n1 and n2.
    fn lose_quorum_while_the_survivor_is_ahead_of_its_log(&mut self) {
        self.run_as_root(0, "put synced 1");
        // A normal stop syncs the log.
        self.members[0].terminate();
        self.members[0].spawn();
        eventually("n0 serves again", || self.actdctl(0, &format!("get synced {ROOT}"), ""));
        self.run_as_root(0, "limit actor wal state=paused --member=n0");
        self.run_as_root(0, "put unsynced 2");
        self.members[1..].iter_mut().for_each(Server::kill);
    }

    fn recover(&self) -> String {
        let args = format!("recover --data-dir={}", self.members[0].data_dir().display());
        self.actdctl(0, &args, "n1 n2\n").expect("the cluster is recovered")
    }

    fn check_that_a_login_is_needed(&self) {
        let refusal = self.actdctl(0, "get synced", "").expect_err("the certificate belongs to no user");
        assert!(refusal.contains("permission denied"), "{refusal}");
    }
}

#[test]
#[ignore = "slow"]
fn a_survivor_whose_disk_works_again_keeps_all_writes_and_logins() {
    let mut cluster = SecureCluster::start();
    cluster.lose_quorum_while_the_survivor_is_ahead_of_its_log();
    // A normal stop resumes the log.
    cluster.members[0].terminate();
    cluster.members[0].spawn();
    eventually("n0 answers", || cluster.actdctl(0, "recover", ""));

    assert!(cluster.recover().contains("n0 is now the only voter"));
    cluster.check_that_a_login_is_needed();
    cluster.members[1..].iter_mut().for_each(Server::spawn);
    eventually("three voters", || cluster.run_as_root(0, "member list").matches(", false").count() == 3);
    for i in 0..3 {
        let keys = eventually("the member serves", || cluster.actdctl(i, &format!("get a z {ROOT}"), ""));
        assert_eq!(keys, "synced\n1\nunsynced\n2\n");
    }
}

#[test]
fn a_survivor_that_has_crashed_keeps_what_it_has_synced_and_warns_of_the_loss() {
    let mut cluster = SecureCluster::start();
    cluster.lose_quorum_while_the_survivor_is_ahead_of_its_log();
    cluster.members[0].kill();
    cluster.members[0].spawn();
    eventually("n0 answers", || cluster.actdctl(0, "recover", ""));

    let printed = cluster.recover();
    assert!(printed.contains("Writes that have reached only n1 and n2 would be lost"), "{printed}");
    cluster.check_that_a_login_is_needed();
    assert_eq!(cluster.run_as_root(0, "get a z"), "synced\n1\n");
    cluster.run_as_root(0, "put new 3");
}

#[test]
fn the_owner_of_the_data_directory_cannot_make_the_tool_overwrite_another_file() {
    let mut cluster = SecureCluster::start();
    cluster.members[1..].iter_mut().for_each(Server::kill);
    let victim = cluster.members[0].dir().join("victim");
    std::fs::write(&victim, "secret").expect("write a file");
    std::os::unix::fs::symlink(&victim, cluster.members[0].data_dir().join("member/recover.json")).expect("a link");
    cluster.recover();
    assert_eq!(std::fs::read_to_string(victim).expect("read the file"), "secret");
}
