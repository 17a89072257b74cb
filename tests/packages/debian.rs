//! The Debian package. In `.ci/check-release`, it is also installed in new Debian systems. This needs root, debootstrap
//! and lintian, and takes three to ten minutes.

use std::{
    fs::{self, File},
    io::Read,
    os::unix::{fs::PermissionsExt, net::UnixDatagram},
    path::{Path, PathBuf},
    process::{Child, Command},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    thread,
    time::Duration,
};

use actd_client::{Client, pb::etcdserverpb::RangeRequest};
use common::{calls::block_on, eventually, free_ports};
use rustix::process::{Pid, Signal, kill_process};

use crate::packages::release::{self, ARCH, VERSION};

const UNIT: &str = "usr/lib/systemd/system/etcd.service";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a command, and returns its output.
fn run(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?} does not start: {error}"));
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{command:?}\n{}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

/// Makes a package of the program in `binaries`, without compression.
fn build(binaries: &Path, version: &str, out: &Path) -> PathBuf {
    fs::create_dir_all(out).expect("create a directory");
    let script = common::repository().join(".ci/packages/debian");
    run(Command::new(script)
        .args([binaries, Path::new(ARCH), out])
        .env("HOST_BINARIES", built())
        .env("DPKG_DEB_COMPRESSOR_TYPE", "none")
        .env("SOURCE_DATE_EPOCH", "1767225600")
        .env("ACTD_VERSION", version)
        .env("ETCD_VERSION", "3.7.5"));
    out.join(format!("actd_{version}-1_{ARCH}.deb"))
}

/// Returns the directory with the programs that cargo has built.
fn built() -> &'static Path {
    common::actd().parent().expect("the program is in a directory")
}

fn unpack(package: &Path, root: &Path) {
    run(Command::new("dpkg-deb").arg("--extract").args([package, root]));
}

/// A server that runs as its unit says.
struct Service {
    process: Child,
    endpoint: String,
}

impl Service {
    /// Starts the service of the system in `root` and waits until it is ready. `enter` is the command that runs a shell
    /// script in this system, and `prefix` the path of the system for this script.
    fn start(root: &Path, mut enter: Command, prefix: &str) -> Self {
        let unit = fs::read_to_string(root.join(UNIT)).expect("read the unit");
        let socket = root.join("notify");
        let _ = fs::remove_file(&socket);
        let ready = UnixDatagram::bind(&socket).expect("bind a socket");
        ready.set_read_timeout(Some(TIMEOUT)).expect("a timeout can be set");
        fs::set_permissions(&socket, fs::Permissions::from_mode(0o777)).expect("the mode can be set");

        let mut script = format!("set -a\nNOTIFY_SOCKET={prefix}/notify\n");
        for line in unit.lines() {
            let line = line.replace("%H", "host").replace("%p", "etcd");
            match line.split_once('=') {
                Some(("Environment", setting)) => script += &format!("{setting}\n"),
                Some(("EnvironmentFile", file)) => script += &format!(". {prefix}{}\n", file.trim_start_matches('-')),
                Some(("ExecStart", command)) => script += &format!("exec {prefix}{command}\n"),
                _ => {}
            }
        }
        let log = File::create(root.join("log")).expect("create the log");
        let process = enter.arg(&script).stderr(log).spawn().expect("the shell starts");
        let settings = fs::read_to_string(root.join("etc/default/etcd")).expect("read the settings");
        let endpoint = settings.lines().find_map(|line| line.strip_prefix("ETCD_LISTEN_CLIENT_URLS="));
        let service = Self { process, endpoint: endpoint.expect("an endpoint is set").to_owned() };

        let mut message = [0; 64];
        let length = ready.recv(&mut message).unwrap_or_else(|error| {
            panic!("no message: {error}\n{}", fs::read_to_string(root.join("log")).unwrap_or_default())
        });
        assert_eq!(&message[..length], b"READY=1");
        service
    }

    /// Starts the service in the system `root`, as the user of the unit.
    fn start_in(root: &Path) -> Self {
        let mut enter = Command::new("chroot");
        enter.arg("--userspec=etcd:etcd").arg(root).args(["sh", "-c"]);
        Self::start(root, enter, "")
    }

    fn ctl(&self, args: &[&str]) -> String {
        run(Command::new(common::actdctl()).arg("--endpoints").arg(&self.endpoint).args(args))
    }

