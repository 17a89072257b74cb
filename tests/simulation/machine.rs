//! A simulated machine: its disk, the flags of its member, and a service manager.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use actd_config::{self as config, StartupAction};
use actd_server::node::Node;

use crate::{
    disk::Disk,
    mix::Mix,
    process::{DiskFaults, Process, ProcessId},
    system_calls::{Clock, now, set_clock},
};

pub struct Machine {
    pub id: ProcessId,
    /// Without the leading dashes.
    pub flags: BTreeMap<&'static str, String>,
    pub disk: Disk,
    pub disk_faults: Arc<Mutex<DiskFaults>>,
    pub process: Option<Process>,
    /// When the service manager starts the member. `None` while it runs, and if only the operator starts it.
    pub start_at: Option<Duration>,
    /// Whether the operator wants the member to run.
    pub is_enabled: bool,
    pub frozen_until: Duration,
    /// The end of the last fault at this machine.
    pub disturbed_until: Duration,
    pub clock: Clock,
    /// When the member has last had a leader, or was excused because it did not run.
    pub last_contact: Duration,
}

impl Machine {
    pub fn node(&self) -> Option<&Arc<Node>> {
        self.process.as_ref()?.node()
    }

    pub fn url(&self) -> &str {
        &self.flags["initial-advertise-peer-urls"]
    }

    pub fn start(&mut self, mix: &Mix) {
        let flags = self.flags.iter().map(|(name, value)| format!("--{name}={value}"));
        let flags = flags.chain([format!("--data-dir={}", self.disk.dir.display())]);
        let mut config = match config::load(flags, [], |_| Err(io::ErrorKind::NotFound.into())) {
            Ok(StartupAction::Run(config, _)) => (*config).clone(),
            _ => panic!("invalid flags: {:?}", self.flags),
        };
        config.listen_client_urls.clear();
        config.tuning = mix.tuning.clone();
        self.id.number += 1;
        // The runtime measures its timers from now on.
        set_clock(self.clock);
        self.process = Some(Process::start(self.id, config, mix.constants.clone(), self.disk_faults.clone()));
        set_clock(Clock::default());
        (self.last_contact, self.start_at, self.frozen_until) = (now(), None, now());
    }

    pub fn kill(&mut self) {
        if let Some(process) = self.process.take() {
            self.disk.switch_to(process.kill());
        }
    }
}
