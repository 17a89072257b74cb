//! Sends requests to the admin API of any member that answers, or of all members.
//!
//! [`Admin::connect`] asks all endpoints at once for `/actors`, which each member answers without the others. So an
//! endpoint that is frozen delays a command no longer than one that refuses the connection. The answer also lists the
//! members.
//!
//! A client URL can lead to another process than its member, for example `localhost:2379`. So an answer counts for a
//! member only if the process there has the member's ID.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use actd_cli::{
    Exit,
    connect::Target,
    exit::Cause,
    http::{get, parse_json, request},
    names::parse_printable,
};
use actd_client::{
    Client,
    admin::{
        keys::MissingMember,
        load_report::{LoadReport, MemberConnection},
        problems::STEPPED_ASIDE,
    },
};
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use http::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use crate::{connect::Call, output::Format};

/// An endpoint is preferred to the later ones in `--endpoints` if it answers within this time.
const HEAD_START: Duration = Duration::from_millis(300);
/// A learner, or a member that does not serve, is chosen only if no other endpoint answers within this time.
const WAIT_FOR_VOTER: Duration = Duration::from_secs(1);
/// A member counts as missing after this time, unless `--command-timeout` is set.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// [`Admin::reconnect`] logs in again after this time, because tokens expire.
const LOGIN_AGE_MAX: Duration = Duration::from_secs(60);

/// The connection to a member that has answered.
pub(crate) struct Admin {
    call: Call,
    /// Has the endpoints that the user has named.
    target: Target,
    endpoint: String,
    /// The answer of this endpoint to `/actors`, without a login.
    report: LoadReport,
    login: OnceCell<(Instant, Result<Client, Exit>)>,
    /// Whether the password is sent with the requests if the login fails, and with those for another member.
    may_send_password: bool,
}

/// The answers of all members to the same request.
pub(crate) struct Answers<T> {
    /// The name and the answer of each member, in the order of the names.
    pub members: Vec<(String, T)>,
    pub missing: Vec<MissingMember>,
}

impl<T> Answers<T> {
    pub(crate) fn missing_text(&self) -> String {
        missing_text(&self.missing)
    }
}

impl Answers<Value> {
    /// Returns the output for `-w json`. Each member's answer is in the field `field`.
    pub(crate) fn to_json(&self, field: &str) -> Value {
        let members: Vec<_> = self.members.iter().map(|(name, value)| json!({ "name": name, field: value })).collect();
        json!({ "members": members, "missing_members": self.missing })
    }

    pub(crate) fn parse<T: DeserializeOwned>(&self) -> Result<Answers<T>, Exit> {
        let parse = |(name, value): &(String, Value)| match T::deserialize(value) {
            Ok(answer) => Ok((name.clone(), answer)),
            Err(e) => Err(Exit::failed(format!("invalid response from member {name}: {e}"))),
        };
        Ok(Answers {
            members: self.members.iter().map(parse).collect::<Result<_, _>>()?,
            missing: self.missing.clone(),
        })
    }
}

/// Parses an answer of the admin API. Its names are safe to print, unless the command prints JSON, which needs the
/// exact names.
pub(crate) fn parse_answer<T: DeserializeOwned>(call: &Call, body: &[u8]) -> Result<T, Exit> {
    if Format::of(call) == Ok(Format::Json) { parse_json(body) } else { parse_printable(body) }
}

/// Returns a line for each missing member.
pub(crate) fn missing_text(missing: &[MissingMember]) -> String {
    missing.iter().map(|MissingMember { name, reason }| format!("Cannot query member {name}: {reason}\n")).collect()
}

impl Admin {
    /// Chooses one of the endpoints. Fails if none of them answers.
    pub(crate) async fn connect(call: &Call) -> Result<Self, Exit> {
        let target = call.target().await?;
        let (endpoint, report) = choose(call, &target, &target.endpoints).await?;
        Ok(Self { call: call.clone(), target, endpoint, report, login: OnceCell::new(), may_send_password: false })
    }

