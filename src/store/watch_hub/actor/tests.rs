//! Tests of the shell, with a real runtime.

use actd_client::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use actd_kit::{
    actor::{Gate, Reader, mailbox::UNCOUNTED_MESSAGES_MAX, tuning::ActorState},
    web::clients::Client,
};
use futures_channel::mpsc;
use tokio_stream::Stream as _;

use super::*;
use crate::{
    apply::{Applier, Hub as _, Settings, View},
    cluster::Version,
    storage::MemStorage,
    watch_hub::{
        HubClient, PublishedViewSender, QUEUED_VIEWS_MAX, Requests, Responses, create_hub_queues,
        hints::{Hint, PrefixId},
        messages::HubSender,
        model::{Model, create_watch_request, events, progress_request},
    },
};

fn loader() -> Arc<Loader> {
    let gate = || Gate::new("test", usize::MAX, usize::MAX);
    Arc::new(Loader::new(Reader::new(1), gate(), actd_kit::memory::FreeMemory::of_process(), 1 << 20))
}

fn any_client() -> StreamClient {
    StreamClient { owner: None, source: Source::MEMBER, memory: Client::unlimited(), may_read: Box::new(|_, _| true) }
}

fn open_view_cell(storage: &Arc<MemStorage>) -> ViewCell {
    let settings = Settings {
        member_id: 1,
        release: Version::new(3, 7, 1),
        min_lease_ttl: 2,
        max_learners: 1,
        persist_lease_checkpoints: false,
        quota_bytes: None,
    };
    ViewCell::new(Applier::open(storage.clone(), settings).unwrap().view())
}

#[tokio::test]
async fn busy_hub_yields_to_other_tasks() {
    let storage = Arc::new(MemStorage::default());
    let cell = open_view_cell(&storage);
    let (sender, client, mailbox) = create_hub_queues("watch_hub", 1 << 20, QUEUED_VIEWS_MAX);
    let hub = run(HubConfig::default(), 1, mailbox, cell.clone(), storage, loader(), |_| {});
    let test = async {
        let _stream = client.open(any_client()).await.expect("the hub is running");
        let view = cell.load().kv.clone();
        for _ in 0..QUEUED_VIEWS_MAX {
            sender.publish(PublishedView::without_changes(view.clone(), 1));
        }
        let mut turns = 0;
        while client.sender.queued_count() > 0 {
            tokio::task::yield_now().await;
            turns += 1;
        }
        assert!(turns > 1, "the hub did not yield while it processed {QUEUED_VIEWS_MAX} views");
    };
    let tasks = tokio::task::LocalSet::new();
    tasks.spawn_local(hub);
    tasks.run_until(test).await;
}

#[tokio::test]
async fn other_tasks_run_while_a_change_is_sent_to_many_streams() {
    const STREAMS: usize = 4 * STREAMS_PER_BURST_MAX;
    let storage = Arc::new(MemStorage::default());
    let (sender, client, mailbox) = create_hub_queues("watch_hub", 1 << 20, QUEUED_VIEWS_MAX);
    let hub = run(HubConfig::default(), 1, mailbox, open_view_cell(&storage), storage, loader(), |_| {});
    let test = async {
        let mut streams = Vec::new();
        for _ in 0..STREAMS {
            let (requests, responses) = client.open(any_client()).await.expect("the hub is running");
            let create = WatchCreateRequest { key: "a".into(), ..Default::default() };
            assert!(requests.send(create_watch_request(create), None).await.is_some());
            streams.push((requests, responses));
        }
        let response_count = || streams.iter().map(|(_, responses)| responses.queue.size_hint().0).sum::<usize>();
        let mut model = Model::new();
        model.put("a", "1");
        let mut old_count = response_count();
        assert_eq!(old_count, STREAMS, "each stream has one response, which reports that the watcher was created");
        sender.publish(model.published_view(1));
        while old_count < 2 * STREAMS {
            tokio::task::yield_now().await;
            let count = response_count();
            assert!(
                count - old_count <= STREAMS_PER_BURST_MAX,
                "{} responses without a turn of other tasks",
                count - old_count
            );
            old_count = count;
        }
    };
    let tasks = tokio::task::LocalSet::new();
    tasks.spawn_local(hub);
    tasks.run_until(test).await;
}

