//! Latency of puts while clients log in 500 times a second, compared with etcd. See `benches/README.md`.

mod comparison;

use std::{
    cell::Cell,
    rc::Rc,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
    auth_client::AuthClient,
};
use common::{
    Client, Server,
    calls::{block_on, put},
};
use tokio::{task::LocalSet, time::MissedTickBehavior};
use tonic::{
    Request, Status,
    transport::{Channel, Endpoint},
};

const PASSWORD: &str = "correct horse";
/// Number of clients that write. Each sends one request after another.
const WRITERS: usize = 10;

#[derive(Clone, Copy, Debug)]
enum Logins {
    None,
    OneUser,
    AllUsers,
    /// All clients use the same wrong password.
    OldPassword,
    /// Each login uses a new wrong password.
    Guesses,
}

impl Logins {
    fn request(self, n: usize, users: usize) -> AuthenticateRequest {
        let (user, password) = match self {
            Self::None | Self::OneUser => (0, PASSWORD.to_owned()),
            Self::AllUsers => (n % users, PASSWORD.to_owned()),
            Self::OldPassword => (0, "old".to_owned()),
            Self::Guesses => (n % users, format!("guess {n}")),
        };
        AuthenticateRequest { name: format!("user{user}"), password }
    }
}

fn main() {
    let args = comparison::Args::parse();
    let (users, rate) = (args.number("--users", 2, 50), args.number("--rate", 50, 500));
    let names = ["actd", "etcd"];
    let servers = [&args.actd, &args.etcd].map(|program| Server::start_in(&args.data, program, &["--bcrypt-cost=10"]));
    for (name, server) in names.iter().zip(&servers) {
        println!("{name}: {}", server.version());
        block_on(enable_authentication(server, users)).expect("authentication is enabled");
    }
    println!("{rate} logins a second, {users} users, {WRITERS} clients that write");
    println!(
        "{:<12} {:>6} {:>9} {:>8} {:>8} {:>10} {:>10} {:>9}",
        "logins", "", "put/s", "p50 µs", "p99 µs", "login/s", "refused/s", "CPU %"
    );
    for logins in [Logins::None, Logins::OneUser, Logins::AllUsers, Logins::OldPassword, Logins::Guesses] {
        for (name, server) in names.iter().zip(&servers) {
            let (cpu_before, start) = (comparison::cpu_time(server.pid()), Instant::now());
            let round = LoginRound { logins, users, rate, end: start + args.round_time * args.rounds as u32 };
            let (mut latencies, succeeded, refused) = block_on(LocalSet::new().run_until(round.run(server)));
            let seconds = start.elapsed().as_secs_f64();
            let cpu = (comparison::cpu_time(server.pid()) - cpu_before).as_secs_f64() / seconds * 100.0;
            latencies.sort_unstable();
            let [p50, p99] = [50, 99].map(|percent| comparison::percentile(&latencies, percent));
            let [puts, succeeded, refused] = [latencies.len(), succeeded, refused].map(|n| n as f64 / seconds);
            println!(
                "{:<12} {name:>6} {puts:>9.0} {p50:>8.0} {p99:>8.0} {succeeded:>10.0} {refused:>10.0} {cpu:>9.0}",
                format!("{logins:?}")
            );
        }
    }
}

#[derive(Clone, Copy)]
struct LoginRound {
    logins: Logins,
    users: usize,
    rate: usize,
    end: Instant,
}

impl LoginRound {
    /// Returns the latencies of the puts in nanoseconds, the number of successful logins, and the number of refused
    /// logins.
    async fn run(self, server: &Server) -> (Vec<u32>, usize, usize) {
        let token = auth_client(server).await.authenticate(Logins::OneUser.request(0, 1)).await;
        let token = token.expect("the password is correct").into_inner().token;
        let client = Client::connect(server).await;
        let writers: Vec<_> =
            (0..WRITERS).map(|n| tokio::task::spawn_local(write(client.clone(), token.clone(), n, self.end))).collect();
        let (succeeded, refused) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(0)));
        if !matches!(self.logins, Logins::None) {
            let auth = auth_client(server).await;
            let mut ticks = tokio::time::interval(Duration::from_secs(1) / self.rate as u32);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
            for n in 0.. {
                ticks.tick().await;
                if Instant::now() >= self.end {
                    break;
                }
                let (mut auth, request) = (auth.clone(), self.logins.request(n, self.users));
                let (succeeded, refused) = (succeeded.clone(), refused.clone());
                // Logins that are still waiting at the end of the round are not counted.
                tokio::task::spawn_local(async move {
                    let count = if auth.authenticate(request).await.is_ok() { succeeded } else { refused };
                    count.set(count.get() + 1);
                });
            }
        }
        let mut latencies = Vec::new();
        for writer in writers {
            latencies.extend(writer.await.expect("the task does not panic"));
        }
        (latencies, succeeded.get(), refused.get())
    }
}

/// Writes one key repeatedly until `end`. Returns the latencies in nanoseconds.
async fn write(mut client: Client, token: String, n: usize, end: Instant) -> Vec<u32> {
    let mut latencies = Vec::new();
    loop {
        let start = Instant::now();
        if start >= end {
            return latencies;
        }
        let mut request = Request::new(put(format!("writer/{n}"), vec![b'v'; 256]));
        request.metadata_mut().insert("token", token.parse().expect("a token is valid text"));
        client.kv.put(request).await.expect("the put succeeds");
        latencies.push(u32::try_from(start.elapsed().as_nanos()).unwrap_or(u32::MAX));
    }
}

async fn auth_client(server: &Server) -> AuthClient<Channel> {
    let endpoint = Endpoint::from_shared(server.endpoint()).expect("the address is valid");
    AuthClient::new(endpoint.connect().await.expect("the server accepts connections"))
}

/// Adds `root` and the users that log in, and enables authentication. All users get the role `root`.
async fn enable_authentication(server: &Server, users: usize) -> Result<(), Status> {
    let mut auth = auth_client(server).await;
    auth.role_add(AuthRoleAddRequest { name: "root".into() }).await?;
    for name in (0..users).map(|n| format!("user{n}")).chain(["root".to_owned()]) {
        let user = AuthUserAddRequest { name: name.clone(), password: PASSWORD.into(), ..Default::default() };
        auth.user_add(user).await?;
        auth.user_grant_role(AuthUserGrantRoleRequest { user: name, role: "root".into() }).await?;
    }
    auth.auth_enable(AuthEnableRequest {}).await.map(drop)
}
