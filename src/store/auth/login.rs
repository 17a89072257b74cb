//! Checks passwords, and caches the results.
//!
//! bcrypt takes about 50 ms of CPU time for each password, so clients that log in repeatedly would keep a core busy.
//! The member therefore remembers which passwords were correct and which were wrong. Only passwords that are not in
//! this cache are checked with bcrypt.
//!
//! The cache contains no passwords. Its keys are digests of a password together with the stored hash that it was
//! compared with. The digests use a random key that exists only in the memory of this process. When a user's password
//! changes, the stored hash changes, so the cache never accepts the old password.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use aws_lc_rs::hmac;
use base64::{Engine, prelude::BASE64_STANDARD};
use quick_cache::sync::Cache;

use super::{Error, TokenProvider};

/// Maximum length of a password. bcrypt would ignore all bytes after this length.
pub const PASSWORD_BYTES_MAX: usize = 72;
/// Maximum number of cached results. Results for passwords that are used repeatedly stay in the cache, even if an
/// attacker tries many wrong passwords.
const CACHED_RESULTS_MAX: usize = 10_000;

/// Maximum number of passwords that wait to be checked, for each pair of user and source. Checking all of them takes
/// one or two seconds.
const WAITING_PASSWORDS_PER_USER_MAX: usize = 40;
/// Maximum number of passwords that wait to be checked. A check takes about 50 ms, so clients would time out in a
/// longer queue. Sources share this number equally.
const WAITING_PASSWORDS_MAX: usize = 200;

type Digest = [u8; 32];
/// Number of passwords that wait to be checked.
type WaitingCounts = BTreeMap<WaitingKey, usize>;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct WaitingKey {
    /// The id of the request's owner, which for a login is usually the client's address.
    source: u64,
    user: String,
}

pub struct Logins {
    pub tokens: TokenProvider,
    bcrypt_cost: u32,
    digest_key: hmac::Key,
    /// Cached results: whether the password with this digest is correct.
    results: Cache<Digest, bool>,
    waiting: Arc<Mutex<WaitingCounts>>,
}

impl Logins {
    /// `digest_key` protects the digests of passwords and must be random.
    pub fn new(tokens: TokenProvider, bcrypt_cost: u32, digest_key: &[u8; 32]) -> Self {
        let digest_key = hmac::Key::new(hmac::HMAC_SHA256, digest_key);
        Self { tokens, bcrypt_cost, digest_key, results: Cache::new(CACHED_RESULTS_MAX), waiting: Arc::default() }
    }

    /// Returns whether a password matches the stored hash. If the result is not cached, this function awaits `check`,
    /// which must call [`check_password`]. Concurrent logins with the same password share one check, so that many
    /// clients of one user can log in at the same time after a restart.
    pub async fn is_password_correct<E>(
        &self,
        hash: &[u8],
        password: &str,
        check: impl Future<Output = Result<bool, E>>,
    ) -> Result<bool, E> {
        self.results.get_or_insert_async(&self.digest(hash, password), check).await
    }

    /// Registers a password that waits to be checked. It counts as waiting until the returned value is dropped. Returns
    /// `None` if too many passwords from this source are waiting already.
    pub fn add_waiting_password(&self, source: u64, user: &str) -> Option<WaitingPassword> {
        let key = WaitingKey { source, user: user.to_owned() };
        let mut waiting = lock(&self.waiting);
        let is_full = waiting.values().sum::<usize>() >= WAITING_PASSWORDS_MAX;
        if is_full && count_from(&waiting, source) >= fair_share(&waiting, source) {
            return None;
        }
        let count = waiting.entry(key.clone()).or_default();
        if *count >= WAITING_PASSWORDS_PER_USER_MAX {
            return None;
        }
        *count += 1;
        Some(WaitingPassword { waiting: self.waiting.clone(), key })
    }

    fn digest(&self, hash: &[u8], password: &str) -> Digest {
        let mut digest = hmac::Context::with_key(&self.digest_key);
        // The length makes the boundary between hash and password unambiguous.
        digest.update(&hash.len().to_be_bytes());
        digest.update(hash);
        digest.update(password.as_bytes());
        digest.sign().as_ref().try_into().expect("a SHA-256 digest has 32 bytes")
    }

    /// Returns the bcrypt hash of a new password, encoded in base64 for the request that stores it. Takes as long as
    /// [`check_password`].
    pub fn hash_password(&self, password: &str) -> Result<String, Error> {
        let parts = bcrypt::hash_with_result(password, self.bcrypt_cost).map_err(|_| Error::UnusablePassword)?;
        Ok(BASE64_STANDARD.encode(parts.format_for_version(bcrypt::Version::TwoA)))
    }
}

fn lock(waiting: &Mutex<WaitingCounts>) -> MutexGuard<'_, WaitingCounts> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

