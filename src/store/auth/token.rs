//! Auth tokens. A client receives a token when it logs in with its password, and sends the token with each call.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use imbl::OrdMap;

use super::{Auth, Error, User, jwt::Jwt};

/// The token provider, as set with `--auth-token`. All members must use the same provider.
pub enum TokenProvider {
    /// No tokens are issued, so no user can log in.
    Disabled,
    Simple(SimpleTokens),
    Jwt(Box<Jwt>),
}

impl TokenProvider {
    /// Creates the provider from the value of `--auth-token`. `simple_ttl` is the value of `--auth-token-ttl`.
    /// `read_file` reads the key files for JSON web tokens.
    pub fn new(
        flag: &str,
        simple_ttl: Duration,
        now: Instant,
        read_file: impl Fn(&str) -> io::Result<Vec<u8>>,
    ) -> Result<Self, String> {
        let (kind, rest) = flag.split_once(',').map_or((flag, None), |(kind, rest)| (kind, Some(rest)));
        let mut options: Vec<(&str, &str)> = Vec::new();
        for option in rest.into_iter().flat_map(|rest| rest.split(',')) {
            let pair = option.split_once('=').filter(|(_, value)| !value.contains('='));
            let (name, value) = pair.ok_or_else(|| format!("{option:?} is not of the form name=value"))?;
            if options.iter().any(|(known, _)| *known == name) {
                return Err(format!("{name} is set twice"));
            }
            options.push((name, value));
        }
        match kind {
            "" => Ok(Self::Disabled),
            "simple" => Ok(Self::Simple(SimpleTokens::new(simple_ttl, now))),
            "jwt" => Ok(Self::Jwt(Box::new(Jwt::new(&options, read_file)?))),
            _ => Err(format!("unknown token provider {kind:?} (must be simple or jwt)")),
        }
    }

    /// Returns the user that a token was issued to. `auth` is the newest state of this member, and `unix_secs` the
    /// current time.
    pub fn user(&self, token: &str, auth: &Auth, now: Instant, unix_secs: u64) -> Result<User, Error> {
        let simple_user = match self {
            Self::Disabled => None,
            Self::Simple(tokens) => tokens.user(token, now),
            Self::Jwt(jwt) => return jwt.user(token, auth, unix_secs),
        };
        Ok(User::Named { name: simple_user.ok_or(Error::InvalidToken)?, revision: None })
    }

    /// Returns whether another member may have issued a token that this member does not know yet, because it has only
    /// applied the log up to `applied_index`.
    pub fn may_be_newer(&self, token: &str, applied_index: u64) -> bool {
        let Self::Simple(_) = self else { return false };
        let Some((letters, index)) = split_token(token) else { return false };
        let is_well_formed =
            letters.len() == LETTERS_PER_TOKEN && letters.bytes().all(|byte| byte.is_ascii_alphabetic());
        is_well_formed && (applied_index..applied_index + MISSING_ENTRIES_MAX).contains(&index)
    }

    /// Updates the tokens after log entries were applied. JSON web tokens need no update.
    pub fn update(&self, changes: &[TokenChange], now: Instant) {
        if let Self::Simple(tokens) = self
            && !changes.is_empty()
        {
            tokens.update(changes, now);
        }
    }
}

/// How an applied log entry changes the simple tokens of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenChange {
    Issued {
        token: String,
        user: String,
    },
    /// The user was deleted or has a new password. All tokens of the user become invalid.
    Revoked {
        user: String,
    },
    /// All tokens become invalid.
    Cleared,
    /// Frees the memory of tokens from [`SimpleTokens::find_expired`]. No log entry causes this.
    Expired(Vec<Arc<str>>),
}

/// Number of random letters in a simple token.
const LETTERS_PER_TOKEN: usize = 16;
/// A member that lacks more log entries than this rejects the newest tokens. Their users log in again. Without this
/// limit, a member would have to ask the leader about every forged token with a high index.
const MISSING_ENTRIES_MAX: u64 = 100_000;

