//! The names of actors in metrics, commands and the dashboard.
//!
//! | in the registry | for operators |
//! |---|---|
//! | `peer-ID` | `peer-NAME`, unless the member has no name of its own |
//! | `rpc-0`, `rpc-1`, … | `rpc`, for all of them |
//! | `watch_hub-0`, `watch_hub-1`, … | `watch_hub`, for all of them |
//!
//! Requests may use either name.

use std::{collections::BTreeMap, sync::Arc};

use actd_kit::actor::{
    Stats,
    placement::{self, kind_of},
};
use actd_store::cluster::{Members, ids::hex};

use super::Node;

/// Returns the name under which operators know an actor.
pub(crate) fn public_name(actor: &str, members: &Members) -> String {
    let Some(id) = actor.strip_prefix("peer-") else { return kind_of(actor).to_owned() };
    let is_unique = |name: &str| members.iter().filter(|member| member.name == name).count() == 1;
    let member = members.iter().find(|member| hex(member.id) == id && member.is_started() && is_unique(&member.name));
    member.map_or_else(|| actor.to_owned(), |member| format!("peer-{}", member.name))
}

/// Returns the registry's name of the peer that has this name for operators, or in the registry.
pub(crate) fn find_peer(name: &str, members: &Members) -> Option<String> {
    let mut peers = members.iter().map(|member| format!("peer-{}", hex(member.id)));
    peers.find(|peer| peer == name || public_name(peer, members) == name)
}

impl Node {
    pub(crate) fn public_name(&self, actor: &str) -> String {
        public_name(actor, &self.local.view().load().members)
    }

    /// Returns the actors of each public name, in the order in which a request passes through them.
    pub(crate) fn actors_by_name(&self) -> Vec<(String, Vec<Arc<Stats>>)> {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for actor in self.registry.actors() {
            by_name.entry(self.public_name(actor.name)).or_default().push(actor);
        }
        let mut sorted = Vec::from_iter(by_name);
        sorted.sort_by_key(|(name, _)| placement::table_index(name));
        sorted
    }

    pub(crate) fn find_actors(&self, name: &str) -> Vec<Arc<Stats>> {
        let mut actors = self.registry.actors();
        actors.retain(|actor| actor.name == name || self.public_name(actor.name) == name);
        actors
    }
}
