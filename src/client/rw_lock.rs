//! A read-write lock for processes: many readers or one writer. The lock is fair: a new reader waits if a writer is
//! already waiting.

use super::{Error, Session, candidate::Candidate, requests::session_key};

/// The access of one session to a read-write lock.
#[derive(Debug)]
pub struct RwLock<'a> {
    reader: Candidate<'a>,
    writer: Candidate<'a>,
}

impl<'a> RwLock<'a> {
    pub fn new(session: &'a Session, name: impl AsRef<[u8]>) -> Self {
        let prefix = |kind: &str| [name.as_ref(), b"/", kind.as_bytes()].concat();
        Self {
            reader: Candidate::new(session, session_key(session, &prefix("read/")), prefix("write/")),
            writer: Candidate::new(session, session_key(session, &prefix("write/")), prefix("")),
        }
    }

    /// Locks for reading: waits until no other session has the lock for writing. Returns a fencing token, see
    /// [`super::Mutex::fencing_token`].
    pub async fn read(&mut self) -> Result<i64, Error> {
        // Release the lock if this session already has it. Otherwise the session would wait for itself.
        self.unlock().await?;
        self.reader.acquire().await.map(|(revision, _)| revision)
    }

    /// Locks for writing: waits until no other session has the lock. Returns a fencing token, see
    /// [`super::Mutex::fencing_token`].
    pub async fn write(&mut self) -> Result<i64, Error> {
        self.unlock().await?;
        self.writer.acquire().await.map(|(revision, _)| revision)
    }

    /// Releases the lock, or stops waiting for it.
    pub async fn unlock(&mut self) -> Result<(), Error> {
        self.reader.withdraw().await?;
        self.writer.withdraw().await
    }
}
