//! Copies of keys in the memory of a client. They are updated when the keys change.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, sleep},
};
use tonic::Status;

use super::{
    Client, Error, RETRY_PAUSE,
    requests::{decoded, events_of},
};
use crate::pb::{
    etcdserverpb::{RangeRequest, WatchCreateRequest},
    record::KeyValue,
};

/// Maximum pause after an error. The pause doubles with each further error.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);

type Keys = BTreeMap<Bytes, KeyValue>;

/// A background task that is canceled when this value is dropped.
#[derive(Debug)]
pub(super) struct BackgroundTask(pub JoinHandle<()>);

impl Drop for BackgroundTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A copy of a range of keys. It may be slightly outdated, but it contains either all changes of a revision or none of
/// them.
#[derive(Debug)]
pub struct Cache {
    keys: watch::Receiver<Keys>,
    _update_task: BackgroundTask,
}

impl Client {
    /// Copies all keys that begin with `prefix`, and keeps the copy up to date.
    pub async fn cache(&self, prefix: impl AsRef<[u8]>) -> Result<Cache, Error> {
        Cache::new(self.clone(), RangeRequest::prefix(prefix)).await
    }

    /// Reads a setting from the JSON value of a key. The returned [`LiveSetting`] is updated when the key changes.
    pub async fn live_setting<T: DeserializeOwned + Send + Sync + 'static>(
        &self,
        key: impl AsRef<[u8]>,
    ) -> Result<LiveSetting<T>, Error> {
        let mut cache = Cache::new(self.clone(), RangeRequest::from(&key)).await?;
        let name = String::from_utf8_lossy(key.as_ref()).into_owned();
        let first_value = parse_setting(&cache, &name)?;
        let (value_tx, value) = watch::channel(Arc::new(first_value));
        let update_task = BackgroundTask(tokio::spawn(async move {
            while cache.changed().await {
                match parse_setting(&cache, &name) {
                    Ok(value) => _ = value_tx.send(Arc::new(value)),
                    Err(e) => tracing::warn!("a setting keeps its old value, because the new one is invalid: {e}"),
                }
            }
        }));
        Ok(LiveSetting { value, _update_task: update_task })
    }
}

fn parse_setting<T: DeserializeOwned>(cache: &Cache, name: &str) -> Result<T, Error> {
    cache.read(|keys| match keys.values().next() {
        Some(kv) => serde_json::from_slice(kv).map_err(|e| Status::invalid_argument(format!("{name}: {e}")).into()),
        None => Err(Error::KeyNotFound(Status::not_found(format!("{name}: the key does not exist")))),
    })
}

impl Cache {
    async fn new(client: Client, range: RangeRequest) -> Result<Self, Error> {
        let (keys, revision) = read_keys(&client, &range).await?;
        let (keys_tx, keys) = watch::channel(keys);
        let update_task = BackgroundTask(tokio::spawn(async move {
            // The revision of the cached keys. `None` if all keys must be read again: after an error, or if the server
            // has canceled the watch.
            let mut revision = Some(revision);
            let (mut pause, mut logged_error) = (RETRY_PAUSE, None);
            loop {
                let start = Instant::now();
                let result = match revision.take() {
                    Some(revision) => follow_changes(&client, &range, revision, &keys_tx).await,
                    None => read_keys(&client, &range).await.map(|(keys, new_revision)| {
                        revision = Some(new_revision);
                        let _ = keys_tx.send(keys);
                    }),
                };
                if start.elapsed() > RETRY_PAUSE_MAX {
                    // The watch has worked for some time, so earlier errors no longer matter.
                    (pause, logged_error) = (RETRY_PAUSE, None);
                }
                if let Err(error) = result {
                    let error = Some(error.to_string());
                    if error != logged_error {
                        tracing::warn!("cannot update a cache: {}; retrying", error.as_deref().unwrap_or_default());
                        logged_error = error;
                    }
                    sleep(pause).await;
                    pause = (pause * 2).min(RETRY_PAUSE_MAX);
                }
            }
        }));
        Ok(Self { keys, _update_task: update_task })
    }

    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<KeyValue> {
        self.read(|keys| keys.get(key.as_ref()).cloned())
    }

    /// Passes all keys to `look`. Updates of the cache wait until `look` returns.
    pub fn read<T>(&self, look: impl FnOnce(&BTreeMap<Bytes, KeyValue>) -> T) -> T {
        look(&self.keys.borrow())
    }

    /// Waits for the next change of the keys. If they have changed since the last call, returns at once. Returns false
    /// if the runtime shuts down.
    pub async fn changed(&mut self) -> bool {
        self.keys.changed().await.is_ok()
    }
}

async fn read_keys(client: &Client, range: &RangeRequest) -> Result<(Keys, i64), Error> {
    let response = client.range(range.clone()).await?;
    let keys = response.kvs.iter().map(|kv| decoded(kv).map(|kv| (kv.key.clone(), kv))).collect::<Result<_, _>>()?;
    Ok((keys, response.header.map_or(0, |header| header.revision)))
}

/// Applies all changes after `revision` to the cached keys. Returns `Ok` if the server cancels the watch, usually
/// because it has compacted changes that it has not sent yet. Returns an error if the watch fails.
async fn follow_changes(
    client: &Client,
    range: &RangeRequest,
    revision: i64,
    keys_tx: &watch::Sender<Keys>,
) -> Result<(), Error> {
    let mut watch = client.watch_responses(WatchCreateRequest {
        key: range.key.clone(),
        range_end: range.range_end.clone(),
        start_revision: revision + 1,
        ..Default::default()
    });
    loop {
        let response = watch.next().await?;
        if response.canceled {
            return Ok(());
        }
        let events = events_of(&response)?;
        if events.is_empty() {
            continue;
        }
        keys_tx.send_modify(|keys| {
            for event in events {
                match event.value {
                    Some(kv) => _ = keys.insert(event.key, kv),
                    None => _ = keys.remove(&event.key),
                }
            }
        });
    }
}

/// A setting that is stored in a key, and updated when the key changes. Invalid new values are ignored and logged.
#[derive(Debug)]
pub struct LiveSetting<T> {
    value: watch::Receiver<Arc<T>>,
    _update_task: BackgroundTask,
}

impl<T> LiveSetting<T> {
    pub fn current(&self) -> Arc<T> {
        self.value.borrow().clone()
    }

    /// Waits for the next change of the value, and returns the new value. If it has changed since the last call,
    /// returns at once.
    pub async fn changed(&mut self) -> Arc<T> {
        // An error means that the runtime shuts down.
        let _ = self.value.changed().await;
        self.value.borrow_and_update().clone()
    }
}
