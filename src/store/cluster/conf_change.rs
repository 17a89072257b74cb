//! The format of membership changes in the log. It is a `ConfChange` message of raft whose field `context` contains the
//! member as JSON.

use actd_client::pb::raftpb::{ConfChange, ConfChangeType};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Member, json, members::MemberJson, repair::Replacement};

/// A membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a member. It becomes a learner if `is_learner` is set, otherwise a voter.
    Add(Member),
    /// Adds a learner. The entry is marked with the `--max-learners` of the proposing member, which the appliers use
    /// instead of their own. See [`super::learners`].
    AddWithLimit {
        learner: Member,
        learners_max: usize,
    },
    /// Turns the learner with this id into a voter.
    Promote(u64),
    /// Changes the peer URLs of a member.
    Update {
        id: u64,
        peer_urls: Vec<String>,
    },
    Remove(u64),
    /// Removes a member, and records that a standby must take its place. For etcd this is an ordinary removal, because
    /// etcd does not read the context of removals.
    Replace(Replacement),
}

/// A committed membership change that this release cannot decode. The process must exit, because it must not skip an
/// entry that other members apply.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("membership change of unknown type {0}")]
    UnknownType(i32),
    #[error("membership change of node {node_id:x} with an invalid context: {reason}")]
    InvalidContext { node_id: u64, reason: String },
    #[error("membership change of node {node_id:x} whose context describes member {id:x}")]
    MemberIdMismatch { node_id: u64, id: u64 },
}

#[derive(Serialize, Deserialize)]
struct ChangeContext {
    #[serde(flatten)]
    member: MemberJson,
    #[serde(rename = "isPromote", default, skip_serializing_if = "std::ops::Not::not")]
    is_promote: bool,
    #[serde(rename = "maxLearners", default, skip_serializing_if = "Option::is_none")]
    learners_max: Option<usize>,
}

impl Change {
    pub fn member_id(&self) -> u64 {
        match self {
            Change::Add(member) | Change::AddWithLimit { learner: member, .. } => member.id,
            Change::Replace(replacement) => replacement.id,
            Change::Promote(id) | Change::Update { id, .. } | Change::Remove(id) => *id,
        }
    }

    /// Encodes the change for the log. `request_id` is 0 in the first log entries of a cluster, because they do not
    /// belong to a client request.
    pub fn encode(&self, request_id: u64) -> ConfChange {
        let member = match self {
            Change::Add(member) | Change::AddWithLimit { learner: member, .. } => Some(member.clone()),
            Change::Promote(id) => Some(Member { id: *id, ..Member::default() }),
            Change::Update { id, peer_urls } => {
                Some(Member { id: *id, peer_urls: peer_urls.clone(), ..Member::default() })
            }
            Change::Remove(_) | Change::Replace(_) => None,
        };
        let change_type = match self {
            Change::Add(member) if member.is_learner => ConfChangeType::ConfChangeAddLearnerNode,
            Change::AddWithLimit { .. } => ConfChangeType::ConfChangeAddLearnerNode,
            Change::Add(_) | Change::Promote(_) => ConfChangeType::ConfChangeAddNode,
            Change::Update { .. } => ConfChangeType::ConfChangeUpdateNode,
            Change::Remove(_) | Change::Replace(_) => ConfChangeType::ConfChangeRemoveNode,
        };
        let is_promote = matches!(self, Change::Promote(_));
        let learners_max =
            if let Change::AddWithLimit { learners_max, .. } = self { Some(*learners_max) } else { None };
        let context = match self {
            Change::Replace(replacement) => Some(json::to_vec(replacement)),
            _ => member.map(|member| json::to_vec(&ChangeContext { member: member.into(), is_promote, learners_max })),
        };
        ConfChange {
            id: (request_id != 0).then_some(request_id),
            r#type: Some(change_type.into()),
            node_id: Some(self.member_id()),
            context: context.map(Bytes::from),
        }
    }

    pub fn decode(change: &ConfChange) -> Result<Self, DecodeError> {
        let node_id = change.node_id.unwrap_or(0);
        let change_type = ConfChangeType::try_from(change.r#type.unwrap_or(0))
            .map_err(|_| DecodeError::UnknownType(change.r#type.unwrap_or(0)))?;
        if change_type == ConfChangeType::ConfChangeRemoveNode {
            let replacement = serde_json::from_slice::<Replacement>(change.context()).ok();
            let replacement = replacement.filter(|replacement| replacement.id == node_id);
            return Ok(replacement.map_or(Change::Remove(node_id), Change::Replace));
        }
        let invalid_context = |reason: String| DecodeError::InvalidContext { node_id, reason };
        let context: ChangeContext = serde_json::from_slice(change.context.as_deref().unwrap_or_default())
            .map_err(|error| invalid_context(error.to_string()))?;
        let member = Member::from(context.member);
        if member.id != node_id {
            return Err(DecodeError::MemberIdMismatch { node_id, id: member.id });
        }
        match change_type {
            ConfChangeType::ConfChangeUpdateNode => Ok(Change::Update { id: node_id, peer_urls: member.peer_urls }),
            ConfChangeType::ConfChangeAddNode if context.is_promote => Ok(Change::Promote(node_id)),
            // Raft uses the type of the change, but the member list uses the context. So the type and the context must
            // agree on whether the member is a learner.
            _ if member.is_learner != (change_type == ConfChangeType::ConfChangeAddLearnerNode) => {
                Err(invalid_context("its type and isLearner disagree".to_owned()))
            }
            _ => Ok(match context.learners_max.filter(|_| member.is_learner) {
                Some(learners_max) => Change::AddWithLimit { learner: member, learners_max },
                None => Change::Add(member),
            }),
        }
    }
}
