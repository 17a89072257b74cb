//! Verifies tokens that were changed before or after signing. No token may be valid if its content was not signed.

use std::{
    io,
    sync::LazyLock,
    time::{Duration, Instant},
};

use actd_store::auth::{Auth, TokenProvider};
use aws_lc_rs::hmac;
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};

use crate::{input::Input, memory};

const NOW: u64 = 1_700_000_000;
const SECRET: &str = "secret";

static TOKENS: LazyLock<TokenProvider> = LazyLock::new(|| {
    let read_file = |path: &str| Ok::<_, io::Error>(path.as_bytes().to_vec());
    let flag = format!("jwt,sign-method=HS256,priv-key={SECRET}");
    TokenProvider::new(&flag, Duration::ZERO, Instant::now(), read_file).expect("valid options")
});

const HEADERS: [&str; 6] = [
    r#"{"alg":"HS256","typ":"JWT"}"#,
    r#"{"typ":"JWT","alg":"HS256","kid":"1"}"#,
    r#"{"alg":"none"}"#,
    r#"{"alg":"HS512"}"#,
    r#"{"alg":["HS256"]}"#,
    "{}",
];

/// JSON for the value of a claim.
fn generate_claim_value(input: &mut Input) -> String {
    match input.below(6) {
        0 => "null".into(),
        1 => "\"alice\"".into(),
        2 => input.number().to_string(),
        3 => format!("-{}", input.number()),
        4 => input.choose(&["1e400", "1e308", "-0.5", "1700000000.5", "NaN"]).into(),
        _ => "[".repeat(input.below(300)),
    }
}

fn generate_claims(input: &mut Input) -> String {
    let mut claims: Vec<(&str, String)> =
        vec![("username", "\"alice\"".into()), ("revision", "7".into()), ("exp", (NOW + 9).to_string())];
    if input.one_in(2) {
        let claim = (input.choose(&["nbf", "exp", "username", "revision", "iat"]), generate_claim_value(input));
        let position = input.below(claims.len());
        if input.one_in(2) { claims.push(claim) } else { claims[position] = claim }
    }
    let claims: Vec<String> = claims.into_iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", claims.join(","))
}

fn sign(content: &str) -> String {
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), content.as_bytes());
    format!("{content}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
}

pub fn check_token(input: &mut Input) -> &'static str {
    let header = if input.one_in(2) { input.choose(&HEADERS) } else { HEADERS[0] };
    let mut parts = [header.to_owned().into_bytes(), generate_claims(input).into_bytes()];
    if input.one_in(4) {
        let part = input.below(2);
        input.damage(&mut parts[part]);
    }
    let mut content = parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part)).join(".");
    if input.one_in(8) {
        content += &".".repeat(input.below(1000));
    }
    let mut token = sign(&content);
    if input.one_in(4) {
        let mut bytes = token.into_bytes();
        input.damage(&mut bytes);
        token = String::from_utf8_lossy(&bytes).into_owned();
    }
    // The memory limit depends on the length of the token, because the token cache may keep a copy.
    let memory_max = (64 << 10) + 40 * token.len();
    let auth = Auth::default();
    let user = memory::with_limit(memory_max, || TOKENS.user(&token, &auth, Instant::now(), NOW));
    if user.is_err() {
        return "refused";
    }
    let (content, _) = token.rsplit_once('.').expect("a valid token has a signature");
    assert_eq!(token, sign(content), "a token that was not signed is accepted");
    "accepted"
}