fn count_from(waiting: &WaitingCounts, source: u64) -> usize {
    waiting.iter().filter(|(key, _)| key.source == source).map(|(_, count)| count).sum()
}

/// Returns how many passwords of `source` may wait if the sources share [`WAITING_PASSWORDS_MAX`] equally.
fn fair_share(waiting: &WaitingCounts, source: u64) -> usize {
    let sources: BTreeSet<u64> = waiting.keys().map(|key| key.source).chain([source]).collect();
    WAITING_PASSWORDS_MAX / sources.len()
}

/// A password that waits to be checked. Counts towards the limits until it is dropped.
pub struct WaitingPassword {
    waiting: Arc<Mutex<WaitingCounts>>,
    key: WaitingKey,
}

impl Drop for WaitingPassword {
    fn drop(&mut self) {
        let mut waiting = lock(&self.waiting);
        if let Some(count) = waiting.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                waiting.remove(&self.key);
            }
        }
    }
}

/// Compares a password with the stored hash. This takes about 50 ms, so it must run on a thread for blocking work.
pub fn check_password(hash: &[u8], password: &str) -> bool {
    std::str::from_utf8(hash).is_ok_and(|hash| bcrypt::verify(password, hash).unwrap_or(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the password is correct, and whether it was checked with bcrypt.
    async fn check(logins: &Logins, hash: &[u8], password: &str) -> (bool, bool) {
        let mut used_bcrypt = false;
        let check = async {
            used_bcrypt = true;
            Ok::<_, ()>(check_password(hash, password))
        };
        (logins.is_password_correct(hash, password, check).await.unwrap(), used_bcrypt)
    }

    #[tokio::test]
    async fn results_are_cached_for_each_pair_of_hash_and_password() {
        let logins = Logins::new(TokenProvider::Disabled, 4, &[7; 32]);
        let hash = |password: &str| BASE64_STANDARD.decode(logins.hash_password(password).unwrap()).unwrap();
        let (old, new, changed) = (hash("secret"), hash("secret"), hash("other"));
        assert!(old.starts_with(b"$2a$04$"));
        assert_ne!(old, new, "each hash has a salt of its own");
        for (hash, password, expected) in [
            (&old, "secret", (true, true)),
            (&old, "other", (false, true)),
            (&old, "secret", (true, false)),
            (&old, "other", (false, false)),
            (&old, "secre", (false, true)),
            (&old, "", (false, true)),
            (&new, "secret", (true, true)),
            (&changed, "other", (true, true)),
            (&changed, "secret", (false, true)),
        ] {
            assert_eq!(check(&logins, hash, password).await, expected, "{password}");
        }
    }

    #[tokio::test]
    async fn concurrent_logins_share_a_check_and_repeat_it_after_an_error() {
        let logins = Logins::new(TokenProvider::Disabled, 4, &[7; 32]);
        let checks = std::cell::Cell::new(0);
        let login = || {
            logins.is_password_correct(b"hash", "secret", async {
                checks.set(checks.get() + 1);
                tokio::task::yield_now().await;
                if checks.get() == 1 { Err("too many requests") } else { Ok(true) }
            })
        };
        let results = tokio::join!(login(), login(), login());
        assert_eq!(results, (Err("too many requests"), Ok(true), Ok(true)));
        assert_eq!(checks.get(), 2);
    }

    #[test]
    fn waiting_passwords_are_limited_per_user_and_source() {
        let logins = Logins::new(TokenProvider::Disabled, 4, &[7; 32]);
        let fill = |source, user: &str| -> Vec<_> {
            std::iter::from_fn(|| logins.add_waiting_password(source, user)).collect()
        };
        let mut waiting = fill(1, "root");
        assert_eq!(waiting.len(), WAITING_PASSWORDS_PER_USER_MAX);
        waiting.pop();
        assert_eq!(fill(1, "root").len(), 1);
        for user in 0..10 {
            waiting.extend(fill(1, &user.to_string()));
        }
        assert_eq!(waiting.len(), WAITING_PASSWORDS_MAX, "one source alone may use all places");
        let others: Vec<_> = (0..10).flat_map(|user| fill(2, &user.to_string())).collect();
        assert_eq!(others.len(), WAITING_PASSWORDS_MAX / 2, "another source gets its share");
        drop((waiting, others));
        assert!(lock(&logins.waiting).is_empty());
    }

    // Reference: semantics.md A-11
    #[test]
    fn empty_passwords_can_match_but_empty_hashes_never_do() {
        let logins = Logins::new(TokenProvider::Disabled, 4, &[7; 32]);
        let hash = BASE64_STANDARD.decode(logins.hash_password("").unwrap()).unwrap();
        assert!(check_password(&hash, "") && !check_password(&hash, "x"));
        assert!(!check_password(b"", "") && !check_password(b"\xff", ""));
    }
}
