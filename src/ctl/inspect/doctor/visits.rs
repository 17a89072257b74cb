//! Sends the requests of `doctor`. Each member is asked at its own client URL, because the members may not reach each
//! other.

use std::time::Duration;

use actd_cli::{
    Exit,
    connect::Target,
    exit::Cause,
    http::{get, request},
};
use actd_client::{
    Client,
    admin::{ClusterStatus, MemberStatus, load_report::LoadReport},
    pb::etcdserverpb::{MemberListRequest, StatusRequest, StatusResponse},
};
use actd_kit::actor::timers::unix_time;
use actd_replica::peer::client::Versions;
use actd_store::cluster::ids::hex;
use futures_util::future::{join_all, select_ok};
use http::{Method, header};

use crate::{admin, connect::Call};

/// Timeout of each request. The first line of the output must appear within two seconds.
pub(super) const TIMEOUT: Duration = Duration::from_millis(1500);
/// These errors of etcd have no code of their own.
const LOGIN_ERRORS: [&str; 2] = ["etcdserver: user name is empty", "etcdserver: authentication failed"];

/// All that one endpoint has said.
pub(super) struct Visit {
    pub endpoint: String,
    /// Whether it is in `--endpoints`. The others are from the member list.
    pub is_listed: bool,
    pub uses_tls: bool,
    pub answer: Result<Answer, Exit>,
    pub port: Option<Port>,
    /// The result of `/readyz`, or of `/health` if there is none.
    pub readiness: Result<(), String>,
}

pub(super) struct Port {
    /// In seconds, compared with this machine.
    pub clock_ahead: Option<f64>,
    pub versions: Versions,
}

/// The answer of an endpoint: the state of the whole cluster, or the status of a single member that runs etcd.
pub(super) enum Answer {
    Cluster(Vec<MemberStatus>),
    Etcd(StatusResponse),
}

impl Answer {
    /// Returns the id of the member that has answered.
    pub(super) fn member_id(&self) -> Option<String> {
        match self {
            Self::Cluster(members) => members.iter().find(|member| member.is_self).map(|own| own.id.clone()),
            Self::Etcd(status) => status.header.map(|header| hex(header.member_id)),
        }
    }

    pub(super) fn cluster(&self) -> ClusterIds {
        match self {
            Self::Cluster(members) => match members.iter().find(|member| member.is_self) {
                Some(own) => ClusterIds { id: own.cluster_id.clone(), identity: own.identity.clone() },
                None => ClusterIds::default(),
            },
            Self::Etcd(status) => ClusterIds {
                id: status.header.map(|header| hex(header.cluster_id)).unwrap_or_default(),
                identity: String::new(),
            },
        }
    }
}

/// Tells clusters apart. An empty text is unknown.
#[derive(Default)]
pub(super) struct ClusterIds {
    id: String,
    identity: String,
}

impl ClusterIds {
    pub(super) fn differs_from(&self, other: &Self) -> bool {
        let differs = |own: &str, other: &str| !own.is_empty() && !other.is_empty() && own != other;
        differs(&self.id, &other.id) || differs(&self.identity, &other.identity)
    }

    pub(super) fn complete_from(&mut self, other: Self) {
        if self.id.is_empty() {
            self.id = other.id;
        }
        if self.identity.is_empty() {
            self.identity = other.identity;
        }
    }
}

/// Sends requests to single endpoints.
pub(super) struct Prober {
    pub call: Call,
    pub target: Target,
}

impl Prober {
    /// Visits all endpoints at the same time. The listed ones come first in the result.
    pub(super) async fn visit_all(&self, is_whole_cluster: bool) -> Vec<Visit> {
        let listed = &self.target.endpoints;
        let visit_listed = join_all(listed.iter().map(|endpoint| self.visit(endpoint, true)));
        if !is_whole_cluster || listed.is_empty() {
            return visit_listed.await;
        }
        let visit_unlisted = async {
            let first_list = select_ok(listed.iter().map(|endpoint| Box::pin(self.client_urls(endpoint)))).await;
            let (urls, _) = first_list.ok()?;
            Some(self.visit_unlisted(urls).await)
        };
        let (mut visits, unlisted) = tokio::join!(visit_listed, visit_unlisted);
        let unlisted = match unlisted {
            Some(unlisted) => unlisted,
            // No list has arrived in time, but the answers to the visits may name the members, too.
            None => self.visit_unlisted(named_client_urls(&visits)).await,
        };
        visits.extend(unlisted);
        visits
    }

    /// Visits those of `urls` that are not in `--endpoints`.
    async fn visit_unlisted(&self, mut urls: Vec<String>) -> Vec<Visit> {
        urls.retain(|url| !self.target.endpoints.iter().any(|listed| admin::is_same_endpoint(url, listed)));
        urls.sort_unstable();
        urls.dedup();
        join_all(urls.iter().map(|url| self.visit(url, false))).await
    }

