//! The server under attack, and a client that writes meanwhile.
//!
//! ```ignore
//! for_each_protection(&["--some-flag=1"], |scene| {
//!     // … prepare data with `scene.run(async { scene.root.put(…).await })` …
//!     scene.assert_writes_go_on(|| { /* the attack */ });
//!     scene.assert_memory_below(200 << 20);
//! });
//! ```
//!
//! Only one scene exists at a time, because others would delay its writes. Its data is in memory if possible, so that a
//! slow disk delays nothing either.

use std::{
    future::Future,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use actd_client::{
    Client, Options,
    pb::{
        authpb::Permission,
        etcdserverpb::{
            AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
            AuthUserGrantRoleRequest,
        },
    },
};
use common::{Server, eventually, frames::resident_bytes, tls::Authority};
use tokio::runtime::Runtime;

pub const ROOT_PASSWORD: &str = "correct horse";
/// No write of another client may take longer than this during an attack.
const WRITE_DELAY_MAX: Duration = Duration::from_millis(100);
/// A busy machine can delay a write, too. Therefore an attack is repeated if a write was late. It fails only if writes
/// are late each time.
const ATTEMPTS: usize = 10;

static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protection {
    /// Neither TLS nor authentication.
    None,
    /// TLS and authentication. The user `root` has the password [`ROOT_PASSWORD`].
    TlsAndUsers,
}

pub struct Scene {
    pub server: Server,
    pub protection: Protection,
    /// Signs certificates that the server trusts. The server itself has the certificate `server`.
    pub authority: Authority,
    /// A client with all permissions.
    pub root: Client,
    runtime: Runtime,
    _alone: MutexGuard<'static, ()>,
}

/// Plays an attack against a server without protection, and then against one with TLS and users.
pub fn for_each_protection(flags: &[&str], attack: impl Fn(&Scene)) {
    for protection in [Protection::None, Protection::TlsAndUsers] {
        attack(&Scene::start(protection, flags));
    }
}

impl Scene {
    pub fn start(protection: Protection, flags: &[&str]) -> Self {
        let alone = wait_until_alone();
        let authority = Authority::generate();
        let mut server = Server::prepare_in(&common::memory_dir_for(1 << 30), &common::server_under_test(), &[]);
        if protection == Protection::TlsAndUsers {
            authority.sign("server");
            server.accept_tls(&authority.server_flags("server"));
        }
        server.add_flags(flags);
        server.restart();
        let runtime = Runtime::new().expect("create the runtime");
        let root = runtime.block_on(async { connect(&server, protection, &authority, ("root", ROOT_PASSWORD)) });
        if protection == Protection::TlsAndUsers {
            runtime.block_on(enable_authentication(&root));
        }
        Self { server, protection, authority, root, runtime, _alone: alone }
    }

    /// Returns the address for clients: with `https` if the server is protected, otherwise with `http`.
    pub fn endpoint(&self) -> String {
        endpoint(&self.server, self.protection)
    }

    /// Returns a client that logs in as this user, if the server has users.
    pub fn client(&self, user: &str, password: &str) -> Client {
        let _runtime = self.runtime.enter();
        connect(&self.server, self.protection, &self.authority, (user, password))
    }

    /// Adds a user who may read and write the keys from `key` to `range_end`. Does nothing if the server has no users.
    pub fn add_user(&self, name: &str, password: &str, key: &str, range_end: &str) {
        if self.protection == Protection::TlsAndUsers {
            self.run(add_user(&self.root, name, password, key, range_end));
        }
    }

    pub fn run<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    /// Runs `attack` while another client writes. Fails if its writes are delayed, or if the process ends.
    pub fn assert_writes_go_on(&self, mut attack: impl FnMut()) {
        let mut delays = Vec::new();
        for _ in 0..ATTEMPTS {
            let delay = self.longest_write_during(&mut attack);
            if delay <= WRITE_DELAY_MAX {
                return;
            }
            delays.push(delay);
        }
        panic!("writes of another client took up to {delays:?} ({:?})\n{}", self.protection, self.server.stderr_tail());
    }

    /// Runs `attack` while another client writes one key again and again. Returns the longest time that a write took.
    pub fn longest_write_during(&self, attack: impl FnOnce()) -> Duration {
        let (attack_ended, writes_began) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let client = self.client("root", ROOT_PASSWORD);
        let (ended, began) = (attack_ended.clone(), writes_began.clone());
        let writer = thread::spawn(move || {
            common::calls::block_on(async {
                client.put("other/client", "v").await.expect("a write before the attack");
                began.store(true, Ordering::Release);
                let mut longest = Duration::ZERO;
                loop {
                    // Read before the write, so that one write begins after the end of the attack.
                    let is_last = ended.load(Ordering::Acquire);
                    let start = Instant::now();
                    client.put("other/client", "v").await.expect("a write during the attack");
                    longest = longest.max(start.elapsed());
                    if is_last {
                        return longest;
                    }
                }
            })
        });
        eventually("the writes begin", || writes_began.load(Ordering::Acquire) || writer.is_finished());
        attack();
        attack_ended.store(true, Ordering::Release);
        writer.join().unwrap_or_else(|_| panic!("a write failed\n{}", self.server.stderr_tail()))
    }

    /// Fails if the server's process uses more memory than this.
    pub fn assert_memory_below(&self, bytes: u64) {
        let used = resident_bytes(self.server.pid());
        assert!(used < bytes, "the server uses {} MiB instead of {} MiB", used >> 20, bytes >> 20);
    }
}

/// Waits until no other scene exists. No new one begins until the returned guard is dropped.
pub fn wait_until_alone() -> MutexGuard<'static, ()> {
    ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner)
}

