//! Probes: their requests and responses, and the effects that send them.
//!
//! A probe measures the round trip to another member and the difference of the clocks. Its response has the settings
//! that must be equal on all members, and the member's report. A large probe asks for padding, and shows whether
//! packets of full size pass.

use std::time::{Duration, Instant};

use actd_client::ConnectionFault;
use actd_kit::{actor::timers::unix_time, go::Url, logs::timestamp};
use bytes::Bytes;
use futures_util::future::join_all;
use http::{HeaderMap, HeaderName, Method, StatusCode};
use http_body_util::{BodyExt, Empty, Full, Limited};
use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::time::timeout;

use super::{
    AddressFault,
    actor::{IdleConnections, Target},
    dial::{self, DialOptions},
    identity,
    messages::{Failure, LargeProbe, ProbeAnswer},
    wire::{self, TransportState},
};

const OWN_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A large probe has stalled if no byte arrives for this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_BYTES_MAX: usize = 4096;
/// Padding in the response to a large probe. It is larger than a jumbo frame, so it fills a packet at any MTU.
const PADDING_BYTES: usize = 16 << 10;

pub(crate) const PATH: &str = "/raft/probing";

/// Header of the response to a probe. It contains the settings that must be equal on all members. Members that run etcd
/// do not send it.
pub(crate) const SETTINGS_HEADER: HeaderName = HeaderName::from_static("x-actd-settings");

/// Header of the response to a probe, and of the response that opens a stream. It contains a [`super::MemberReport`] as
/// JSON. Members that run etcd do not send it.
pub(crate) const REPORT_HEADER: HeaderName = HeaderName::from_static("x-actd-member");

/// Header of a probe whose sender is not the process at its peer URL.
const WRONG_ADDRESS_HEADER: HeaderName = HeaderName::from_static("x-actd-wrong-address");
const OTHER_PROCESS: &str = "other-process";

/// Header of a large probe.
const PADDING_HEADER: HeaderName = HeaderName::from_static("x-actd-padding");

/// Returns what the sender of a probe has found at its own peer URLs.
pub(super) fn address_fault_in(headers: &HeaderMap) -> Option<AddressFault> {
    let value = headers.get(WRONG_ADDRESS_HEADER)?;
    Some(if value == OTHER_PROCESS { AddressFault::OtherProcess } else { AddressFault::NoAnswer })
}

/// Returns the report in the headers of a response, or an empty one.
pub(crate) fn report_in(headers: &HeaderMap) -> super::MemberReport {
    let protocol = wire::protocol_in(headers);
    let report = headers.get(REPORT_HEADER).filter(|_| protocol > 0);
    let report = report.and_then(|value| serde_json::from_slice(value.as_bytes()).ok());
    let identity = headers.contains_key(identity::HEADER).then(|| identity::from_headers(headers));
    super::MemberReport { protocol, identity, ..report.unwrap_or_default() }
}

