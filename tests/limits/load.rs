//! A load of puts.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use common::{Client, Server, calls::put, eventually};
use tokio::runtime::Runtime;

const CLIENTS: usize = 24;

/// Clients that repeat a put until this value is dropped.
pub struct Load {
    answered: Arc<AtomicU64>,
    _runtime: Runtime,
}

impl Load {
    pub fn of_puts(server: &Server) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (client, answered) = (runtime.block_on(Client::connect(server)), Arc::<AtomicU64>::default());
        for _ in 0..CLIENTS {
            let (mut client, answered) = (client.clone(), answered.clone());
            runtime.spawn(async move {
                loop {
                    answered.fetch_add(client.put(put("key", vec![0; 1_000])).await.is_ok().into(), Relaxed);
                }
            });
        }
        Self { answered, _runtime: runtime }
    }

    pub fn wait_for_answers(&self, count: u64) {
        let goal = self.answered.load(Relaxed) + count;
        eventually("answers", || self.answered.load(Relaxed) >= goal);
    }
}