fn endpoint(server: &Server, protection: Protection) -> String {
    if protection == Protection::None { server.endpoint() } else { server.tls_endpoint() }
}

fn connect(server: &Server, protection: Protection, authority: &Authority, user: (&str, &str)) -> Client {
    let mut options = Options::from([endpoint(server, protection)]);
    if protection == Protection::TlsAndUsers {
        options.tls = Some(authority.client_connector());
        options.user = Some((user.0.to_owned(), user.1.to_owned()));
    }
    Client::new(options).expect("valid options")
}

async fn enable_authentication(client: &Client) {
    let root = AuthUserAddRequest { name: "root".into(), password: ROOT_PASSWORD.into(), ..Default::default() };
    client.user_add(root).await.expect("a user");
    client.role_add(AuthRoleAddRequest { name: "root".into() }).await.expect("a role");
    let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    client.user_grant_role(grant).await.expect("a grant");
    client.auth_enable(AuthEnableRequest {}).await.expect("enabled");
}

async fn add_user(client: &Client, name: &str, password: &str, key: &str, range_end: &str) {
    let user = AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() };
    client.user_add(user).await.expect("a user");
    client.role_add(AuthRoleAddRequest { name: name.into() }).await.expect("a role");
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    let perm = Some(Permission { perm_type: 2, key, range_end });
    client
        .role_grant_permission(AuthRoleGrantPermissionRequest { name: name.into(), perm })
        .await
        .expect("a permission");
    client.user_grant_role(AuthUserGrantRoleRequest { user: name.into(), role: name.into() }).await.expect("a grant");
}

#[test]
#[ignore = "needs an idle machine"]
fn a_server_that_stops_for_a_moment_is_noticed() {
    use rustix::process::{Pid, Signal, kill_process};
    for_each_protection(&[], |scene| {
        let pid = Pid::from_raw(scene.server.pid() as i32).expect("a process");
        let longest = scene.longest_write_during(|| {
            kill_process(pid, Signal::STOP).expect("stop the server");
            let start = Instant::now();
            while start.elapsed() < 3 * WRITE_DELAY_MAX {
                common::pause();
            }
            kill_process(pid, Signal::CONT).expect("continue the server");
        });
        assert!(longest > 2 * WRITE_DELAY_MAX, "the longest write took only {longest:?}");
        scene.assert_writes_go_on(|| {});
    });
}