    /// Chooses a member again, and reads the member list again. Also tries the members that are not in `--endpoints`.
    pub(crate) async fn reconnect(&self) -> Result<Self, Exit> {
        let (call, target) = (self.call.clone(), self.target.clone());
        let (endpoint, report) = choose(&call, &target, &self.known_endpoints()).await?;
        let login = self.login.get().filter(|(time, _)| time.elapsed() < LOGIN_AGE_MAX).cloned();
        Ok(Self {
            call,
            target,
            endpoint,
            report,
            login: OnceCell::new_with(login),
            may_send_password: self.may_send_password,
        })
    }

    /// Sends the password if the login fails. A login needs a quorum, but the limit endpoints check passwords locally.
    pub(crate) fn without_quorum(self) -> Self {
        Self { may_send_password: true, ..self }
    }

    pub(crate) fn has_several_endpoints(&self) -> bool {
        self.target.endpoints.len() > 1
    }

    /// Returns the chosen member's answer to `/actors`, without a login.
    pub(crate) fn report(&self) -> &LoadReport {
        &self.report
    }

    /// Sends a request to the chosen member, once.
    pub(crate) async fn request(&self, method: Method, path: &str, body: String) -> Result<Bytes, Exit> {
        self.send(&self.endpoint, self.log_in().await?, (method, path), body).await
    }

    async fn send(&self, endpoint: &str, client: &Client, page: (Method, &str), body: String) -> Result<Bytes, Exit> {
        Ok(request(self.call.timeout(), &self.target.at(endpoint), Some(client), page, body).await?.into_body())
    }

    /// Sends a request to the member with this name, once.
    pub(crate) async fn request_member(
        &self,
        name: &str,
        method: Method,
        path: &str,
        body: String,
    ) -> Result<Bytes, Exit> {
        let names: Vec<String> = self.report.members.iter().map(name_of).collect();
        let position = names.iter().position(|known| known == name);
        let position = position.ok_or_else(|| {
            Exit::failed(format!("there is no member {name:?}; the members are {}", names.join(", ")))
        })?;
        if names[position + 1..].iter().any(|known| known == name) {
            return Err(Exit::failed(format!(
                "several members have the name {name:?}; start each with a unique --name"
            )));
        }
        if self.report.members[position].is_self {
            return self.request(method, path, body).await;
        }
        let endpoint = self.find_members().await.swap_remove(position);
        let endpoint = endpoint.map_err(|e| Exit::failed(format!("cannot query member {name}: {e}")))?;
        // A member that applies no entries would never learn of a new token.
        match self.client_with_password() {
            Some(client) => self.send(&endpoint, &client?, (method, path), body).await,
            None => self.send(&endpoint, self.log_in().await?, (method, path), body).await,
        }
    }

