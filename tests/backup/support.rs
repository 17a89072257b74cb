//! What all tests of the backup need: targets, the command line tool, and waiting.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, RandomState},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use actd_client::{Client, KeyValue, RangeRequest};
use actd_replica::backup::{current_second, format_second};
use common::{
    Server,
    calls::{TIMEOUT, block_on},
    eventually,
};
use rand::{SeedableRng, rngs::StdRng};
use serde_json::Value;
use tempfile::TempDir;

pub fn is_long_run() -> bool {
    std::env::var("ACTD_BACKUP").as_deref() == Ok("all")
}

pub fn random() -> StdRng {
    StdRng::seed_from_u64(RandomState::new().hash_one(0))
}

/// Waits for the beginning of the next second, and returns it.
pub fn next_second() -> u64 {
    let next = current_second() + 1;
    while current_second() < next {
        common::pause();
    }
    next
}

/// The place of a backup.
pub struct Place {
    pub url: String,
    /// The environment that servers and tools need.
    pub env: Vec<(&'static str, &'static str)>,
    pub dir: TempDir,
    pub key_file: Option<PathBuf>,
}

impl Place {
    pub fn directory() -> Self {
        let dir = tempfile::tempdir().expect("create a directory");
        Self { url: format!("file://{}/backup", dir.path().display()), env: Vec::new(), dir, key_file: None }
    }

    pub fn path(&self) -> PathBuf {
        self.dir.path().join("backup")
    }

    pub fn encrypt_with(&mut self, key: &str) {
        let file = self.key_file.insert(self.dir.path().join("key"));
        std::fs::write(file, key.repeat(32) + "\n").expect("write the key");
    }

    fn key_flag(&self) -> Option<String> {
        self.key_file.as_ref().map(|file| format!("--backup-key-file={}", file.display()))
    }

    /// Lets a server write its backup here from its next start on.
    pub fn attach(&self, server: &mut Server) {
        server.add_flags(&[format!("--backup-url={}", self.url)]);
        server.add_flags(self.key_flag().as_slice());
        server.env.clone_from(&self.env);
    }

    /// Starts a single server that writes its backup here, and waits for its first base.
    pub fn start_server(&self, flags: &[&str]) -> Server {
        let mut server = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), flags);
        self.attach(&mut server);
        server.restart();
        eventually("the first base", || server.log().contains("wrote a base"));
        server
    }

    /// Prepares three members that write their backup here.
    pub fn prepare_cluster(&self) -> Vec<Server> {
        let mut servers = common::prepare_cluster_in(&std::env::temp_dir(), &common::server_under_test(), 3);
        servers.iter_mut().for_each(|server| self.attach(server));
        servers
    }

    /// Runs a command of `actdctl` that reads this backup. `args` are separated by spaces.
    pub fn run(&self, args: &str) -> Output {
        let url_flag = if args.starts_with("backup") || args.starts_with("restore") { "from" } else { "backup-url" };
        let mut tool = actdctl(args);
        tool.arg(format!("--{url_flag}={}", self.url)).args(self.key_flag()).envs(self.env.iter().copied());
        tool.output().expect("run the tool")
    }

    /// Returns the series of the backup, from old to new.
    pub fn series(&self) -> Vec<Value> {
        let listed: Value = serde_json::from_slice(&self.run("backup list -w json").stdout).unwrap_or_default();
        listed["series"].as_array().cloned().unwrap_or_default()
    }

    pub fn wait_for_second(&self, second: u64) {
        let has_second = |series: &Value| {
            let last = series["spans"].as_array().and_then(|spans| spans.last()?["last"].as_str());
            last >= Some(&format_second(second))
        };
        eventually("the backup reaches the second", || self.series().iter().any(has_second));
    }

    pub fn wait_for_revision(&self, revision: i64) {
        let has_revision =
            |series: &Value| series["newest_revision"].as_i64() >= Some(revision) && series["bases"][0].is_object();
        eventually("the backup reaches the revision", || self.series().last().is_some_and(has_revision));
    }

    /// Restores a single member with these flags of `restore`, and starts `program` on it.
    pub fn restore_with(&self, program: &Path, flags: &str) -> Server {
        let mut server = Server::prepare_in(&std::env::temp_dir(), program, &[]);
        let (dir, port) = (server.data_dir(), server.peer_port);
        let args = format!("restore --initial-cluster=m0=http://127.0.0.1:{port} --data-dir={} {flags}", dir.display());
        stdout(self.run(&args));
        server.restart();
        server
    }

    pub fn restore(&self, flags: &str) -> Server {
        self.restore_with(&common::server_under_test(), flags)
    }

    /// Returns the files of the backup whose path contains `part`, from old to new.
    pub fn files(&self, part: &str) -> Vec<PathBuf> {
        let mut files = files_below(&self.path());
        let object = |file: &PathBuf| {
            actd_replica::backup::catalog::Object::parse(file.strip_prefix(self.path()).ok()?.to_str()?, 0)
        };
        files.retain(|file| file.to_string_lossy().contains(part) && object(file).is_some());
        files.sort_by_key(|file| object(file).map(|object| object.order()));
        files
    }
}

pub fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// Prepares a command of `actdctl`. `args` are separated by spaces.
pub fn actdctl(args: &str) -> Command {
    let mut tool = Command::new(common::server_under_test());
    tool.arg0("actdctl").args(args.split_whitespace()).stdin(Stdio::null());
    tool
}

