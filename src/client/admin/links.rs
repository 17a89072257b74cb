//! Which members reach each other. These types are part of the admin API, and of the reports that members send each
//! other.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::problems::LINK_BROKEN;

/// A report has to stay small, so that it passes a link with a wrong MTU.
const REPORTED_REASON_CHARS_MAX: usize = 120;

/// A member's view of its connections with one peer. A direction is healthy if no fault is listed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Link {
    /// The id of the other member.
    pub peer: String,
    /// The member's connections to the peer's URL, which carry messages from the peer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outgoing: Option<LinkFault>,
    /// The peer's connections to the member's URL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub incoming: Option<LinkFault>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkFault {
    /// Why the connections fail.
    pub cause: LinkCause,
    /// The error message, if known.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Whether the other side closed the connection. If so, check there for details.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_remote: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkCause {
    /// There is no connection, and only the connecting side knows why.
    NotConnected,
    /// Nothing is listening at the URL.
    Refused,
    /// Packets are being dropped, or the process is frozen.
    TimedOut,
    /// One side rejects the other's certificate.
    Certificate,
    /// The process at one end is not the expected member.
    OtherProcess,
    /// Small messages get through but large ones do not, which suggests an MTU mismatch.
    LargeMessages,
    /// Includes causes added in newer releases.
    #[default]
    #[serde(other)]
    Other,
}

impl LinkCause {
    /// The other causes also occur when the peer has crashed or is frozen.
    pub fn needs_running_peer(self) -> bool {
        matches!(self, Self::Certificate | Self::LargeMessages)
    }

    /// A few words for the cell of a table.
    pub fn name(self) -> &'static str {
        match self {
            Self::NotConnected => "not connected",
            Self::Refused => "refused",
            Self::TimedOut => "timed out",
            Self::Certificate => "certificate",
            Self::OtherProcess => "other process",
            Self::LargeMessages => "large messages",
            Self::Other => "failed",
        }
    }

    pub fn advice(self) -> &'static str {
        match self {
            Self::Certificate => {
                "Replace the peer certificate. It must be valid now, be signed by --peer-trusted-ca-file, allow \
                 serverAuth and clientAuth, and include the host of its member's peer URL."
            }
            Self::LargeMessages => {
                "Check the MTU of all interfaces and tunnels between these members, for example with `ping -M do -s 1472`, \
                 and that no firewall drops ICMP."
            }
            _ => LINK_BROKEN.advice,
        }
    }
}

impl Link {
    pub fn works(&self) -> bool {
        self.outgoing.is_none() && self.incoming.is_none()
    }

    pub fn faults(&self) -> impl Iterator<Item = &LinkFault> {
        self.outgoing.iter().chain(&self.incoming)
    }

    /// Returns whether the peer is known to run: it is heard, or a fault needs a running process. Its own connections
    /// prove nothing, because they stay open while it is frozen.
    pub fn shows_running_peer(&self) -> bool {
        self.outgoing.as_ref().is_none_or(|fault| fault.cause.needs_running_peer())
    }

    /// Returns the link with only those reasons that say more than their cause, as short texts that fit into an HTTP
    /// header.
    #[must_use]
    pub fn for_report(&self) -> Self {
        let shorten = |fault: &LinkFault| {
            let length = if fault.cause == LinkCause::Certificate { REPORTED_REASON_CHARS_MAX } else { 0 };
            let printable = fault.reason.chars().filter(|c| *c == ' ' || c.is_ascii_graphic());
            LinkFault { reason: printable.take(length).collect(), ..*fault }
        };
        Self {
            peer: self.peer.clone(),
            outgoing: self.outgoing.as_ref().map(shorten),
            incoming: self.incoming.as_ref().map(shorten),
        }
    }
}

impl LinkFault {
    pub const NOT_CONNECTED: Self = Self::new(LinkCause::NotConnected, String::new());

    pub const fn new(cause: LinkCause, reason: String) -> Self {
        Self { cause, reason, is_remote: false }
    }

    /// One fault of a network often has several effects. Returns the one that says most about it.
    pub fn clearest<'a>(faults: impl IntoIterator<Item = &'a Self>) -> Option<&'a Self> {
        use LinkCause::*;
        let order = [Certificate, LargeMessages, OtherProcess, TimedOut, Refused, Other, NotConnected];
        let rank = |fault: &&Self| (order.iter().position(|cause| *cause == fault.cause), fault.is_remote);
        faults.into_iter().min_by_key(rank)
    }
}

impl fmt::Display for LinkFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.cause {
            LinkCause::LargeMessages => "small packets get through but large ones do not; check the MTU",
            LinkCause::Certificate | LinkCause::OtherProcess | LinkCause::Other if !self.reason.is_empty() => {
                &self.reason
            }
            cause => cause.name(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_has_short_reasons_and_tolerates_new_causes() {
        let fault = |cause, reason: &str| Some(LinkFault::new(cause, reason.to_owned()));
        let outgoing = fault(LinkCause::Certificate, "bad\u{7f} certificate\n");
        let link = Link { peer: "2".to_owned(), outgoing, incoming: fault(LinkCause::Refused, "os error 111") };
        let json = r#"{"peer":"2","outgoing":{"cause":"certificate","reason":"bad certificate"},"incoming":{"cause":"refused"}}"#;
        assert_eq!(serde_json::to_string(&link.for_report()).unwrap(), json);
        let later: Link = serde_json::from_str(r#"{"peer":"2","incoming":{"cause":"solar_storm"}}"#).unwrap();
        assert_eq!((later.outgoing, later.incoming), (None, fault(LinkCause::Other, "")));
    }
}