    /// Asks the chosen member. If it has failed in the meantime, asks another one.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Exit> {
        let body = match self.request(Method::GET, path, String::new()).await {
            Ok(body) => body,
            Err(error) => match self.reconnect().await {
                Ok(other) if other.report.member.id != self.report.member.id => {
                    other.request(Method::GET, path, String::new()).await?
                }
                _ => return Err(error),
            },
        };
        parse_answer(&self.call, &body)
    }

    /// Returns the name of each member with its answer or the reason why there is none, in the order of the names.
    pub(crate) async fn get_bodies_from_all(&self, path: &str) -> Vec<(String, Result<Bytes, String>)> {
        // A login needs a quorum, but operators need these answers most when there is none.
        let (client, endpoints) = tokio::join!(self.log_in(), self.find_members());
        let client = client.ok();
        let ask = async |(member, endpoint): (&MemberConnection, Result<String, String>)| {
            let answer = async {
                get(self.call.timeout(), &self.target.at(&endpoint?), client, path).await.map_err(|exit| exit.text)
            };
            (name_of(member), answer.await)
        };
        let mut results = join_all(self.report.members.iter().zip(endpoints).map(ask)).await;
        results.sort_by(|a, b| a.0.cmp(&b.0));
        results
    }

    /// Asks all members. Fails only if none of them answers.
    pub(crate) async fn get_from_all<T: DeserializeOwned>(&self, path: &str) -> Result<Answers<T>, Exit> {
        let mut answers = Answers { members: Vec::new(), missing: Vec::new() };
        for (name, result) in self.get_bodies_from_all(path).await {
            match result.and_then(|body| parse_answer(&self.call, &body).map_err(|exit| exit.text)) {
                Ok(answer) => answers.members.push((name, answer)),
                Err(reason) => answers.missing.push(MissingMember { name, reason }),
            }
        }
        if answers.members.is_empty() {
            Err(Exit::failed(format!("no member answers\n{}", answers.missing_text().trim_end())))
        } else {
            Ok(answers)
        }
    }

    /// Returns the reason if the login has failed.
    pub(crate) fn login_error(&self) -> Option<&str> {
        self.login.get()?.1.as_ref().err().map(|exit| exit.text.as_str())
    }

    /// Logs in at the first call, if there is a user. The token is valid on all members.
    async fn log_in(&self) -> Result<&Client, Exit> {
        let log_in = || async {
            let began = Instant::now();
            let login = self.call.client_of(self.target.at(&self.endpoint)).await;
            (began, login.or_else(|e| self.client_with_password().unwrap_or(Err(e))))
        };
        self.login.get_or_init(log_in).await.1.as_ref().map_err(Exit::clone)
    }

    /// Returns a client that sends the password instead of a token, if there is one and it may be sent.
    fn client_with_password(&self) -> Option<Result<Client, Exit>> {
        let (name, password) = self.target.user.as_ref().filter(|_| self.may_send_password)?;
        let mut call = self.call.clone();
        call.flags.auth_jwt_token = format!("Basic {}", STANDARD.encode(format!("{name}:{password}")));
        Some(call.lazy_client(Target { user: None, ..self.target.at(&self.endpoint) }))
    }

    /// Returns the chosen endpoint, the other ones in `--endpoints`, and the client URLs of the other members.
    fn known_endpoints(&self) -> Vec<String> {
        let others = self.report.members.iter().filter(|member| !member.is_self);
        // A token that the user sends with TLS must not be sent without it.
        let needs_tls = uses_tls(&self.target, &self.endpoint) && self.sends_token();
        let urls =
            others.flat_map(|member| &member.client_urls).filter(|url| !needs_tls || uses_tls(&self.target, url));
        let mut known = vec![self.endpoint.clone()];
        for endpoint in self.target.endpoints.iter().chain(urls) {
            if !known.iter().any(|other| is_same_endpoint(endpoint, other)) {
                known.push(endpoint.clone());
            }
        }
        known
    }

    fn sends_token(&self) -> bool {
        self.target.user.is_some() || !self.call.flags.auth_jwt_token.is_empty()
    }

    /// Returns for each member an endpoint at which it answers, or the reason why there is none.
    async fn find_members(&self) -> Vec<Result<String, String>> {
        let timeout = if self.call.is_timeout_set { self.call.timeout() } else { Some(MEMBER_TIMEOUT) };
        let ask = async |endpoint: String| {
            let id = probe(&self.call, &self.target, &endpoint, timeout).await.map(|report| report.member.id);
            (endpoint, id)
        };
        let mut probes: FuturesUnordered<_> = self.known_endpoints().into_iter().skip(1).map(ask).collect();
        let mut found = BTreeMap::from([(self.report.member.id.clone(), self.endpoint.clone())]);
        let mut errors = Vec::new();
        while self.report.members.iter().any(|member| !found.contains_key(&member.id))
            && let Some((endpoint, id)) = probes.next().await
        {
            match id {
                Ok(id) => _ = found.entry(id).or_insert(endpoint),
                Err(error) => errors.push((endpoint, error)),
            }
        }
        let reason = |member: &MemberConnection| {
            let is_own = |endpoint: &str| member.client_urls.iter().any(|url| is_same_endpoint(url, endpoint));
            match errors.iter().find(|(endpoint, _)| is_own(endpoint)) {
                Some((_, error)) if error.is(Cause::NoSuchPage) => "it runs etcd".to_owned(),
                Some((_, error)) => error.text.clone(),
                None if member.client_urls.is_empty() => "it has not started yet".to_owned(),
                None => {
                    format!("it cannot be reached at {}; add its address to --endpoints", member.client_urls.join(" "))
                }
            }
        };
        self.report.members.iter().map(|member| found.get(&member.id).cloned().ok_or_else(|| reason(member))).collect()
    }
}