    /// Returns the client URLs of all members. Unlike `/cluster`, this does not wait for other members.
    async fn client_urls(&self, endpoint: &str) -> Result<Vec<String>, ()> {
        match get(Some(TIMEOUT), &self.target.at(endpoint), None, "/actors").await {
            Ok(body) => {
                let report: LoadReport = admin::parse_answer(&self.call, &body).map_err(drop)?;
                Ok(report.members.into_iter().flat_map(|member| member.client_urls).collect())
            }
            Err(exit) if exit.is(Cause::NoSuchPage) => {
                let (client, _) = self.ask_etcd(endpoint).await.map_err(drop)?;
                let list = client.member_list(MemberListRequest { linearizable: false }).await.map_err(drop)?;
                Ok(list.members.into_iter().flat_map(|member| member.client_urls).collect())
            }
            Err(_) => Err(()),
        }
    }

    async fn visit(&self, endpoint: &str, is_listed: bool) -> Visit {
        let (answer, port, readiness) =
            tokio::join!(self.ask(endpoint), self.check_port(endpoint), self.check_readiness(endpoint));
        let uses_tls = admin::uses_tls(&self.target, endpoint);
        Visit { endpoint: endpoint.to_owned(), is_listed, uses_tls, answer, port, readiness }
    }

    async fn ask(&self, endpoint: &str) -> Result<Answer, Exit> {
        // Looking up a name can take longer than the timeouts of the request.
        match get(Some(TIMEOUT), &self.target.at(endpoint), None, "/cluster").await {
            Ok(body) => {
                admin::parse_answer(&self.call, &body).map(|status: ClusterStatus| Answer::Cluster(status.members))
            }
            Err(exit) if exit.is(Cause::NoSuchPage) => {
                self.ask_etcd(endpoint).await.map(|(_, status)| Answer::Etcd(status))
            }
            Err(exit) => Err(Exit { text: exit.text.replace("/cluster: ", ": "), ..exit }),
        }
    }

    /// Returns a client for an etcd member, and its status. Tries without a login first, because a login needs a
    /// quorum.
    async fn ask_etcd(&self, endpoint: &str) -> Result<(Client, StatusResponse), Exit> {
        let ask = async |user| {
            let client = self.call.lazy_client(Target { user, ..self.target.at(endpoint) })?;
            let client = client.with_timeout(Some(TIMEOUT));
            let status = client.status(StatusRequest {}).await.map_err(|status| {
                let needs_login = LOGIN_ERRORS.iter().any(|error| status.message().contains(error));
                Exit::failed(status.message()).because(needs_login.then_some(Cause::LoginNeeded))
            })?;
            Ok::<_, Exit>((client, status))
        };
        match ask(None).await {
            Err(error) if error.is(Cause::LoginNeeded) => ask(self.target.user.clone()).await,
            answer => answer,
        }
    }

    async fn check_readiness(&self, endpoint: &str) -> Result<(), String> {
        let target = self.target.at(endpoint);
        let result = match get(Some(TIMEOUT), &target, None, "/readyz").await {
            Err(exit) if exit.is(Cause::NoSuchPage) => get(Some(TIMEOUT), &target, None, "/health").await,
            result => result,
        };
        result.map(drop).map_err(|exit| {
            let failed_check = exit.text.lines().find_map(|line| Some(line.split_once("[-]")?.1));
            let reason = || exit.text.split_once(": ").map_or(&*exit.text, |(_endpoint, reason)| reason);
            format!("health check: {}", failed_check.unwrap_or_else(reason))
        })
    }

    async fn check_port(&self, endpoint: &str) -> Option<Port> {
        let page = (Method::GET, "/version");
        let response = request(Some(TIMEOUT), &self.target.at(endpoint), None, page, String::new()).await.ok()?;
        let date = response.headers().get(header::DATE).and_then(|date| date.to_str().ok());
        let date = date.and_then(|date| time::PrimitiveDateTime::parse(date, &HTTP_DATE).ok());
        let clock_ahead = date.map(|date| date.assume_utc().unix_timestamp() as f64 - unix_time().as_secs_f64());
        Some(Port { clock_ahead, versions: admin::parse_answer(&self.call, response.body()).unwrap_or_default() })
    }

    /// Asks a member for the prefixes that the texts of its problems omit while authentication is enabled. Returns
    /// nothing if the user is not root.
    pub(super) async fn keys_behind_problems(&self, endpoint: &str) -> Option<Vec<String>> {
        let target = self.target.at(endpoint);
        let client = self.call.client_of(target.clone()).await.ok()?;
        let body = get(Some(TIMEOUT), &target, Some(&client), "/causes").await.ok()?;
        admin::parse_answer(&self.call, &body).ok()
    }
}

/// Returns the client URLs in the first answer that lists the members.
fn named_client_urls(visits: &[Visit]) -> Vec<String> {
    let members = visits.iter().find_map(|visit| match &visit.answer {
        Ok(Answer::Cluster(members)) => Some(members),
        _ => None,
    });
    members.into_iter().flatten().flat_map(|member| member.client_urls.clone()).collect()
}

const HTTP_DATE: &[time::format_description::BorrowedFormatItem<'_>] = time::macros::format_description!(
    "[weekday repr:short], [day] [month repr:short] [year] [hour]:[minute]:[second] GMT"
);
