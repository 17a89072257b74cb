//! Carries hints for progress notifications between members. [`actd_store::watch_hub::hints`] says what they are for.
//!
//! Each member announces its watched prefixes on the message stream: when the stream opens, and after changes. The
//! other member forgets them when the stream ends, and sends hints only for announced prefixes. Announcements go only
//! to streams that an actd member has opened, so etcd receives neither kind of message.
//!
//! Both are link heartbeats with a context. The context is one byte for the kind, followed by
//! big-endian numbers of 64 bits.

use actd_client::pb::raftpb::Message;
use actd_store::watch_hub::hints::{Hint, PrefixId};
use bytes::{Buf, BufMut};

use super::codec::link_heartbeat;

/// A member announces at most this many prefixes. Kubernetes has one for each kind of resource.
pub const ANNOUNCED_PREFIXES_MAX: usize = 4096;

const KIND_PREFIXES: u8 = 1;
const KIND_HINTS: u8 = 2;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum HintMessage {
    /// All prefixes that are watched on the sender.
    Prefixes(Vec<PrefixId>),
    Hints(Vec<Hint>),
}

impl HintMessage {
    pub(super) fn encode(&self) -> Message {
        let mut context = Vec::new();
        match self {
            Self::Prefixes(prefixes) => {
                context.put_u8(KIND_PREFIXES);
                prefixes.iter().for_each(|prefix| context.put_u64(prefix.0));
            }
            Self::Hints(hints) => {
                context.put_u8(KIND_HINTS);
                for hint in hints {
                    context.put_u64(hint.prefix.0);
                    context.put_i64(hint.revision);
                }
            }
        }
        Message { context: Some(context.into()), ..link_heartbeat() }
    }

    /// Returns `None` if the kind of message is unknown. A later release may add kinds.
    pub(super) fn decode(context: &[u8]) -> Option<Self> {
        let (kind, numbers) = context.split_first()?;
        let items = |bytes| numbers.chunks_exact(bytes).take(ANNOUNCED_PREFIXES_MAX);
        let hint = |mut item: &[u8]| Hint { prefix: PrefixId(item.get_u64()), revision: item.get_i64() };
        match *kind {
            KIND_PREFIXES => Some(Self::Prefixes(items(8).map(|mut item| PrefixId(item.get_u64())).collect())),
            KIND_HINTS => Some(Self::Hints(items(16).map(hint).collect())),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_survive_encoding_and_damaged_ones_cause_no_panic() {
        let hints = HintMessage::Hints(vec![Hint { prefix: PrefixId(u64::MAX), revision: 7 }]);
        for message in [hints, HintMessage::Prefixes(vec![PrefixId(1), PrefixId(2)]), HintMessage::Prefixes(vec![])] {
            let encoded = message.encode();
            assert_eq!(HintMessage::decode(encoded.context()), Some(message));
        }
        assert_eq!(HintMessage::decode(&[KIND_HINTS, 1, 2, 3]), Some(HintMessage::Hints(vec![])));
        assert_eq!([HintMessage::decode(&[]), HintMessage::decode(&[9; 17])], [None, None]);
    }
}
