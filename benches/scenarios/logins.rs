//! Latency of puts while clients log in 500 times a second, compared with etcd.

use std::time::Duration;

use actd_client::pb::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
    auth_client::AuthClient,
};
use common::{
    Client, Server,
    calls::{block_on, put},
    raw,
};
use tokio::{task::JoinSet, time::MissedTickBehavior};
use tonic::{Request, Status};

use crate::harness::{
    Cluster, Column::Number, Column::Text, Latencies, Measurement, Options, Pace, Probe, SERVERS, Stop, Table,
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

pub fn run(options: &Options) {
    let (users, rate) = (options.number("--users", 2, 50), options.number("--rate", 50, 500));
    let clusters = SERVERS.map(|name| Cluster::start(options, &options.program(name), 1, &["--bcrypt-cost=10"]));
    for (name, cluster) in SERVERS.iter().zip(&clusters) {
        println!("{name}: {}", cluster.leader().version());
        block_on(enable_authentication(cluster.leader(), users)).expect("authentication is enabled");
    }
    println!("{rate} logins a second, {users} users, {WRITERS} clients that write");
    let mut columns = vec![Text("logins", 12), Text("server", 6)];
    columns.extend(["put/s", "p50 µs", "p99 µs", "login/s", "refused/s", "CPU %"].map(|title| Number(title, 9)));
    let mut table = Table::begin(&columns);
    for logins in [Logins::None, Logins::OneUser, Logins::AllUsers, Logins::OldPassword, Logins::Guesses] {
        for (name, cluster) in SERVERS.into_iter().zip(&clusters) {
            let mut round = Round { logins, users, rate, succeeded: 0, refused: 0 };
            let puts = Measurement::of(cluster, || block_on(round.run(cluster.leader(), options.total_time())));
            let [p50, p99] = [50, 99].map(|percent| puts.latencies.percentile_ms(percent) * 1e3);
            let [succeeded, refused] = [round.succeeded, round.refused].map(|n| n as f64 / puts.duration.as_secs_f64());
            let cpu_percent = puts.cpu_time.div_duration_f64(puts.duration) * 100.0;
            let mut cells = vec![format!("{logins:?}"), name.to_owned()];
            cells.extend([puts.rate(), p50, p99, succeeded, refused, cpu_percent].map(|value| format!("{value:.0}")));
            table.add(&cells);
        }
    }
}

struct Round {
    logins: Logins,
    users: usize,
    rate: usize,
    /// Logins that are still pending at the end of the round count as neither.
    succeeded: usize,
    refused: usize,
}

impl Round {
    /// Returns the latencies of the puts.
    async fn run(&mut self, server: &Server, period: Duration) -> Latencies {
        let stop = Stop::after(period);
        let auth = AuthClient::new(raw::channel(server).await);
        let token = auth.clone().authenticate(Logins::OneUser.request(0, 1)).await;
        let token = token.expect("the password is correct").into_inner().token;
        let client = Client::connect(server).await;
        let writers: JoinSet<_> = (0..WRITERS).map(|n| write(client.clone(), token.clone(), n, stop.clone())).collect();
        let mut logins = JoinSet::new();
        if !matches!(self.logins, Logins::None) {
            let mut ticks = tokio::time::interval(Duration::from_secs(1) / self.rate as u32);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
            for n in 0.. {
                ticks.tick().await;
                if stop.is_due() {
                    break;
                }
                let (mut auth, request) = (auth.clone(), self.logins.request(n, self.users));
                logins.spawn(async move { auth.authenticate(request).await.is_ok() });
            }
        }
        let latencies = writers.join_all().await.into_iter().sum();
        while let Some(login) = logins.try_join_next() {
            if login.expect("the client does not panic") { self.succeeded += 1 } else { self.refused += 1 }
        }
        latencies
    }
}

/// Writes one key repeatedly.
async fn write(mut client: Client, token: String, n: usize, stop: Stop) -> Latencies {
    let mut probe = Probe::new(Pace::Continuous, stop);
    while probe.next_turn().await {
        let mut request = Request::new(put(format!("writer/{n}"), vec![b'v'; 256]));
        request.metadata_mut().insert("token", token.parse().expect("a token is valid text"));
        probe.time(client.kv.put(request)).await.expect("the put succeeds");
    }
    probe.latencies
}

/// Adds `root` and the users that log in, and enables authentication. All users get the role `root`.
async fn enable_authentication(server: &Server, users: usize) -> Result<(), Status> {
    let mut auth = AuthClient::new(raw::channel(server).await);
    auth.role_add(AuthRoleAddRequest { name: "root".into() }).await?;
    for name in (0..users).map(|n| format!("user{n}")).chain(["root".to_owned()]) {
        let user = AuthUserAddRequest { name: name.clone(), password: PASSWORD.into(), ..Default::default() };
        auth.user_add(user).await?;
        auth.user_grant_role(AuthUserGrantRoleRequest { user: name, role: "root".into() }).await?;
    }
    auth.auth_enable(AuthEnableRequest {}).await.map(drop)
}
