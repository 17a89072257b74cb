//! A load of puts.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use common::{Client, Server, calls::put, eventually};
use tokio::runtime::Runtime;

const CLIENTS: usize = 24;

/// Clients that repeat a put until this value is dropped.
pub struct Load {
    answered: Arc<AtomicU64>,
    runtime: Runtime,
}

impl Load {
    /// Each client waits for its answer before it sends the next put.
    pub fn of_puts(server: &Server) -> Self {
        let (load, client) = Self::connect(server);
        for _ in 0..CLIENTS {
            let (mut client, answered) = (client.clone(), load.answered.clone());
            load.runtime.spawn(async move {
                loop {
                    put_and_count(&mut client, &answered).await;
                }
            });
        }
        load
    }

    /// Waits for no answer. So writes are always pending, even if a busy machine delays the answers.
    pub fn of_puts_at_intervals(server: &Server) -> Self {
        let (load, client) = Self::connect(server);
        let answered = load.answered.clone();
        load.runtime.spawn(async move {
            let mut ticks = tokio::time::interval(Duration::from_millis(10));
            loop {
                ticks.tick().await;
                let (mut client, answered) = (client.clone(), answered.clone());
                tokio::spawn(async move { put_and_count(&mut client, &answered).await });
            }
        });
        load
    }

    fn connect(server: &Server) -> (Self, Client) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let client = runtime.block_on(Client::connect(server));
        (Self { answered: Arc::default(), runtime }, client)
    }

    pub fn wait_for_answers(&self, count: u64) {
        let goal = self.answered.load(Relaxed) + count;
        eventually("answers", || self.answered.load(Relaxed) >= goal);
    }
}

async fn put_and_count(client: &mut Client, answered: &AtomicU64) {
    answered.fetch_add(client.put(put("key", vec![0; 1_000])).await.is_ok().into(), Relaxed);
}