/// A hub with one watcher of the key `a`. It has seen a change of another key, so it wakes only for `a`.
struct SleepingHub {
    model: Model,
    cell: ViewCell,
    sender: PublishedViewSender,
    client: HubClient,
    queue: HubSender,
    requests: Requests,
    responses: Responses,
}

impl SleepingHub {
    async fn test(config: HubConfig, test: impl AsyncFnOnce(&mut Self)) {
        let storage = Arc::new(MemStorage::default());
        let cell = open_view_cell(&storage);
        let (sender, client, mailbox) = create_hub_queues("watch_hub", 1 << 20, QUEUED_VIEWS_MAX);
        let queue = client.sender.clone();
        let tasks = tokio::task::LocalSet::new();
        tasks.spawn_local(run(config, 1, mailbox, cell.clone(), storage, loader(), |_| {}));
        let test = async {
            let (requests, responses) = client.open(any_client()).await.expect("the hub is running");
            let mut hub = Self { model: Model::new(), cell, sender, client, queue, requests, responses };
            hub.watch("a").await;
            hub.put("other").await;
            test(&mut hub).await;
        };
        tokio::time::timeout(Duration::from_secs(10), tasks.run_until(test)).await.expect("the hub responds");
    }

    async fn watch(&mut self, key: &'static str) {
        let create = WatchCreateRequest { key: key.into(), progress_notify: true, ..Default::default() };
        self.requests.send(create_watch_request(create), None).await.expect("the stream is open");
        assert!(self.next().await.created);
    }

    /// Makes a change visible to readers. Returns the message for the hub.
    fn apply(&mut self, key: &str) -> PublishedView {
        self.model.put(key, "");
        let published = self.model.published_view(self.model.view.revision - 1);
        self.cell.publish(Arc::new(View { kv: published.view.clone(), ..View::clone(&self.cell.load()) }));
        published
    }

    fn publish(&self, published: PublishedView) {
        if self.sender.queue(published, true) {
            self.sender.wake();
        }
    }

    /// Publishes a change, and lets the hub run if it was woken.
    async fn put(&mut self, key: &str) {
        let published = self.apply(key);
        self.publish(published);
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
    }

    async fn next(&mut self) -> WatchResponse {
        self.responses.next().await.expect("the stream is open").unwrap()
    }

    async fn expect_progress(&mut self) {
        let response = self.next().await;
        assert_eq!((response.header.unwrap().revision, response.events.len()), (self.model.view.revision, 0));
    }
}

#[tokio::test]
async fn only_watched_keys_wake_the_hub() {
    SleepingHub::test(HubConfig::default(), async |hub| {
        hub.put("b").await;
        assert_eq!(
            (hub.queue.queued_count(), hub.queue.stats.depth()),
            (1, 0),
            "the message is queued, but is no waiting work"
        );
        hub.put("a").await;
        assert_eq!(events(&hub.next().await)[0].kv.key, "a");
        for _ in 0..UNCOUNTED_MESSAGES_MAX {
            hub.put("b").await;
        }
        assert_eq!(hub.queue.queued_count(), UNCOUNTED_MESSAGES_MAX);
        hub.put("b").await;
        assert_eq!(hub.queue.queued_count(), 0, "many messages wake the hub");

        hub.put("b").await;
        hub.watch("b").await;
        hub.put("b").await;
        assert_eq!(events(&hub.next().await)[0].kv.mod_revision, hub.model.view.revision);
    })
    .await;
}

#[tokio::test]
async fn paused_hub_serves_requests_and_sends_events_later() {
    SleepingHub::test(HubConfig::default(), async |hub| {
        hub.queue.stats.set_state(ActorState::Paused);
        hub.put("a").await;
        hub.watch("b").await;
        assert_eq!(hub.queue.queued_count(), 1);
        hub.queue.stats.set_state(ActorState::Running);
        hub.queue.wake();
        assert_eq!(events(&hub.next().await)[0].kv.key, "a");
    })
    .await;
}