    fn stop(&mut self) {
        kill_process(Pid::from_child(&self.process), Signal::TERM).expect("signal the server");
        eventually("the server does not stop", || self.process.try_wait().expect("wait for the server").is_some());
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Adds settings to the file of a system, so that its server uses free ports. Returns its peer URL.
fn set_ports(root: &Path) -> String {
    let [client, peer] = free_ports();
    let (client, peer) = (format!("http://127.0.0.1:{client}"), format!("http://127.0.0.1:{peer}"));
    add_settings(root, &format!("ETCD_LISTEN_CLIENT_URLS={client}\nETCD_ADVERTISE_CLIENT_URLS={client}\n"));
    add_settings(root, &format!("ETCD_LISTEN_PEER_URLS={peer}\nETCD_INITIAL_ADVERTISE_PEER_URLS={peer}\n"));
    peer
}

fn add_settings(root: &Path, lines: &str) {
    let file = root.join("etc/default/etcd");
    let settings = fs::read_to_string(&file).expect("read the settings");
    fs::write(file, settings + lines).expect("write the settings");
}

#[test]
#[ignore = "too long for each change"]
fn package_is_reproducible_and_complete() {
    let dir = tempfile::tempdir().expect("create a directory");
    let package = build(built(), "0.1.0", &dir.path().join("first"));
    let again = build(built(), "0.1.0", &dir.path().join("second"));
    assert!(fs::read(&package).expect("a package") == fs::read(again).expect("a package"), "the packages differ");

    let control = run(Command::new("dpkg-deb").arg("--field").arg(&package));
    assert!(control.contains("\nProvides: etcd-server (= 3.7.5), etcd-client (= 3.7.5)\n"), "{control}");
    // `.ci/check-release` runs this test with the static program of a release.
    let needs_glibc = run(Command::new("readelf").arg("--dynamic").arg(built().join("actd"))).contains("libc.so.6");
    let depends = if needs_glibc { "\nDepends: adduser, libc6 (>= 2." } else { "\nDepends: adduser\n" };
    assert!(control.contains(depends), "{control}");

    let root = dir.path().join("root");
    unpack(&package, &root);
    let share = root.join("usr/share");
    for file in [
        "../bin/etcd",
        "../bin/etcdctl",
        "../bin/etcdutl",
        "../lib/systemd/system/actd.service",
        "doc/actd/changelog.gz",
        "doc/actd/manual/README.md",
        "zsh/vendor-completions/_etcdctl",
        "fish/vendor_completions.d/etcdctl.fish",
    ] {
        assert!(share.join(file).exists(), "{file} is missing");
    }
    run(Command::new("bash")
        .arg("-c")
        .arg(". \"$0\" && complete -p etcdctl")
        .arg(share.join("bash-completion/completions/etcdctl")));

    let groff = common::tool("groff");
    for (page, text) in [
        ("actd", "--listen-client-urls="),
        ("etcd", "--listen-client-urls="),
        ("actdctl", "member add <memberName>"),
        ("etcdctl", "snapshot save <filename>"),
        ("etcdutl", "snapshot restore <filename>"),
    ] {
        let mut source = String::new();
        let file = File::open(share.join(format!("man/man1/{page}.1.gz"))).expect("the page exists");
        flate2::read::GzDecoder::new(file).read_to_string(&mut source).expect("the page is text");
        let file = dir.path().join(page);
        fs::write(&file, source).expect("write the page");
        let output = Command::new(&groff).args(["-man", "-ww", "-Tascii", "-P-cbou"]).arg(file).output();
        let output = output.expect("groff starts");
        assert_eq!(String::from_utf8_lossy(&output.stderr), "", "{page}");
        assert!(String::from_utf8_lossy(&output.stdout).contains(text), "{page}");
    }
}

#[test]
#[ignore = "too long for each change"]
fn package_of_a_static_program_needs_no_library() {
    let dir = tempfile::tempdir().expect("create a directory");
    let source = dir.path().join("main.c");
    fs::write(&source, "int main(void) { return 0; }").expect("write the source");
    run(Command::new("cc").arg("-static").arg(&source).arg("-o").arg(dir.path().join("actd")));
    let package = build(dir.path(), "0.1.0", dir.path());
    assert_eq!(run(Command::new("dpkg-deb").arg("--field").arg(&package).arg("Depends")), "adduser\n");
}

#[test]
#[ignore = "too long for each change"]
fn service_starts_as_its_unit_says() {
    let systemd = common::tool("systemd-analyze");
    let dir = tempfile::tempdir().expect("create a directory");
    let root = dir.path().join("root");
    unpack(&build(built(), "0.1.0", dir.path()), &root);
    let unit = root.join(UNIT);
    // Look for the server in the package, not on this machine.
    let text = fs::read_to_string(&unit).expect("read the unit");
    let check = dir.path().join("etcd.service");
    fs::write(&check, text.replace("/usr/bin", &format!("{}/usr/bin", root.display()))).expect("write the unit");
    run(Command::new(&systemd).args(["verify", "--man=no"]).arg(check));
    run(Command::new(&systemd).args(["security", "--offline=true", "--threshold=20"]).arg(unit));

    set_ports(&root);
    add_settings(&root, &format!("ETCD_DATA_DIR={}/data\n", root.display()));
    add_settings(&root, "DAEMON_ARGS='--log-level=warn --max-wals=3'\n");
    let mut enter = Command::new("sh");
    enter.arg("-c");
    let mut service = Service::start(&root, enter, root.to_str().expect("UTF-8"));
    service.ctl(&["put", "greeting", "hello"]);
    assert!(service.ctl(&["member", "list"]).contains(", host, "), "the member has the name of the host");
    service.stop();
}

/// Runs a shell script in the system `root`.
fn run_in(root: &Path, script: &str) -> String {
    run(Command::new("chroot").arg(root).args(["sh", "-ec", script]).env("DEBIAN_FRONTEND", "noninteractive"))
}

fn install(root: &Path, package: &Path) {
    fs::copy(package, root.join("actd.deb")).expect("copy the package");
    run_in(root, "dpkg --install actd.deb </dev/null");
}

#[test]
#[ignore = "only for a release"]
fn for_releases_package_works_in_new_debian_systems() {
    let dir = tempfile::tempdir().expect("create a directory");
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).expect("the mode can be set");
    let released = release::dir().map(|released| released.join(format!("actd_{VERSION}-1_{ARCH}.deb")));
    let package = released.unwrap_or_else(|| build(built(), VERSION, dir.path()));
    // `build` does not compress the package.
    let not_compressed = "uses-no-compression-for-control-tarball,uses-no-compression-for-data-tarball";
    run(Command::new("lintian")
        .args(["--allow-root", "--fail-on=error,warning", "--suppress-tags", not_compressed])
        .arg(&package));

    let (clean, replaced) = (dir.path().join("clean"), dir.path().join("replaced"));
    run(Command::new("debootstrap").args(["--variant=minbase", "bookworm"]).arg(&clean));
    run(Command::new("cp").arg("-a").args([&clean, &replaced]));
    installs_upgrades_and_purges(&clean, &package, &build(common::programs(), &format!("{VERSION}.1"), dir.path()));
    replaces_etcd(&replaced, &package);
}

fn installs_upgrades_and_purges(root: &Path, package: &Path, newer: &Path) {
    run_in(root, "apt-get install -qq adduser");
    // Records what the package wants from systemd.
    run_in(
        root,
        "mkdir -p /run/systemd/system
        printf '#!/bin/sh\necho $* >>/calls\n[ \"$2\" != is-enabled ] || echo enabled\n' >/bin/systemctl
        chmod +x /bin/systemctl",
    );
    let calls = |action: &str| {
        let calls = fs::read_to_string(root.join("calls")).unwrap_or_default();
        let _ = fs::remove_file(root.join("calls"));
        calls.lines().filter(|line| line.ends_with(&format!("{action} etcd.service"))).count()
    };
    install(root, package);
    assert_eq!(calls("restart"), 1);
    set_ports(root);
    let mut service = Service::start_in(root);
    service.ctl(&["put", "greeting", "hello"]);
    service.stop();

    install(root, newer);
    assert_eq!(calls("restart"), 1);
    run_in(root, "dpkg --remove actd; test ! -e /usr/bin/etcd");
    assert_eq!(calls("stop"), 1);
    install(root, package);
    let mut service = Service::start_in(root);
    assert_eq!(service.ctl(&["get", "greeting"]), "greeting\nhello\n");
    service.stop();

    run_in(root, "dpkg --purge actd");
    let left = "find /etc /usr /var -name '*etcd*' -o -name '*actd*'; grep etcd /etc/passwd || :";
    assert_eq!(run_in(root, left), "");
}

fn replaces_etcd(root: &Path, package: &Path) {
    // As in images of containers: no systemd, and no service may start.
    run_in(root, "printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d");
    run_in(root, "apt-get install -qq etcd-server etcd-client");
    set_ports(root);
    let settings = fs::read(root.join("etc/default/etcd")).expect("read the settings");
    let mut service = Service::start_in(root);
    service.ctl(&["put", "greeting", "hello"]);
    service.stop();

    install(root, package);
    // This package depends on etcd.
    run_in(
        root,
        "mkdir -p /user/DEBIAN
        printf '%s\n' 'Package: user' 'Version: 1' 'Architecture: all' 'Maintainer: a <a@b.c>' 'Description: a test' \
            'Depends: etcd-server (>= 3.4), etcd-client (>= 3.4)' >/user/DEBIAN/control
        dpkg-deb --build /user
        dpkg --install /user.deb",
    );
    // The package of etcd would now delete the data.
    run_in(root, "dpkg --purge etcd-server");
    assert!(fs::read(root.join("etc/default/etcd")).expect("read the settings") == settings, "other settings");
    let mut service = Service::start_in(root);
    assert_eq!(service.ctl(&["get", "greeting"]), "greeting\nhello\n");
    assert!(service.ctl(&["version"]).contains("actdctl"));
    service.stop();
}

/// `OLDER_DIST` names the directory with the files of the older release, and `OLDER_VERSION` its version.
#[test]
#[ignore = "only for a release"]
fn older_release_is_upgraded_and_rolled_back_under_load() {
    let older_version = std::env::var("OLDER_VERSION").expect("OLDER_VERSION is set");
    let older_dir = PathBuf::from(std::env::var_os("OLDER_DIST").expect("OLDER_DIST is set"));
    let older = older_dir.join(format!("actd_{older_version}-1_{ARCH}.deb"));
    let newer = release::dir().expect("ACTD_DIST is set").join(format!("actd_{VERSION}-1_{ARCH}.deb"));

    let dir = tempfile::tempdir().expect("create a directory");
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).expect("the mode can be set");
    let roots = ["m0", "m1", "m2"].map(|name| dir.path().join(name));
    let mut services = start_cluster(&roots, &older);
    let endpoints = Vec::from_iter(services.iter().map(|service| service.endpoint.clone()));
    let load = Load::default();
    let acknowledged = thread::scope(|scope| {
        let writer = scope.spawn(|| block_on(load.write(&endpoints)));
        let operator = scope.spawn(|| {
            for (package, version) in [(&newer, VERSION), (&older, older_version.as_str())] {
                for (root, service) in roots.iter().zip(&mut services) {
                    install(root, package);
                    // There is no systemd that would restart the service.
                    service.stop();
                    *service = Service::start_in(root);
                    assert!(run_in(root, "etcd --version").contains(&format!("actd {version},")));
                    load.wait_for_writes();
                }
            }
        });
        let operated = operator.join();
        load.must_stop.store(true, Relaxed);
        operated.expect("all members are upgraded and rolled back");
        writer.join().expect("the client does not panic")
    });

