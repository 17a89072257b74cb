//! JSON web tokens (RFC 7519). A member signs a token when a client logs in. Every member can verify the token.

use std::{io, sync::Arc, time::Duration};

use actd_kit::go::GoDuration;
use arc_swap::ArcSwap;
use aws_lc_rs::digest;
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use imbl::OrdMap;
use serde_json::{Value, json};

use super::{Auth, Error, User, signature::Signer};

const DEFAULT_TTL: Duration = Duration::from_secs(300);
/// Limits for the number and the length of cached tokens. The cache takes at most 40 MiB, or about 5 MiB with tokens of
/// typical length.
const CACHED_TOKENS_MAX: usize = 10_000;
const CACHED_TOKEN_BYTES_MAX: usize = 4 << 10;

pub struct Jwt {
    /// Name of the signature algorithm: the field `alg` in the header of each token.
    algorithm: String,
    signer: Signer,
    ttl: Duration,
    /// Cache of tokens whose signatures are valid. Later calls with these tokens need not verify the signatures again.
    /// Cleared when full.
    verified_tokens: ArcSwap<OrdMap<Arc<str>, Claims>>,
}

/// The content of a token.
#[derive(Clone, Debug, PartialEq)]
struct Claims {
    user: Arc<str>,
    /// The auth revision at which the password was checked.
    revision: u64,
    /// Identifies the password with which the user has logged in. Tokens that an etcd member has issued have none.
    password_id: Option<Arc<str>>,
    /// Beginning and end of the token's validity, in seconds since 1970.
    not_before: Option<i64>,
    expires: Option<i64>,
}

impl Jwt {
    /// `options` are the options in the value of `--auth-token`. `read_file` reads the key files.
    pub fn new(options: &[(&str, &str)], read_file: impl Fn(&str) -> io::Result<Vec<u8>>) -> Result<Self, String> {
        let option = |name| options.iter().find(|(known, _)| *known == name).map_or("", |(_, value)| *value);
        for (name, _) in options {
            if !["sign-method", "pub-key", "priv-key", "ttl"].contains(name) {
                tracing::warn!(option = name, "--auth-token has an unknown option");
            }
        }
        let file = |name| match option(name) {
            "" => Ok(None),
            path => read_file(path).map(Some).map_err(|e| format!("cannot read the {name} {path}: {e}")),
        };
        let ttl = match option("ttl") {
            "" => DEFAULT_TTL,
            text => text.parse::<GoDuration>().map_err(|e| format!("the ttl is invalid: {e}"))?.to_std(),
        };
        let algorithm = option("sign-method");
        let signer = Signer::new(algorithm, file("pub-key")?.as_deref(), file("priv-key")?.as_deref())?;
        Ok(Self { algorithm: algorithm.to_owned(), signer, ttl, verified_tokens: ArcSwap::default() })
    }

