//! `actd demo`: a cluster of three members on this machine, with a little load, for the tour in the README.
//!
//! Each member is a child process of this program. It listens on loopback, gets no environment variables, and keeps its
//! data and its log in a new temporary directory. A member that was killed starts again, as under a service manager.
//!
//! A member's client port serves both plain HTTP, for the reader's tools, and mTLS, for the demo's own clients.
//!
//! When the demo ends, it kills the members and deletes the directory. After `kill -9` of the demo, Linux ends the
//! members, but the directory stays.

mod certificates;
mod noisy;

use std::{
    fmt,
    fs::{self, File},
    io::{self, Write},
    net::{Ipv4Addr, TcpListener},
    os::unix::process::{CommandExt, ExitStatusExt},
    path::{Path, PathBuf},
    process::{Child, Command, ExitCode, Stdio},
    time::{Duration, Instant},
};

use actd_client::{
    Client, LeaseGrantRequest, PutRequest,
    pb::etcdserverpb::{MoveLeaderRequest, StatusRequest},
};
use anyhow::{Context, Result, bail};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::sleep,
};

use self::{
    certificates::{DEMO, NOISY_CLIENT, QUIET_CLIENT},
    noisy::NoisyClient,
};

const USAGE: &str = "Usage: actd demo [--noisy]\n\n\
    Starts a cluster of three members on this machine, with a little load. --noisy adds a greedy client.\n\
    Ctrl-C stops the members and deletes their data.";
/// The name, client port and peer port of each member. Tools find the first one without a flag.
const MEMBERS: [(&str, u16, u16); 3] = [("m1", 2379, 2380), ("m2", 22379, 22380), ("m3", 32379, 32380)];
/// The position of the member that leads at the start. The tour kills it, so it must not be m1, which serves the
/// dashboard.
const FIRST_LEADER: usize = 2;
const START_TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const RESTART_DELAY: Duration = Duration::from_secs(20);
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const REQUEST_PAUSE: Duration = Duration::from_millis(10);

