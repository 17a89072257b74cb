//! The store of a very large Kubernetes cluster: ten million keys, and the habits of an API server. See `benches/scenarios.md`.

#[path = "../comparison/mod.rs"]
mod comparison;
mod keys;
mod load;
mod machine;

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    CompactionRequest, MemberAddRequest, MemberPromoteRequest, RangeRequest, StatusRequest,
};
use common::{
    Client, Server,
    calls::{get, get_range},
    prepare_cluster_in, start_all,
};
use comparison::{Args, format_number, memory_bytes};
use load::{Load, Sizes};
use machine::{DiskProbe, ThreadTimes, store_bytes};
use tokio::time::sleep;

const FLAGS: [&str; 1] = ["--quota-backend-bytes=-1"];
const START_TIMEOUT: Duration = Duration::from_secs(600);
/// Updates per second while a member joins.
const JOIN_RATE: usize = 2_000;

struct Run {
    args: Args,
    sizes: Sizes,
    members: Vec<Server>,
    load: Arc<Load>,
    /// Time between two compactions.
    interval: Duration,
}

fn main() {
    let args = Args::without_etcd();
    let interval = Duration::from_secs(args.number("--interval", 1, 300) as u64);
    let sizes = Sizes {
        objects: args.number("--keys", 2_000, 10_000_000),
        nodes: args.number("--nodes", 100, 50_000),
        rate: args.number("--rate", 100, 5_000),
        watches: args.number("--watches", 5, 500),
        lifetime: interval / 2,
    };
    // The load has a thread of its own, so it goes on while this one waits for a server to start.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.expect("create the runtime").block_on(async {
        let mut members = prepare_cluster_in(&args.data, &args.actd, args.number("--members", 3, 1));
        for member in &mut members {
            member.add_flags(&FLAGS);
            member.start_timeout = START_TIMEOUT;
        }
        start_all(&mut members);
        let load = Load::connect(&members, sizes).await;
        let (mut run, start) = (Run { args, sizes, members, load, interval }, Instant::now());
        run.load.fill().await;
        println!("{} keys written in {:.0?}; {}", sizes.objects, start.elapsed(), run.resources());
        run.restart("restart after kill -9, right after the last of them").await;
        run.steady_load().await;
        run.new_member().await;
    });
}

impl Run {
    fn resources(&self) -> String {
        let member = &self.members[0];
        let [memory, disk] = [memory_bytes(member.pid(), "VmRSS:"), store_bytes(member)].map(|bytes| bytes / 1e9);
        format!("memory {memory:.2} GB, store on disk {disk:.2} GB")
    }

    /// Kills the leader, and starts it again.
    async fn restart(&mut self, name: &str) {
        let leader = self.leader().await;
        self.members[leader].kill();
        let start = Instant::now();
        self.members[leader].restart();
        let time = start.elapsed();
        self.expect_all_objects(&self.members[leader]).await;
        println!("{name}: {time:.1?} (goal: 4 s); {}", self.resources());
    }