/// Body of this member's response to a probe with these headers.
pub(crate) fn response_body(request: &HeaderMap) -> String {
    let padding = " ".repeat(if request.contains_key(PADDING_HEADER) { PADDING_BYTES } else { 0 });
    format!("{{\"OK\":true,\"Now\":\"{}\"}}{padding}\n", timestamp(unix_time()))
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
/// It is compared with the local clock at each use. A stored difference would hide a step of the local clock for as
/// long as the next probe hangs.
#[derive(Clone, Copy, Debug)]
pub struct PeerClock {
    /// Seconds since 1970, by the member's clock at `read_at`.
    seconds: f64,
    read_at: Instant,
    /// `read_at` can be wrong by this much.
    tolerance: Duration,
}

impl PeerClock {
    /// The other member read its clock about half a round trip before the response arrived.
    pub(super) fn new(seconds: f64, asked_at: Instant, round_trip: Duration) -> Self {
        Self { seconds, read_at: asked_at + round_trip / 2, tolerance: round_trip / 2 }
    }

    /// Returns by how much the member's clock differs from the local one, at least.
    pub fn difference(self) -> Duration {
        Duration::from_secs_f64(self.seconds_ahead(Instant::now(), unix_time()).abs()).saturating_sub(self.tolerance)
    }

    pub fn seconds_ahead(self, now: Instant, unix_time: Duration) -> f64 {
        self.seconds + now.saturating_duration_since(self.read_at).as_secs_f64() - unix_time.as_secs_f64()
    }
}

impl Target {
    pub(super) async fn probe(&self, url: Url, idle: &IdleConnections) -> Result<ProbeAnswer, Failure> {
        let mut connection = match idle.take(&url) {
            Some(connection) => connection,
            None => dial::connect(&url, self.shared.post_options()).await.map_err(|e| Failure::of_connection(&e))?,
        };
        let request = self.shared.probe_request(&url).body(Full::default()).map_err(Failure::other)?;
        let began = Instant::now();
        let (head, body) = connection.send_request(request).await.map_err(|e| Failure::of_connection(&e))?.into_parts();
        let round_trip = began.elapsed();
        if head.status != StatusCode::OK {
            return Err(Failure::other(head.status));
        }
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(Failure::other)?;
        let response: ProbeResponse = serde_json::from_slice(&body.to_bytes()).map_err(Failure::other)?;
        let seconds =
            parse_time(&response.now).filter(|_| response.ok).ok_or_else(|| Failure::other("invalid response"))?;
        idle.add(url, connection);
        Ok(ProbeAnswer {
            report: report_in(&head.headers),
            round_trip,
            clock: PeerClock::new(seconds, began, round_trip),
            settings: head.headers.get(SETTINGS_HEADER).and_then(|value| value.to_str().ok()).map(str::to_owned),
        })
    }

    /// Uses a connection of its own, because lost packets block everything behind them.
    pub(super) async fn probe_large(&self, url: &Url) -> LargeProbe {
        let options = DialOptions { read_timeout: Some(STALL_TIMEOUT), ..self.shared.post_options() };
        let request = self.shared.probe_request(url).header(PADDING_HEADER, "true").body(Empty::<Bytes>::new());
        let read = async {
            let response = dial::connect(url, options).await?.send_request(request?).await?;
            let body = Limited::new(response.into_body(), PADDING_BYTES + RESPONSE_BYTES_MAX).collect().await;
            body.map(|body| body.to_bytes().len())
        };
        match read.await.map_err(|e| ConnectionFault::of(&*e)) {
            Ok(PADDING_BYTES..) => LargeProbe::Passed,
            // With TLS, this happens in the handshake already, because certificates need packets of full size.
            Err(Some(ConnectionFault::Timeout)) => LargeProbe::Stalled,
            _ => LargeProbe::Unknown,
        }
    }
}

impl TransportState {
    /// If this member's peer URLs do not lead to it, the others cannot ask it for a report. So its probes carry that
    /// fault.
    fn probe_request(&self, url: &Url) -> http::request::Builder {
        let request = self.request(Method::GET, url, PATH);
        match self.peers.load().own_address_fault() {
            Some(AddressFault::OtherProcess) => request.header(WRONG_ADDRESS_HEADER, OTHER_PROCESS),
            Some(AddressFault::NoAnswer) => request.header(WRONG_ADDRESS_HEADER, "true"),
            None => request,
        }
    }

    /// Probes this member's own peer URLs. Returns `None` if one of them leads to this process.
    pub(super) async fn probe_own_urls(&self) -> Option<AddressFault> {
        let ask = async |url: Url| {
            let mut connection = dial::connect(&url, self.post_options()).await.ok()?;
            let request = self.request(Method::GET, &url, PATH).body(Empty::<Bytes>::new()).ok()?;
            Some(connection.send_request(request).await.ok()?.into_parts().0)
        };
        let answers = join_all(self.own_urls().into_iter().map(|url| timeout(OWN_PROBE_TIMEOUT, ask(url)))).await;
        let in_time = answers.into_iter().filter_map(Result::ok);
        let answers: Vec<_> = in_time.flatten().collect();
        if answers.iter().any(|answer| answer.headers.get(wire::PROCESS_ID) == Some(&self.process_id)) {
            return None;
        }
        // Other errors may come from a proxy with nothing behind it.
        let is_from_member = |status| matches!(status, StatusCode::OK | StatusCode::PRECONDITION_FAILED);
        let has_other_process = answers.iter().any(|answer| is_from_member(answer.status));
        Some(if has_other_process { AddressFault::OtherProcess } else { AddressFault::NoAnswer })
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

    /// The fixture has each field that the report has gained since release 0.1.0.
    #[test]
    fn the_report_of_release_0_2_0_is_read_without_a_loss() {
        let fixture = include_str!("../../../tests/data/formats/0.2.0/report.json").trim_end();
        let mut headers = HeaderMap::new();
        headers.insert(wire::PROTOCOL_HEADER, 1.into());
        headers.insert(REPORT_HEADER, fixture.parse().unwrap());
        let read = serde_json::to_value(report_in(&headers)).unwrap();
        let written: serde_json::Map<_, _> = serde_json::from_str(fixture).unwrap();
        for (field, value) in written {
            assert_eq!(read[&field], value, "{field}");
        }
    }

    #[test]
    fn the_report_names_an_obstacle_even_if_there_is_none() {
        let report = serde_json::to_value(crate::peer::MemberReport::default()).unwrap();
        assert_eq!(report["obstacle"], "none");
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
        let own: ProbeResponse = serde_json::from_str(&response_body(&HeaderMap::new())).unwrap();
        assert!((parse_time(&own.now).unwrap() - unix_time().as_secs_f64()).abs() < 1.0);
        for bad in ["", "now", "2026-13-01T00:00:00Z", "2026-11-21T04:38:07", "2026-11-21T04:38:07+é", "-1-1-1T1:1:1Z"]
        {
            assert_eq!(parse_time(bad), None, "{bad}");
        }
    }
}