/// Runs a command of `actdctl` against a server, and returns its output. The command must succeed.
#[track_caller]
pub fn run_on(server: &Server, args: &str) -> String {
    stdout(actdctl(&format!("{args} --endpoints={}", server.endpoint())).output().expect("run the tool"))
}

/// Like [`run_on`], but the command must fail.
#[track_caller]
pub fn refused_by(server: &Server, args: &str) -> String {
    failure(actdctl(&format!("{args} --endpoints={}", server.endpoint())).output().expect("run the tool"))
}

/// Puts a key, and returns its revision.
pub fn put(server: &Server, key: &str, value: &str) -> i64 {
    let response = run_on(server, &format!("put {key} {value} -w json"));
    serde_json::from_str::<Value>(&response).expect("JSON")["header"]["revision"].as_i64().expect("a revision")
}

/// Keeps a server busy until it has written this number of further bases.
pub fn write_until_bases(server: &Server, count: usize) {
    let bases = || server.log().matches("wrote a base").count();
    let before = bases();
    eventually("further bases are written", || {
        put(server, "clock", "tick");
        bases() >= before + count
    });
}

pub fn value(server: &Server, key: &str) -> String {
    run_on(server, &format!("get {key} --print-value-only")).trim().to_owned()
}

/// Returns the lines of `/readyz?verbose`, which include the problems of a member.
pub fn problems(server: &Server) -> String {
    common::http_get(server.client_port, "/readyz?verbose&exclude=data_corruption").unwrap_or_default()
}

#[track_caller]
pub fn stdout(output: Output) -> String {
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    text
}

/// Returns everything that a failed command has printed.
#[track_caller]
pub fn failure(output: Output) -> String {
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(!output.status.success(), "the command has succeeded: {text}");
    text
}

pub fn client(servers: &[Server]) -> Client {
    Client::new(servers.iter().map(Server::endpoint)).expect("the endpoints are valid").with_timeout(Some(TIMEOUT))
}

/// Returns the revision of a server, and all its keys.
pub fn all_keys(server: &Server) -> (i64, BTreeMap<String, KeyValue>) {
    let read = async { client(std::slice::from_ref(server)).range(RangeRequest::prefix("")).await };
    let response = block_on(read).expect("read all keys");
    let keys = common::calls::records(&response.kvs).into_iter().map(|kv| (common::calls::text(&kv.key), kv));
    (response.header.expect("a header").revision, keys.collect())
}

/// Returns the position of the member with the best rank, once it ships. After a start, another one may ship for some
/// seconds.
pub fn shipping_member(servers: &[Server]) -> usize {
    let rank = |i: &usize| {
        let response: Value = serde_json::from_str(&run_on(&servers[*i], "endpoint status -w json")).expect("JSON");
        let status = &response[0]["Status"];
        let id = status["header"]["member_id"].as_u64().expect("an id");
        (status["leader"] == id, id)
    };
    eventually("the member with the best rank ships", || {
        (0..servers.len()).min_by_key(rank).filter(|best| is_shipping(&servers[*best]))
    })
}

pub fn is_shipping(server: &Server) -> bool {
    let log = server.log();
    log.rfind("this member now uploads the backup") > log.rfind("another member now uploads the backup")
}

#[cfg(feature = "cloud")]
pub mod s3 {
    use std::process::Child;

    use super::*;

    pub const ACCESS_KEY: &str = "access-key-of-the-test";
    pub const SECRET_KEY: &str = "secret-key-of-the-test";

    /// An S3 server. Dropping it kills the process.
    pub struct Minio(Child);

    impl Drop for Minio {
        fn drop(&mut self) {
            let _ = (self.0.kill(), self.0.wait());
        }
    }

    /// Starts an S3 server with one bucket.
    pub fn start() -> (Place, Minio) {
        let (minio, curl) = (common::tool("minio"), common::tool("curl"));
        let (dir, [port, console_port]) = (tempfile::tempdir().expect("create a directory"), common::free_ports());
        let mut command = Command::new(minio);
        command.arg("server").arg(dir.path().join("minio")).arg("--certs-dir").arg(dir.path().join("certs"));
        command.args([format!("--address=127.0.0.1:{port}"), format!("--console-address=127.0.0.1:{console_port}")]);
        command.envs([("MINIO_ROOT_USER", ACCESS_KEY), ("MINIO_ROOT_PASSWORD", SECRET_KEY)]);
        command.envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off")]);
        let server = Minio(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("start minio"));
        // With a name, so that it is looked up.
        let endpoint = format!("http://localhost:{port}");
        let mut create_bucket = Command::new(curl);
        create_bucket.args([
            "--fail",
            "--silent",
            "--noproxy",
            "*",
            "--request",
            "PUT",
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
        ]);
        create_bucket.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        create_bucket.args(["--user", &format!("{ACCESS_KEY}:{SECRET_KEY}"), &format!("{endpoint}/bucket")]);
        eventually("minio creates the bucket", || create_bucket.status().expect("run curl").success());
        // The credentials are in a profile, as the tool `aws` stores them.
        let profile = dir.path().join("credentials");
        let text = format!("[backup]\naws_access_key_id = {ACCESS_KEY}\naws_secret_access_key = {SECRET_KEY}\n");
        std::fs::write(&profile, text).expect("write the credentials");
        let env = vec![
            ("AWS_ENDPOINT_URL", &*endpoint.leak()),
            ("AWS_SHARED_CREDENTIALS_FILE", &*profile.display().to_string().leak()),
            ("AWS_PROFILE", "backup"),
        ];
        (Place { url: "s3://bucket/etcd/main".to_owned(), env, dir, key_file: None }, server)
    }
}