    println!("{} writes were acknowledged, and {} failed", acknowledged.len(), load.failed.load(Relaxed));
    for service in &services {
        let stored = block_on(async {
            let client = Client::new([&service.endpoint]).expect("the endpoint is valid");
            client.list(RangeRequest::prefix("key/")).await.expect("the member serves")
        });
        let is_stored = |key: &&String| stored.binary_search_by(|record| record.key[..].cmp(key.as_bytes())).is_ok();
        assert_eq!(acknowledged.iter().find(|key| !is_stored(key)), None, "{} has lost a write", service.endpoint);
    }
}

/// Creates a new Debian system in each of `roots`, installs `package`, and starts the servers as one cluster.
fn start_cluster(roots: &[PathBuf; 3], package: &Path) -> [Service; 3] {
    run(Command::new("debootstrap").args(["--variant=minbase", "--include=adduser", "bookworm"]).arg(&roots[0]));
    roots[1..].iter().for_each(|root| _ = run(Command::new("cp").arg("-a").args([&roots[0], root])));
    let mut members = Vec::new();
    for (i, root) in roots.iter().enumerate() {
        install(root, package);
        members.push(format!("m{i}={}", set_ports(root)));
    }
    for (i, root) in roots.iter().enumerate() {
        add_settings(root, &format!("ETCD_NAME=m{i}\nETCD_INITIAL_CLUSTER={}\n", members.join(",")));
    }
    // No member is ready before a quorum has started.
    thread::scope(|scope| {
        let starts = roots.each_ref().map(|root| scope.spawn(|| Service::start_in(root)));
        starts.map(|start| start.join().expect("the member starts"))
    })
}

/// A client that knows all members, and writes one new key after another.
#[derive(Default)]
struct Load {
    must_stop: AtomicBool,
    succeeded: AtomicUsize,
    failed: AtomicUsize,
}

impl Load {
    /// Returns the keys of the acknowledged writes.
    async fn write(&self, endpoints: &[String]) -> Vec<String> {
        let client = Client::new(endpoints).expect("the endpoints are valid").with_timeout(Some(TIMEOUT));
        let mut acknowledged = Vec::new();
        for number in (0..).take_while(|_| !self.must_stop.load(Relaxed)) {
            let key = format!("key/{number}");
            if client.put(&key, "").await.is_ok() {
                acknowledged.push(key);
                self.succeeded.fetch_add(1, Relaxed);
            } else {
                self.failed.fetch_add(1, Relaxed);
            }
        }
        acknowledged
    }

    fn wait_for_writes(&self) {
        let before = self.succeeded.load(Relaxed);
        eventually("no writes succeed", || self.succeeded.load(Relaxed) > before + 500);
    }
}