/// Simple tokens consist of random letters, a dot, and the index of a log entry. Each member keeps all tokens and their
/// users in memory.
///
/// A login is a log entry. Every member adds the token when it applies this entry, so the token is valid on all
/// members. A token expires on a member if no call with this token arrives there within the TTL. Looking up a token
/// takes no lock. Only the applier adds and removes tokens.
pub struct SimpleTokens {
    ttl_ms: u64,
    start_time: Instant,
    /// The logins, by the letters of their tokens. The key does not include the index after the dot, because members
    /// with different versions of etcd add different indexes to the same letters.
    logins: ArcSwap<OrdMap<Arc<str>, Arc<Login>>>,
}

struct Login {
    user: Arc<str>,
    /// Expiry time, in milliseconds after `start_time`.
    expires_ms: AtomicU64,
}

impl SimpleTokens {
    pub fn new(ttl: Duration, now: Instant) -> Self {
        Self { ttl_ms: ttl.as_millis() as u64, start_time: now, logins: ArcSwap::default() }
    }

    /// Returns the user of a token that has not expired, and postpones the token's expiry.
    fn user(&self, token: &str, now: Instant) -> Option<Arc<str>> {
        let (letters, _) = split_token(token)?;
        let logins = self.logins.load();
        let login = logins.get(letters)?;
        let now_ms = self.millis_since_start(now);
        if login.expires_ms.load(Relaxed) <= now_ms {
            return None;
        }
        login.expires_ms.fetch_max(now_ms + self.ttl_ms, Relaxed);
        Some(login.user.clone())
    }

    fn update(&self, changes: &[TokenChange], now: Instant) {
        let now_ms = self.millis_since_start(now);
        let mut logins = OrdMap::clone(&self.logins.load());
        for change in changes {
            match change {
                TokenChange::Issued { token, user } => {
                    if let Some((letters, _)) = split_token(token) {
                        let login = Login { user: user.as_str().into(), expires_ms: (now_ms + self.ttl_ms).into() };
                        logins.insert(letters.into(), Arc::new(login));
                    }
                }
                TokenChange::Revoked { user } => {
                    for letters in find_tokens(&logins, |login| *login.user == **user) {
                        logins.remove(&letters);
                    }
                }
                TokenChange::Cleared => logins.clear(),
                TokenChange::Expired(expired) => {
                    for letters in expired {
                        // Check again, because a call may have postponed the expiry since the search.
                        if logins.get(letters).is_some_and(|login| login.expires_ms.load(Relaxed) <= now_ms) {
                            logins.remove(letters);
                        }
                    }
                }
            }
        }
        self.logins.store(Arc::new(logins));
    }

    pub fn is_empty(&self) -> bool {
        self.logins.load().is_empty()
    }

    /// Returns the letters of the expired tokens. Reads all tokens, so the applier leaves this to others.
    pub fn find_expired(&self, now: Instant) -> Vec<Arc<str>> {
        let now_ms = self.millis_since_start(now);
        find_tokens(&self.logins.load(), |login| login.expires_ms.load(Relaxed) <= now_ms)
    }

    fn millis_since_start(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.start_time).as_millis() as u64
    }
}

/// Returns the random part of each token whose login meets a condition.
fn find_tokens(logins: &OrdMap<Arc<str>, Arc<Login>>, matches: impl Fn(&Login) -> bool) -> Vec<Arc<str>> {
    logins.iter().filter(|(_, login)| matches(login)).map(|(letters, _)| letters.clone()).collect()
}

/// Splits a simple token into its letters and its index. Returns `None` if it is malformed.
fn split_token(token: &str) -> Option<(&str, u64)> {
    let (letters, index) = token.split_once('.')?;
    let is_number = index.bytes().all(|byte| byte.is_ascii_digit());
    if letters.is_empty() || !is_number { None } else { Some((letters, index.parse().ok()?)) }
}

/// Returns the letters for a new token. `random` returns one random byte for each call.
pub fn random_letters(random: impl FnMut() -> u8) -> String {
    const ALPHABET: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
    // Use only bytes below 208, which is 4 times 52. Otherwise some letters would be more likely than others.
    let is_fair = |byte: &u8| usize::from(*byte) < 256 / ALPHABET.len() * ALPHABET.len();
    let bytes = std::iter::repeat_with(random).filter(is_fair).take(LETTERS_PER_TOKEN);
    bytes.map(|byte| char::from(ALPHABET[usize::from(byte) % ALPHABET.len()])).collect()
}

#[cfg(test)]
mod tests {

    use super::*;

    const TTL: Duration = Duration::from_secs(300);