    /// Creates a token for a user who has logged in. `auth` is the state with which the password was checked.
    pub fn issue(&self, user: &str, auth: &Auth, unix_secs: u64) -> Result<String, Error> {
        let header = json!({ "alg": self.algorithm, "typ": "JWT" });
        let claims = json!({
            "username": user,
            "revision": auth.revision(),
            "password": password_id(auth, user),
            "exp": unix_secs + self.ttl.as_secs(),
        });
        let encode = |part: &Value| BASE64_URL_SAFE_NO_PAD.encode(part.to_string());
        let content = format!("{}.{}", encode(&header), encode(&claims));
        let signature = self.signer.sign(content.as_bytes()).ok_or(Error::VerifyOnly)?;
        Ok(format!("{content}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Returns the user of a token. Fails if the token is invalid, or if the user's password has changed since the
    /// token was issued. etcd is less strict: for some calls of users with the role `root`, it still accepts a token
    /// after the password has changed.
    pub fn user(&self, token: &str, auth: &Auth, unix_secs: u64) -> Result<User, Error> {
        let Claims { user, revision, password_id: id, .. } =
            self.valid_claims(token, unix_secs).ok_or(Error::InvalidToken)?;
        // If the token is newer than `auth`, do not compare the passwords: this member has not applied all changes yet.
        if let Some(id) = id
            && revision < auth.revision()
            && password_id(auth, &user).is_some_and(|current| *current != *id)
        {
            return Err(Error::OldRevision);
        }
        Ok(User::Named { name: user, revision: Some(revision) })
    }

    fn valid_claims(&self, token: &str, unix_secs: u64) -> Option<Claims> {
        let now = i64::try_from(unix_secs).ok()?;
        let is_valid = |claims: &Claims| {
            claims.not_before.is_none_or(|time| time <= now) && claims.expires.is_none_or(|time| now < time)
        };
        if let Some(claims) = self.verified_tokens.load().get(token) {
            return is_valid(claims).then(|| claims.clone());
        }
        let claims = self.verify(token).filter(is_valid)?;
        if token.len() <= CACHED_TOKEN_BYTES_MAX {
            self.verified_tokens.rcu(|verified_tokens| {
                let is_full = verified_tokens.len() >= CACHED_TOKENS_MAX;
                let mut verified_tokens = if is_full { OrdMap::new() } else { OrdMap::clone(verified_tokens) };
                verified_tokens.insert(token.into(), claims.clone());
                verified_tokens
            });
        }
        Some(claims)
    }

    fn verify(&self, token: &str) -> Option<Claims> {
        let (content, signature) = token.rsplit_once('.')?;
        let (header, claims) = content.split_once('.')?;
        let decode = |part: &str| BASE64_URL_SAFE_NO_PAD.decode(part).ok();
        let header: Value = serde_json::from_slice(&decode(header)?).ok()?;
        // Accept only the configured algorithm. Otherwise a forged token could choose a weaker one.
        if header["alg"] != *self.algorithm || !self.signer.verify(content.as_bytes(), &decode(signature)?) {
            return None;
        }
        let claims: Value = serde_json::from_slice(&decode(claims)?).ok()?;
        Some(Claims {
            user: claims["username"].as_str()?.into(),
            revision: claims["revision"].as_f64()? as u64,
            password_id: claims["password"].as_str().map(Into::into),
            not_before: parse_time(&claims["nbf"])?,
            expires: parse_time(&claims["exp"])?,
        })
    }
}

/// Returns a text that changes with the password of a user. It does not help to guess the password, because the stored
/// hash contains a long random salt.
fn password_id(auth: &Auth, user: &str) -> Option<String> {
    let digest = digest::digest(&digest::SHA256, &auth.user(user)?.password);
    Some(BASE64_URL_SAFE_NO_PAD.encode(&digest.as_ref()[..12]))
}

/// Reads an optional time from a token. Returns `None` if it is invalid, and `Some(None)` if it is absent. Like etcd's
/// library, treats 0 as absent.
fn parse_time(claim: &Value) -> Option<Option<i64>> {
    match claim {
        Value::Null => Some(None),
        claim => Some(Some(claim.as_f64()? as i64).filter(|secs| *secs != 0)),
    }
}

#[cfg(test)]
mod tests {
    use actd_client::pb::etcdserverpb::{AuthUserAddRequest, AuthUserChangePasswordRequest};

    use super::*;
    use crate::storage::WriteBatch;

    const NOW: u64 = 1_700_000_000;
    const INVALID: Result<User, Error> = Err(Error::InvalidToken);

    fn jwt(options: &[(&str, &str)]) -> Jwt {
        Jwt::new(options, |path| Ok(path.as_bytes().to_vec())).unwrap()
    }

    fn sign_claims(jwt: &Jwt, header: &str, claims: &str) -> String {
        let content = [header, claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part)).join(".");
        let signature = jwt.signer.sign(content.as_bytes()).unwrap();
        format!("{content}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
    }

    // Reference: semantics.md A-28, A-29
    #[test]
    fn tokens_are_valid_until_they_expire() {
        let jwt = jwt(&[("sign-method", "HS256"), ("priv-key", "secret"), ("ttl", "1m")]);
        let auth = Auth::default();
        let token = jwt.issue("alice", &auth, NOW).unwrap();
        let alice = User::Named { name: "alice".into(), revision: Some(0) };
        for _ in 0..2 {
            assert_eq!(jwt.user(&token, &auth, NOW + 59), Ok(alice.clone()));
            assert_eq!(jwt.user(&token, &auth, NOW + 60), INVALID, "an expired token is invalid even if it is cached");
        }
        assert_eq!(jwt.user(&token[1..], &auth, NOW), INVALID);
        let other = self::jwt(&[("sign-method", "HS256"), ("priv-key", "other")]);
        assert_eq!(other.user(&token, &auth, NOW), INVALID);
    }

    #[test]
    fn a_token_ends_when_the_password_changes() {
        let jwt = jwt(&[("sign-method", "HS256"), ("priv-key", "secret")]);
        let (mut auth, batch) = (Auth::default(), &mut WriteBatch::default());
        let hashed_password = "JDJh".to_owned();
        let add = AuthUserAddRequest { name: "alice".into(), hashed_password, ..Default::default() };
        auth.add_user(&add, 1, batch).unwrap();
        let old = auth.clone();
        let token = jwt.issue("alice", &old, NOW).unwrap();
        let alice = User::Named { name: "alice".into(), revision: Some(1) };
        auth.add_role("role", batch).unwrap();
        assert_eq!(jwt.user(&token, &auth, NOW), Ok(alice), "another change");
        let hashed_password = "JDJi".to_owned();
        let change = AuthUserChangePasswordRequest { name: "alice".into(), hashed_password, ..Default::default() };
        auth.change_password(&change, 2, batch).unwrap();
        let new = auth;
        assert_eq!(jwt.user(&token, &new, NOW), Err(Error::OldRevision));
        let token = jwt.issue("alice", &new, NOW).unwrap();
        assert!(jwt.user(&token, &old, NOW).is_ok(), "this member has not applied the new password yet");
    }

    // Reference: semantics.md H-52
    #[test]
    fn tokens_with_missing_or_wrong_fields_are_invalid() {
        let jwt = jwt(&[("sign-method", "HS256"), ("priv-key", "secret")]);
        let user = |header: &str, claims: &str| jwt.user(&sign_claims(&jwt, header, claims), &Auth::default(), NOW);
        let header = r#"{"alg":"HS256"}"#;
        assert!(user(header, r#"{"username":"u","revision":1}"#).is_ok());
        assert!(user(header, r#"{"username":"u","revision":1,"exp":1700000001.5,"nbf":1700000000}"#).is_ok());
        for claims in [
            "",
            "[]",
            "null",
            r#"{"revision":1}"#,
            r#"{"username":"u"}"#,
            r#"{"username":1,"revision":1}"#,
            r#"{"username":"u","revision":"1"}"#,
            r#"{"username":"u","revision":1,"exp":"never"}"#,
            r#"{"username":"u","revision":1,"exp":1700000000}"#,
            r#"{"username":"u","revision":1,"nbf":1700000001}"#,
        ] {
            assert_eq!(user(header, claims), INVALID, "{claims}");
        }
        for header in ["", "{}", r#"{"alg":"none"}"#, r#"{"alg":"HS512"}"#] {
            assert_eq!(user(header, r#"{"username":"u","revision":1}"#), INVALID, "{header}");
        }
        for token in ["", ".", "..", "a.b.c", "aaa.5"] {
            assert_eq!(jwt.user(token, &Auth::default(), NOW), INVALID, "{token}");
        }
    }
}
