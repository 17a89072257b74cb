//! The calls that most programs need: read, write and delete keys.

use super::{
    Client, Error,
    requests::{decoded, first_key},
};
use crate::pb::{
    etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest},
    record::KeyValue,
};

impl Client {
    /// Reads a key. Returns `None` if it does not exist.
    pub async fn get(&self, key: impl Into<RangeRequest>) -> Result<Option<KeyValue>, Error> {
        first_key(&self.range(key.into()).await?)
    }

    /// Reads several keys, for example those with a prefix:
    ///
    /// ```no_run
    /// # async fn example(client: actd_client::Client) -> Result<(), actd_client::Error> {
    /// use actd_client::RangeRequest;
    ///
    /// for user in client.list(RangeRequest::prefix("users/").with_limit(10)).await? {
    ///     println!("{:?}: {}", user.key, user.as_str()?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn list(&self, keys: RangeRequest) -> Result<Vec<KeyValue>, Error> {
        self.range(keys).await?.kvs.iter().map(decoded).collect()
    }

    /// Writes a key, and returns the revision of this change. [`Self::put_with`] has options, such as a lease.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<i64, Error> {
        let response = self.put_with(PutRequest::new(key, value)).await?;
        Ok(response.header.map_or(0, |header| header.revision))
    }

    /// Deletes a key, or several with [`DeleteRangeRequest::prefix`]. Returns how many keys existed.
    pub async fn delete(&self, keys: impl Into<DeleteRangeRequest>) -> Result<i64, Error> {
        Ok(self.delete_range(keys.into()).await?.deleted)
    }
}
