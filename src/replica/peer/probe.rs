//! Every few seconds, measures the round-trip time to another member, and how much its clock differs from the clock of
//! this member. Also compares the settings that must be equal on all members, and learns what the other member reports
//! about itself.
//!
//! If this member reaches the other one, but no member reaches this one, it also probes its own peer URLs. If they do
//! not lead to this process, the member has moved or runs on a copy of a data directory. Other members cannot call it
//! then, so it reports the problem in its probes.

use std::{
    collections::HashMap,
    sync::{Arc, PoisonError, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use actd_kit::{actor::timers::unix_time, go::Url, logs::timestamp};
use actd_store::cluster::ids::hex;
use bytes::Bytes;
use futures_util::future::join_all;
use http::{HeaderName, Method, StatusCode};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::client::conn::http1::SendRequest;
use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::{
    dial, identity,
    metrics::PeerMetrics,
    status::PeerUrls,
    wire::{self, TransportState},
};

const PROBE_INTERVAL: Duration = Duration::from_secs(4);
const OWN_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A warning is logged if the clocks of two members differ by more than this.
const CLOCK_DIFFERENCE_SECONDS_MAX: f64 = 1.0;
const RESPONSE_BYTES_MAX: usize = 4096;

pub(crate) const PATH: &str = "/raft/probing";

/// Header of the response to a probe. It contains the settings that must be equal on all members. Members that run etcd
/// do not send it.
pub(crate) const SETTINGS_HEADER: HeaderName = HeaderName::from_static("x-actd-settings");

/// Header of the response to a probe, and of the response that opens a stream. It contains a [`super::MemberReport`] as
/// JSON. Members that run etcd do not send it.
pub(crate) const REPORT_HEADER: HeaderName = HeaderName::from_static("x-actd-member");

/// Header of a probe whose sender is not the process at its peer URL.
pub(crate) const WRONG_ADDRESS_HEADER: HeaderName = HeaderName::from_static("x-actd-wrong-address");

/// Returns the report in the headers of a response, or an empty one.
pub(crate) fn report_in(headers: &http::HeaderMap) -> super::MemberReport {
    let protocol = wire::protocol_in(headers);
    let report = headers.get(REPORT_HEADER).filter(|_| protocol > 0);
    let report = report.and_then(|value| serde_json::from_slice(value.as_bytes()).ok());
    let identity = headers.contains_key(identity::HEADER).then(|| identity::from_headers(headers));
    super::MemberReport { protocol, identity, ..report.unwrap_or_default() }
}

/// Body of this member's response to a probe.
pub(crate) fn response_body() -> String {
    format!("{{\"OK\":true,\"Now\":\"{}\"}}\n", timestamp(unix_time()))
}

#[derive(Deserialize)]
struct ProbeResponse {
    #[serde(rename = "OK")]
    ok: bool,
    #[serde(rename = "Now")]
    now: String,
}

/// The time of another member, from its last response to a probe.
///
/// It is compared with the local clock at each use. A stored difference would hide a step of the local clock for as long as the
/// next probe hangs.
#[derive(Clone, Copy, Debug)]
pub struct PeerClock {
    /// Seconds since 1970, by the member's clock at `read_at`.
    seconds: f64,
    read_at: Instant,
    /// `read_at` can be wrong by this much.
    tolerance: Duration,
}

impl PeerClock {
    /// Returns by how much the member's clock differs from the local one, at least.
    pub fn difference(self) -> Duration {
        Duration::from_secs_f64(self.seconds_ahead(Instant::now(), unix_time()).abs()).saturating_sub(self.tolerance)
    }

    fn seconds_ahead(self, now: Instant, unix_time: Duration) -> f64 {
        self.seconds + now.saturating_duration_since(self.read_at).as_secs_f64() - unix_time.as_secs_f64()
    }
}

pub(crate) struct Prober {
    pub shared: Arc<TransportState>,
    pub metrics: Arc<PeerMetrics>,
    pub urls: Arc<PeerUrls>,
    pub id: u64,
}

type Connection = SendRequest<Empty<Bytes>>;

impl Prober {
    pub(crate) async fn run(self) {
        let mut connections: HashMap<Url, Connection> = HashMap::new();
        let mut ticks = interval(PROBE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.tick().await;
        let mut clocks_differed = false;
        let mut settings_differed = false;
        let mut has_connected = false;
        loop {
            // Probe as soon as the member connects: the backup cannot confirm times until the clocks are compared.
            let is_regular = tokio::select! {
                _ = ticks.tick() => true,
                _ = self.metrics.status.has_connected.wait(), if !has_connected => false,
            };
            has_connected |= !is_regular;
            if is_regular && self.metrics.answers_at_url() {
                let is_dialled = self.shared.accepted_streams.load(Relaxed) > 0;
                self.shared.wrong_address.set(!is_dialled && !self.reaches_itself().await);
            }
            let urls = self.urls.all();
            connections.retain(|url, _| urls.contains(url));
            for url in urls {
                let idle = connections.remove(&url);
                match timeout(PROBE_INTERVAL, self.probe(&url, idle)).await {
                    Ok(Ok((connection, difference, settings))) => {
                        connections.insert(url, connection);
                        let clocks_differ = difference.abs() > CLOCK_DIFFERENCE_SECONDS_MAX;
                        if clocks_differ && !clocks_differed {
                            let peer = hex(self.id);
                            tracing::warn!(peer, "the clock of a peer differs from the local one by {difference:.3} s");
                        }
                        clocks_differed = clocks_differ;
                        let own = self.shared.common_settings.to_str().unwrap_or_default();
                        let other = settings.filter(|settings| *settings != own);
                        if let Some(settings) = other.as_ref().filter(|_| !settings_differed) {
                            tracing::warn!(
                                peer = hex(self.id),
                                "a peer has other settings, so the data can differ if a member runs etcd; give all \
                                 members the same values. This member has {own}; the peer has {settings}"
                            );
                        }
                        settings_differed = other.is_some();
                    }
                    failed => {
                        let mut latency = self.metrics.latency.lock().unwrap_or_else(PoisonError::into_inner);
                        // Either clock may change before the next probe succeeds.
                        (latency.failures, latency.clock) = (latency.failures + 1, None);
                        let reason = failed.map_or("no answer".to_owned(), |result| result.err().unwrap_or_default());
                        tracing::debug!(peer = hex(self.id), "probe failed: {reason}");
                    }
                }
            }
        }
    }

    /// Returns whether one of this member's peer URLs leads to this process.
    async fn reaches_itself(&self) -> bool {
        let ask = async |url: Url| {
            let mut connection = dial::connect(&url, self.shared.post_options()).await.ok()?;
            let request = self.shared.request(Method::GET, &url, PATH).body(Empty::<Bytes>::new()).ok()?;
            connection.send_request(request).await.ok()?.headers_mut().remove(wire::PROCESS_ID)
        };
        let answers =
            join_all(self.shared.own_urls().into_iter().map(|url| timeout(OWN_PROBE_TIMEOUT, ask(url)))).await;
        answers.into_iter().flatten().flatten().any(|id| id == self.shared.process_id)
    }

    /// Sends one probe. Returns the connection for the next probe, how many seconds the other member's clock is ahead,
    /// and its common settings.
    async fn probe(&self, url: &Url, idle: Option<Connection>) -> Result<(Connection, f64, Option<String>), String> {
        let mut connection = match idle {
            Some(connection) if !connection.is_closed() => connection,
            _ => dial::connect(url, self.shared.post_options()).await.map_err(|e| dial::error_chain(&e))?,
        };
        let mut request = self.shared.request(Method::GET, url, PATH);
        if self.shared.wrong_address.is_recent() {
            request = request.header(WRONG_ADDRESS_HEADER, "true");
        }
        let request = request.body(Empty::new()).map_err(|e| e.to_string())?;
        let began = Instant::now();
        let response = connection.send_request(request).await.map_err(|e| dial::error_chain(&e))?;
        let round_trip = began.elapsed();
        if response.status() != StatusCode::OK {
            return Err(response.status().to_string());
        }
        self.metrics.update_report(response.headers());
        let settings = response.headers().get(SETTINGS_HEADER).and_then(|value| value.to_str().ok()).map(str::to_owned);
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await.map_err(|e| e.to_string())?;
        let probe_response: ProbeResponse = serde_json::from_slice(&body.to_bytes()).map_err(|e| e.to_string())?;
        if !probe_response.ok {
            return Err("not OK".to_owned());
        }
        self.metrics.round_trip.record(round_trip);
        self.metrics.latency.lock().unwrap_or_else(PoisonError::into_inner).add(round_trip);
        let their_time = parse_time(&probe_response.now).ok_or("invalid time in the response")?;
        // The other member read its clock about half a round trip before the response arrived.
        let clock = PeerClock { seconds: their_time, read_at: began + round_trip / 2, tolerance: round_trip / 2 };
        self.metrics.latency.lock().unwrap_or_else(PoisonError::into_inner).clock = Some(clock);
        Ok((connection, clock.seconds_ahead(Instant::now(), unix_time()), settings))
    }
}

/// Parses an RFC 3339 time into seconds since 1970.
fn parse_time(text: &str) -> Option<f64> {
    let time = OffsetDateTime::parse(text, &Rfc3339).ok()?;
    Some((time - OffsetDateTime::UNIX_EPOCH).as_seconds_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_of_the_local_clock_shows_without_another_probe() {
        let (read_at, secs) = (Instant::now(), Duration::from_secs);
        let clock = PeerClock { seconds: 1000.0, read_at, tolerance: Duration::ZERO };
        assert_eq!(clock.seconds_ahead(read_at + secs(7), secs(1007)), 0.0);
        assert_eq!(clock.seconds_ahead(read_at + secs(7), secs(4607)), -3600.0);
    }

    #[test]
    fn rfc_3339_times_are_parsed() {
        for (text, seconds) in [
            ("1970-01-01T00:00:00Z", 0.0),
            ("2026-11-21T04:38:07.25Z", 1_795_235_887.25),
            ("2026-11-21T06:38:07.25+02:00", 1_795_235_887.25),
            ("2024-02-29T12:00:00-00:30", 1_709_209_800.0),
        ] {
            assert_eq!(parse_time(text), Some(seconds), "{text}");
        }
        let own: ProbeResponse = serde_json::from_str(&response_body()).unwrap();
        assert!((parse_time(&own.now).unwrap() - unix_time().as_secs_f64()).abs() < 1.0);
        for bad in ["", "now", "2026-13-01T00:00:00Z", "2026-11-21T04:38:07", "2026-11-21T04:38:07+é", "-1-1-1T1:1:1Z"]
        {
            assert_eq!(parse_time(bad), None, "{bad}");
        }
    }
}