    async fn leader(&self) -> usize {
        for (position, member) in self.members.iter().enumerate().cycle() {
            let status = Client::connect(member).await.maintenance.status(StatusRequest {}).await;
            let status = status.expect("the member responds").into_inner();
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                return position;
            }
        }
        unreachable!("there is a member")
    }

    async fn expect_all_objects(&self, member: &Server) {
        let count = RangeRequest { count_only: true, serializable: true, ..get_range("/registry/", "/registry0") };
        common::eventually_async(async || {
            let found = Client::connect(member).await.range(count.clone()).await.map_err(|e| e.to_string())?.count;
            (found as usize >= self.sizes.objects).then_some(()).ok_or(format!("only {found} keys"))
        })
        .await;
    }

    /// Like the API server, each compaction keeps the revisions of one interval.
    async fn steady_load(&mut self) {
        let revision = async |load: &Load| load.range(get("/")).await.header.expect("a header").revision;
        let (tasks, mut compact_at) = (self.load.start(), revision(&self.load).await);
        let disk = DiskProbe::start(&self.args.data);
        println!(
            "\ngoals: p99 of writes below 50 ms; no write or get above 500 ms, unless the disk stalls; flat memory and disk"
        );
        for number in 1..=self.args.number("--intervals", 2, 6) {
            let (start, threads) = (Instant::now(), ThreadTimes::read(self.members[0].pid()));
            let request = CompactionRequest {
                revision: std::mem::replace(&mut compact_at, revision(&self.load).await),
                physical: true,
            };
            // The first compaction has nothing to remove, and a repeated one is refused.
            let compaction = self.load.send(|mut client| async move { Ok(client.kv.compact(request).await) });
            let compaction_time =
                compaction.await.map_or_else(|e| e.message().to_owned(), |_| format!("{:.1?}", start.elapsed()));
            sleep(self.interval.saturating_sub(start.elapsed())).await;
            let mut record = self.load.take_record();
            let [events, listed] = [&self.load.events, &self.load.listed].map(|count| count.swap(0, Relaxed));
            println!(
                "interval {number}: {:.0} writes/s, p99 {} ms, longest {} ms; longest get {} ms; longest stall of the disk {:.0?}; \
                 compaction {compaction_time}; {}; {events} events, {listed} listed keys, {} retries",
                record.writes.len() as f64 / start.elapsed().as_secs_f64(),
                millis(&mut record.writes, 99),
                millis(&mut record.writes, 100),
                millis(&mut record.gets, 100),
                disk.take_longest(),
                self.resources(),
                record.retries,
            );
            let threads = ThreadTimes::read(self.members[0].pid()).since(&threads).into_iter();
            let micros = threads.map(|(name, time)| (name, time.as_secs_f64() * 1e6 / record.writes.len() as f64));
            let busy: Vec<_> =
                micros.filter(|(_, us)| *us >= 0.1).map(|(name, us)| format!("{name} {us:.1}")).collect();
            println!("  CPU µs per write, by thread: {}", busy.join(", "));
        }
        // A single member cannot serve the load while it is down.
        let tasks = (self.members.len() > 1).then_some(tasks);
        self.restart("\nrestart after kill -9 of the leader, at the end of an interval").await;
        if tasks.is_some() {
            println!("  longest write meanwhile: {} ms", millis(&mut self.load.take_record().writes, 100));
        }
    }

    async fn new_member(&mut self) {
        let _tasks = self.load.start_leases(JOIN_RATE.min(self.sizes.rate));
        // The connections are opened again, and the member saves its index.
        sleep(self.args.round_time * 3).await;
        self.load.take_record();
        sleep(self.args.round_time * 3).await;
        let (p99_before, start) = (millis(&mut self.load.take_record().writes, 99), Instant::now());
        let mut new = Server::prepare_in(&self.args.data, &self.args.actd, &FLAGS);
        new.start_timeout = START_TIMEOUT;
        let url = format!("http://127.0.0.1:{}", new.peer_port);
        let add = MemberAddRequest { peer_urls: vec![url.clone()], is_learner: true };
        let added = self.load.send(|mut client| {
            let add = add.clone();
            async move { client.cluster.member_add(add).await }
        });
        let added = added.await.into_inner();
        let id = added.member.expect("the response contains the member").id;
        let others = added.members.iter().filter(|member| member.id != id);
        let others = others.map(|member| format!("{}={}", member.name, member.peer_urls[0]));
        new.join("new", &others.chain([format!("new={url}")]).collect::<Vec<_>>().join(","));
        self.load
            .send(|mut client| async move { client.cluster.member_promote(MemberPromoteRequest { id }).await })
            .await;
        let (time, p99) = (start.elapsed(), millis(&mut self.load.take_record().writes, 99));
        self.expect_all_objects(&new).await;
        println!("a new member votes after {time:.1?} (goal: 60 s); p99 of writes {p99_before} → {p99} ms (goal: 2 ×)");
    }
}

fn millis(times: &mut [Duration], percent: usize) -> String {
    times.sort_unstable();
    let time = times.get(times.len().saturating_sub(1) * percent / 100);
    format_number(time.map_or(f64::NAN, |time| time.as_secs_f64() * 1e3))
}