/// Runs the demo if it is the first argument.
pub(crate) fn run(args: &[String]) -> Option<ExitCode> {
    let result = match Vec::from_iter(args.iter().map(String::as_str))[..] {
        ["demo"] => run_until_signal(false),
        ["demo", "--noisy"] => run_until_signal(true),
        ["demo", "-h" | "--help"] => print(USAGE),
        ["demo", "--noisy", other, ..] | ["demo", other, ..] => {
            Err(anyhow::anyhow!("unknown argument {other:?}\n\n{USAGE}"))
        }
        _ => return None,
    };
    Some(result.inspect_err(|e| eprintln!("Error: {e:#}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

fn print(text: &str) -> Result<()> {
    writeln!(io::stdout(), "{text}").context("cannot write the output")
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

fn run_until_signal(is_noisy: bool) -> Result<()> {
    for port in MEMBERS.into_iter().flat_map(|(_, client, peer)| [client, peer]) {
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).with_context(|| {
            format!("the demo needs port {port}; stop the program that uses it, such as another actd or etcd")
        })?;
    }
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hangup = signal(SignalKind::hangup())?;
        let mut quit = signal(SignalKind::quit())?;
        let dir = tempfile::TempDir::with_prefix("actd-demo-").context("cannot create a temporary directory")?;
        // The members are dropped before their directory.
        tokio::select! {
            ended = run_cluster(dir.path(), is_noisy) => ended?,
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
            _ = quit.recv() => {}
        }
        dir.close().context("cannot delete the temporary directory")
    })
}

async fn run_cluster(dir: &Path, is_noisy: bool) -> Result<()> {
    certificates::create(dir).context("cannot create the certificates")?;
    let mut members = MEMBERS.into_iter().map(|member| Member::start(dir, member)).collect::<Result<Vec<_>>>()?;
    let began = Instant::now();
    while let Err(e) = choose_leader(&members).await {
        members.iter_mut().try_for_each(Member::check)?;
        if began.elapsed() > START_TIMEOUT {
            return Err(e.context("the cluster did not start"));
        }
        sleep(REQUEST_PAUSE).await;
    }
    let ports = MEMBERS.map(|(_, client_port, _)| client_port);
    let client = certificates::client(dir, QUIET_CLIENT, &ports)?.with_timeout(Some(START_TIMEOUT));
    let lease = client.lease_grant(LeaseGrantRequest::seconds(i32::MAX.into())).await.context("cannot get a lease")?.id;
    let mut noisy = if is_noisy { Some(NoisyClient::connect(dir, ports[0]).await?) } else { None };
    print(&format!("Three members are running, with their data and logs in {}:\n", dir.display()))?;
    for Member { name, endpoint, process, .. } in &members {
        print(&format!("  {name}  {endpoint:<22}  pid {}", process.id()))?;
    }
    print(&format!("\nThe dashboard is at {}/dashboard", members[0].endpoint))?;
    print(&format!("The client {QUIET_CLIENT} writes keys with a lease below /demo/, and reads them."))?;
    if is_noisy {
        print(&format!("The client {NOISY_CLIENT} sends expensive transactions as fast as it can."))?;
    }
    print("Ctrl-C stops the members and deletes their data.\n")?;

    let client = client.with_timeout(Some(REQUEST_TIMEOUT));
    loop {
        let quiet_load = run_load(&client, lease, &mut members);
        let load = match &mut noisy {
            None => quiet_load.await?.to_string(),
            Some(noisy) => {
                let mut of_noisy = Report::default();
                let of_quiet = tokio::select! {
                    report = quiet_load => report?,
                    never = noisy.run(&mut of_noisy) => never,
                };
                format!("\n  {QUIET_CLIENT}: {of_quiet}\n  {NOISY_CLIENT}: {of_noisy}")
            }
        };
        match find_leader(&members).await {
            Some(leader) => print(&format!("leader {} (pid {}): {load}", leader.name, leader.process.id()))?,
            None => print(&format!("no leader answers: {load}"))?,
        }
    }
}

/// Succeeds once all members serve, and [`FIRST_LEADER`] leads them.
async fn choose_leader(members: &[Member]) -> Result<()> {
    for member in members {
        member.client.get("/demo/0").await?;
    }
    let status = members[FIRST_LEADER].client.status(StatusRequest {}).await?;
    let target_id = status.header.unwrap_or_default().member_id;
    find_leader(members).await.context("no leader")?.client.move_leader(MoveLeaderRequest { target_id }).await?;
    Ok(())
}

async fn find_leader(members: &[Member]) -> Option<&Member> {
    for member in members.iter().filter(|member| member.state == State::Running) {
        let status = member.client.status(StatusRequest {}).await;
        if status.is_ok_and(|status| status.header.is_some_and(|header| header.member_id == status.leader)) {
            return Some(member);
        }
    }
    None
}

/// Sends requests until the next report is due. Returns what the client has noticed.
async fn run_load(client: &Client, lease: i64, members: &mut [Member]) -> Result<Report> {
    let (began, mut report) = (Instant::now(), Report::default());
    while began.elapsed() < REPORT_INTERVAL {
        members.iter_mut().try_for_each(Member::check)?;
        let (key, sent) = (format!("/demo/{}", report.requests / 2), Instant::now());
        let error = match report.requests % 2 {
            0 => client.put_with(PutRequest::new(key, "hello").with_lease(lease)).await.err(),
            _ => client.get(key).await.err(),
        };
        report.add(Report::of_request(sent, error));
        sleep(REQUEST_PAUSE).await;
    }
    Ok(report)
}

/// What a client has noticed.
#[derive(Default)]
struct Report {
    requests: u64,
    failed: u64,
    last_error: Option<actd_client::Error>,
    slowest: Duration,
}

impl Report {
    fn of_request(sent: Instant, error: Option<actd_client::Error>) -> Self {
        Self { requests: 1, failed: error.is_some().into(), last_error: error, slowest: sent.elapsed() }
    }

    fn add(&mut self, later: Self) {
        self.requests += later.requests;
        self.failed += later.failed;
        self.last_error = later.last_error.or(self.last_error.take());
        self.slowest = self.slowest.max(later.slowest);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { requests, failed, last_error, slowest } = self;
        let reason = last_error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default();
        write!(f, "{requests} requests, {failed} failed{reason}, the slowest took {} ms", slowest.as_millis())
    }
}

struct Member {
    name: &'static str,
    endpoint: String,
    client: Client,
    log: PathBuf,
    command: Command,
    process: Child,
    state: State,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Running,
    KilledAt(Instant),
    Removed,
}

impl Member {
    fn start(dir: &Path, (name, client_port, peer_port): (&'static str, u16, u16)) -> Result<Self> {
        let (endpoint, peer_url, log) = (url(client_port), url(peer_port), dir.join(format!("{name}.log")));
        let client = certificates::client(dir, DEMO, &[client_port])?.with_timeout(Some(REQUEST_TIMEOUT));
        let cluster = MEMBERS.map(|(name, _, port)| format!("{name}={}", url(port))).join(",");
        let listen_urls = format!("{endpoint},https://127.0.0.1:{client_port}");
        let log_file = File::create(&log).with_context(|| format!("cannot create {}", log.display()))?;
        let mut command = Command::new(std::env::current_exe().context("cannot find this program's executable")?);
        command
            .arg0("actd")
            .args(["--name", name, "--initial-cluster", &cluster, "--auto-compaction-retention=1h"])
            .args(["--listen-client-urls", &listen_urls, "--advertise-client-urls", &endpoint])
            .args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url])
            .args([format!("--cert-file={DEMO}.crt"), format!("--key-file={DEMO}.key")])
            .args(["--trusted-ca-file=ca.crt", "--client-cert-auth"])
            // On a small disk, the preallocated logs of three members would leave less than the default reserve.
            .arg("--disk-reserve-bytes=-1")
            .current_dir(dir)
            .env_clear()
            // In a process group of its own, the member does not get the Ctrl-C of the terminal.
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log_file);
        #[cfg(target_os = "linux")]
        end_with_this_process(&mut command);
        let process = command.spawn().with_context(|| format!("cannot start {name}"))?;
        Ok(Self { name, endpoint, client, log, command, process, state: State::Running })
    }

    /// Starts the member again some time after it was killed. Fails if it has ended with an error.
    fn check(&mut self) -> Result<()> {
        let name = self.name;
        match (self.state, self.process.try_wait()?) {
            (State::Running, Some(status)) if status.signal().is_some() => {
                self.state = State::KilledAt(Instant::now());
                print(&format!("{name} was killed. It will restart in {} s.", RESTART_DELAY.as_secs()))
            }
            (State::Running, Some(status)) if status.success() => {
                self.state = State::Removed;
                print(&format!("{name} has left the cluster."))
            }
            (State::Running, Some(_)) => {
                let log = fs::read_to_string(&self.log).unwrap_or_default();
                bail!("{name} failed. The last line of its log: {}", log.lines().last().unwrap_or_default())
            }
            (State::KilledAt(time), _) if time.elapsed() > RESTART_DELAY => {
                let started = self.command.spawn();
                self.process =
                    started.with_context(|| format!("cannot restart {name} with {:?}", self.command.get_program()))?;
                self.state = State::Running;
                print(&format!("{name} is running again, with pid {}.", self.process.id()))
            }
            _ => Ok(()),
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // The data is deleted next, so a clean stop would gain nothing.
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

#[cfg(target_os = "linux")]
fn end_with_this_process(command: &mut Command) {
    use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};
    let demo = getpid();
    let register = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // If the demo has already ended, no signal will come. Then do not start the member.
        if getppid() == Some(demo) { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
    };
    // SAFETY: `register` only makes system calls. It neither allocates nor takes a lock, so it may run after a fork.
    unsafe { command.pre_exec(register) };
}