/// A member has no name before its first start.
pub(crate) fn name_of(member: &MemberConnection) -> String {
    if member.name.is_empty() { member.id.clone() } else { member.name.clone() }
}

/// An endpoint can omit the scheme.
pub(crate) fn is_same_endpoint(a: &str, b: &str) -> bool {
    let adds_scheme = |url: &str, address| url.split_once("://").is_some_and(|(_, rest)| rest == address);
    a == b || adds_scheme(a, b) || adds_scheme(b, a)
}

pub(crate) fn uses_tls(target: &Target, endpoint: &str) -> bool {
    endpoint.starts_with("https://")
        || endpoint.starts_with("unixs")
        || !endpoint.contains("://") && matches!(target.tls(), Ok(Some(_)))
}

/// Returns the best endpoint that answers, and its answer to `/actors`.
async fn choose(call: &Call, target: &Target, endpoints: &[String]) -> Result<(String, LoadReport), Exit> {
    // Report a missing file once, and not for each endpoint.
    target.tls()?;
    let began = tokio::time::Instant::now();
    let ask = async |(position, endpoint): (usize, &String)| {
        let report = probe(call, target, endpoint, call.timeout()).await?;
        let is_voter = |own: &MemberConnection| own.is_self && ["leader", "follower"].contains(&own.role.as_str());
        let is_aside = report.problems.iter().any(|problem| problem.is(&STEPPED_ASIDE));
        let serves_all = report.member.leader != "0" && report.members.iter().any(is_voter) && !is_aside;
        let wait = if serves_all || endpoints.len() == 1 { Duration::ZERO } else { WAIT_FOR_VOTER };
        tokio::time::sleep_until(began + wait + if position == 0 { Duration::ZERO } else { HEAD_START }).await;
        Ok::<_, Exit>((endpoint.clone(), report))
    };
    let mut probes: FuturesUnordered<_> = endpoints.iter().enumerate().map(ask).collect();
    let mut errors = Vec::new();
    while let Some(result) = probes.next().await {
        match result {
            Ok((endpoint, report)) => return Ok((endpoint, with_own_member(report))),
            Err(error) => errors.push(error.text),
        }
    }
    Err(Exit::failed(format!("no endpoint answers: {}", errors.join("; "))))
}

/// Adds the member that has answered to its list of members. It does not list itself until it has joined.
fn with_own_member(mut report: LoadReport) -> LoadReport {
    if !report.members.iter().any(|member| member.is_self) {
        let id = report.member.id.clone();
        report.members.push(MemberConnection { id, is_self: true, connected: true, ..MemberConnection::default() });
    }
    report
}

async fn probe(call: &Call, target: &Target, endpoint: &str, timeout: Option<Duration>) -> Result<LoadReport, Exit> {
    match get(timeout, &target.at(endpoint), None, "/actors").await {
        Ok(body) => parse_answer(call, &body).map_err(|exit| Exit::failed(format!("{endpoint}: {}", exit.text))),
        Err(exit) => Err(Exit { text: exit.text.replace("/actors: ", ": "), ..exit }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_the_same_with_and_without_a_scheme() {
        assert!(is_same_endpoint("http://10.0.0.1:2379", "10.0.0.1:2379"));
        assert!(is_same_endpoint("10.0.0.1:2379", "https://10.0.0.1:2379"));
        assert!(!is_same_endpoint("http://110.0.0.1:2379", "10.0.0.1:2379"));
        assert!(!is_same_endpoint("http://10.0.0.1:2379", "https://10.0.0.1:2379"));
    }
}