    fn issued(token: &str, user: &str) -> TokenChange {
        TokenChange::Issued { token: token.into(), user: user.into() }
    }

    // Reference: semantics.md
    #[test]
    fn simple_tokens_expire_or_are_revoked_with_their_user() {
        let start = Instant::now();
        let time_at = |secs| start + Duration::from_secs(secs);
        let tokens = SimpleTokens::new(TTL, start);
        let user = |token: &str, secs| tokens.user(token, time_at(secs)).map(|name| name.to_string());
        tokens.update(&[issued("aaa.5", "alice"), issued("bbb.5", "bob"), issued("ccc.6", "alice")], start);
        assert_eq!(user("aaa.5", 299).as_deref(), Some("alice"));
        assert_eq!(user("aaa.5", 598).as_deref(), Some("alice"), "each use postpones the expiry");
        assert_eq!(user("bbb.5", 300), None);
        assert_eq!(user("bbb.5", 0).as_deref(), Some("bob"));
        tokens.update(&[TokenChange::Expired(tokens.find_expired(time_at(599)))], time_at(599));
        assert_eq!(tokens.logins.load().len(), 1);
        assert_eq!(user("bbb.5", 0), None, "the token was removed");

        tokens.update(&[issued("ddd.7", "bob"), TokenChange::Revoked { user: "alice".into() }], time_at(600));
        assert_eq!(user("aaa.5", 600), None);
        assert_eq!(user("ddd.7", 600).as_deref(), Some("bob"));
        tokens.update(&[TokenChange::Cleared], time_at(600));
        assert_eq!(user("ddd.7", 600), None);
    }

    #[test]
    fn malformed_tokens_are_invalid() {
        let now = Instant::now();
        let tokens = SimpleTokens::new(TTL, now);
        // An etcd member that uses JSON web tokens also writes its logins into the log, but without letters. These
        // logins must not create valid tokens.
        tokens.update(&[issued(".5", "root"), issued("aaa.5", "root")], now);
        for token in ["", ".", ".5", "aaa", "aaa.", "aaa.x", "aaa.+5", "aaa.5.5", "aa.5", "aaa.99999999999999999999"] {
            assert!(tokens.user(token, now).is_none(), "{token:?}");
        }
        assert!(tokens.user("aaa.5", now).is_some());
    }

    #[test]
    fn only_well_formed_tokens_of_the_newest_logins_can_be_unknown() {
        let simple = TokenProvider::Simple(SimpleTokens::new(TTL, Instant::now()));
        for (token, expected) in [
            ("abcdefghijklmnOP.7", true),
            ("abcdefghijklmnOP.100000", true),
            ("abcdefghijklmnOP.6", false),
            ("abcdefghijklmnOP.99999999999", false),
            ("abcdefghijklmnO1.7", false),
            ("abcdefghijklmnO.7", false),
            ("x.99999999999", false),
            ("x", false),
        ] {
            assert_eq!(simple.may_be_newer(token, 7), expected, "{token}");
        }
        assert!(!TokenProvider::Disabled.may_be_newer("abcdefghijklmnOP.7", 7));
    }

    #[test]
    fn letters_are_random_and_unbiased() {
        let mut next = 0;
        let mut bytes = || {
            next += 1;
            (next - 1) as u8
        };
        assert_eq!(random_letters(&mut bytes), "abcdefghijklmnop");
        let mut high = [255, 208, 207].into_iter().cycle();
        assert_eq!(random_letters(|| high.next().unwrap()), "ZZZZZZZZZZZZZZZZ");
    }

    #[test]
    fn auth_token_flag_selects_the_provider() {
        let read = |_: &str| Err(io::Error::other("no file"));
        let new = |flag: &str| TokenProvider::new(flag, TTL, Instant::now(), read);
        assert!(matches!(new(""), Ok(TokenProvider::Disabled)));
        assert!(matches!(new("simple"), Ok(TokenProvider::Simple(_))));
        for (flag, error) in [
            ("x", "unknown token provider"),
            ("simple,a", "name=value"),
            ("simple,a=b=c", "name=value"),
            ("simple,a=b,a=c", "a is set twice"),
            ("jwt", "sign-method"),
        ] {
            let found = new(flag).err().unwrap_or_default();
            assert!(found.contains(error), "{flag}: {found}");
        }
    }
}
