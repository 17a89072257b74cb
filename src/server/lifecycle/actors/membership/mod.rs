//! Starts the actor `membership`, and learns from it when the member must end.

pub(crate) mod effects;

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Instant,
};

use actd_config::Config;
use actd_control::membership::{Control, MembershipCore, MembershipMailbox, MembershipSender, Settings, State, Wiring};
use actd_kit::actor::placement::ActorThreads;
use actd_replica::peer::identity::{IdentityCell, random};
use actd_store::cluster::{bootstrap::InitialCluster, repair::Repair};
use tokio::sync::SetOnce;

use self::effects::Effects;
use crate::{
    lifecycle::{
        End,
        joining::{created_alone, join, root_user::Root},
    },
    node::{Handles, Node},
};

/// The parts of the actor that others need before it starts.
pub(crate) struct Unstarted {
    pub sender: MembershipSender,
    pub mailbox: MembershipMailbox,
    pub identity: IdentityCell,
}

pub(crate) struct RunningMembership {
    sender: MembershipSender,
    final_state: Arc<SetOnce<State>>,
    pub has_asked_stranger: Arc<AtomicBool>,
}

impl RunningMembership {
    pub(crate) fn start(
        actor_threads: &mut ActorThreads,
        config: &Config,
        handles: &Handles,
        node: &Arc<Node>,
        Unstarted { sender, mailbox, identity }: Unstarted,
        root: Option<Root>,
    ) -> Self {
        let local = &node.local;
        let monitor = handles.monitor.clone();
        let final_state = Arc::new(SetOnce::new());
        let has_joined = config.standby || config.initial_cluster_state != "new";
        let initial = join::initial_cluster(config).ok().filter(|_| has_joined);
        let settings = Settings {
            cluster_id: local.settings().cluster_id,
            member_id: local.settings().member_id,
            is_standby: local.settings().is_standby,
            joins_by_itself: config.joins_by_itself(),
            has_created_alone: created_alone::is_recorded(config),
            is_pod: config.discovery_kubernetes,
            initial_urls: initial.iter().flat_map(InitialCluster::urls).map(str::to_owned).collect(),
            spare_identity: random(),
            downgrade_check_interval: config.downgrade_check_time.to_std(),
        };
        let replace_after_ms = config.replace_after.to_std().as_millis() as u64;
        let repair = Repair::new(config.heartbeat_interval_ms, config.election_ticks(), replace_after_ms);
        let wiring = Wiring {
            view: local.view().clone(),
            raft_status: local.raft_status().clone(),
            connections: local.member_connections().clone(),
            identity,
            is_leaving: handles.is_stopping.clone(),
            removed: node.removed.clone(),
            final_state: final_state.clone(),
            has_asked_stranger: Arc::default(),
            report_problems: Box::new(move |found| monitor.set_membership_problems(found)),
        };
        let has_asked_stranger = wiring.has_asked_stranger.clone();
        let effects = Effects { node: node.clone(), config: config.clone(), root };
        actor_threads.start(mailbox, effects, move || MembershipCore::new(settings, repair, wiring, Instant::now()));
        Self { sender, final_state, has_asked_stranger }
    }

    pub(crate) fn on_joined(&self) {
        self.sender.control(Control::Joined);
    }

    /// Waits until the member must end. After [`End::Removed`], `standby::after_removal` may still find that it was
    /// replaced.
    pub(crate) async fn end(&self) -> End {
        if matches!(self.final_state.wait().await, State::Removed { .. }) { End::Removed } else { End::Restart }
    }

    pub(crate) fn has_followed_recovery(&self) -> bool {
        self.final_state.get() == Some(&State::Removed { by_recovery: true })
    }

    /// A member that stops must no longer accept or follow a recovery.
    pub(crate) fn stop(&self) {
        self.sender.control(Control::Stop);
    }
}