#[tokio::test]
async fn progress_requests_do_not_wait_for_a_watched_key() {
    SleepingHub::test(HubConfig::default(), async |hub| {
        hub.put("b").await;
        hub.requests.send(progress_request(), None).await.expect("the stream is open");
        hub.expect_progress().await;

        // The request arrives after a change has become visible, but before the applier sends it.
        let published = hub.apply("b");
        hub.requests.send(progress_request(), None).await.expect("the stream is open");
        hub.publish(published);
        hub.expect_progress().await;
    })
    .await;
}

#[tokio::test]
async fn hints_do_not_wait_for_a_watched_key() {
    SleepingHub::test(HubConfig::default(), async |hub| {
        let (key, range_end) = ("/pods/".into(), "/pods0".into());
        let create = WatchCreateRequest { key, range_end, progress_notify: true, ..Default::default() };
        hub.requests.send(create_watch_request(create), None).await.expect("the stream is open");
        assert!(hub.next().await.created);
        let hint = |hub: &SleepingHub| {
            hub.client.offer_hint(Hint { prefix: PrefixId::of_get(b"/pods"), revision: hub.model.view.revision });
        };
        hub.put("b").await;
        hub.put("b").await;
        hint(hub);
        hub.expect_progress().await;

        // The hint arrives before its revision, as it may from another member.
        let published = hub.apply("b");
        hint(hub);
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        hub.publish(published);
        hub.expect_progress().await;
    })
    .await;
}

#[tokio::test]
async fn periodic_reports_have_the_revision_of_unwatched_changes() {
    SleepingHub::test(HubConfig { progress_interval_ms: 300, ..HubConfig::default() }, async |hub| {
        hub.put("b").await;
        // On a slow machine, there may be earlier reports.
        while let Some(Some(_)) = hub.responses.next().now_or_never() {}
        hub.expect_progress().await;
    })
    .await;
}

#[tokio::test]
async fn requests_of_a_closed_stream_do_not_wait() {
    let storage = Arc::new(MemStorage::default());
    let (_sender, client, mailbox) = create_hub_queues("watch_hub", 1 << 20, QUEUED_VIEWS_MAX);
    let hub = run(HubConfig::default(), 1, mailbox, open_view_cell(&storage), storage, loader(), |_| {});
    let test = async {
        let (requests, responses) = client.open(any_client()).await.expect("the hub is running");
        drop(responses);
        let create = WatchCreateRequest { key: "a".into(), ..Default::default() };
        let sent = requests.send(create_watch_request(create), None);
        assert_eq!(tokio::time::timeout(Duration::from_secs(10), sent).await, Ok(None));
    };
    tokio::select! {
        () = hub => panic!("the hub has stopped"),
        () = test => {}
    }
}

#[tokio::test]
async fn idle_hub_keeps_no_view() {
    let storage = Arc::new(MemStorage::default());
    let cell = open_view_cell(&storage);
    let (_sender, client, mailbox) = create_hub_queues("watch_hub", 1 << 20, QUEUED_VIEWS_MAX);
    let hub = run(HubConfig::default(), 1, mailbox, cell.clone(), storage, loader(), |_| {});
    // Publishes a new view and checks that the old one is released.
    let expect_release_of_old_view = async |when: &str| {
        let old = Arc::downgrade(&cell.load().kv);
        let kv = Arc::new(crate::mvcc::View::clone(&cell.load().kv));
        cell.publish(Arc::new(View { kv, ..View::clone(&cell.load()) }));
        for _ in 0..100 {
            if old.upgrade().is_none() {
                return;
            }
            tokio::task::yield_now().await;
        }
        panic!("the hub keeps an old view {when}");
    };
    let test = async {
        tokio::task::yield_now().await;
        expect_release_of_old_view("before the first stream").await;
        let (responses, _queue) = mpsc::unbounded();
        let (stream_id_tx, stream_id) = oneshot::channel();
        assert!(client.sender.control(HubRequest::Open { client: any_client(), responses, stream_id_tx }));
        let stream = stream_id.await.unwrap();
        assert!(client.sender.control(HubRequest::Close { stream }));
        expect_release_of_old_view("after the last stream").await;
    };
    tokio::select! {
        () = hub => panic!("the hub has stopped"),
        () = test => {}
    }
}
