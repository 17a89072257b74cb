//! A lock for processes. Waiting sessions get the lock in the order of their requests.

use super::{Error, Session, candidate::Candidate, requests::session_key};
use crate::pb::etcdserverpb::ResponseHeader;

/// The access of one session to a lock.
#[derive(Debug)]
pub struct Mutex<'a> {
    candidate: Candidate<'a>,
    /// The create revision of the session's key if this session holds the lock, otherwise 0.
    revision: i64,
}

impl<'a> Mutex<'a> {
    pub fn new(session: &'a Session, name: impl AsRef<[u8]>) -> Self {
        let prefix = [name.as_ref(), b"/"].concat();
        Self { candidate: Candidate::new(session, session_key(session, &prefix), prefix), revision: 0 }
    }

    /// Returns the key of this session. It exists while the session has the lock or waits for it.
    pub fn key(&self) -> &[u8] {
        &self.candidate.key
    }

    /// Returns a number that is higher for each new owner of the lock; 0 if this session does not have the lock. Send
    /// the number with each request to a service that the lock protects. The service must refuse a number that is lower
    /// than the highest number it has received. Such a request comes from a former owner that does not know yet that
    /// its session has expired.
    pub fn fencing_token(&self) -> i64 {
        self.revision
    }

    /// Waits for the lock. If this call fails or is canceled, repeat it or call [`Mutex::unlock`]. Otherwise the key of
    /// the session may stay, and block the others.
    pub async fn lock(&mut self) -> Result<ResponseHeader, Error> {
        let (revision, header) = self.candidate.acquire().await?;
        self.revision = revision;
        Ok(header)
    }

    /// Acquires the lock if it is free. Returns whether this session has the lock now. After an error, call
    /// [`Mutex::unlock`].
    pub async fn try_lock(&mut self) -> Result<bool, Error> {
        let position = self.candidate.join(b"").await?;
        if position.is_first {
            self.revision = position.record.create_revision;
            return Ok(true);
        }
        self.unlock().await?;
        Ok(false)
    }

    /// Releases the lock, or stops waiting for it. After an error, it is safe to repeat this call or to lock again.
    pub async fn unlock(&mut self) -> Result<(), Error> {
        self.revision = 0;
        self.candidate.withdraw().await
    }
}
