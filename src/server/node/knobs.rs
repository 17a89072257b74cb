//! The use of the knobs in the last seconds, for the admin API, the metrics and the search for problems.

use actd_client::admin::{
    limits::{KnobLoad, format_bytes},
    problems::Details,
};
use actd_kit::actor::{knobs::Reading, tuning::Setting};

use super::Node;

/// Work piles up behind a rate if it uses this part of the rate, or waits for this part of the time.
const EXHAUSTED: f64 = 0.9;

pub(crate) struct KnobUse {
    pub reading: Reading,
    /// The use, in the unit of the knob. For a rate, it is the average of the last seconds.
    pub used: f64,
    /// The share of the time in which work has waited for the knob.
    pub waited: f64,
}

impl Node {
    pub(crate) fn knob_uses(&self) -> Vec<KnobUse> {
        let health = self.health();
        let earlier = health.load.earlier_counters();
        let seconds = earlier.map_or(f64::INFINITY, |earlier| earlier.copied_at.elapsed().as_secs_f64().max(0.001));
        let of = |reading: Reading| {
            let before = earlier.and_then(|earlier| earlier.knobs.iter().find(|old| old.setting == reading.setting));
            let before = before.unwrap_or(&reading);
            let used = if reading.setting.is_rate() { (reading.used - before.used) / seconds } else { reading.used };
            KnobUse { used, waited: reading.waited.saturating_sub(before.waited).as_secs_f64() / seconds, reading }
        };
        self.registry.knobs().into_iter().map(of).collect()
    }

    /// Like [`Self::knob_uses`], with the public names of the actors. Of those that share a name, the busiest one
    /// counts.
    fn public_knob_uses(&self) -> Vec<KnobUse> {
        let mut found = Vec::<KnobUse>::new();
        for mut new in self.knob_uses() {
            new.reading.setting.name = self.public_name(&new.reading.setting.name);
            match found.iter_mut().find(|known| known.reading.setting == new.reading.setting) {
                Some(known) if new.used > known.used => *known = new,
                Some(_) => {}
                None => found.push(new),
            }
        }
        found
    }

    pub(crate) fn knob_loads(&self) -> Vec<KnobLoad> {
        let load = |KnobUse { reading: Reading { setting, help, value, .. }, used, waited }| {
            let mut used = match &setting {
                setting if setting.is_size() => format_bytes(used as u64),
                setting if setting.is_time() => format!("{:.1}ms", used / 1e3),
                _ => format!("{used:.0}"),
            };
            if (setting.name.as_str(), setting.key.as_str()) == ("proposals", "slots") {
                let gate = &self.local.limits().proposals;
                used += &format!(" of {} admitted now, {} waiting", gate.window(), gate.waiting());
            }
            let value = setting.format(value);
            let Setting { kind, name, key } = setting;
            KnobLoad { kind, name, setting: key, help: help.to_owned(), value, used, waited }
        };
        self.public_knob_uses().into_iter().map(load).collect()
    }

    /// Names the rates behind which work piles up. The rates of `wal` and `apply` do not count: writes that wait for a
    /// sync share it, and compactions have a deadline.
    pub(crate) fn exhausted_knobs(&self) -> Vec<Details> {
        let can_pile_up = |setting: &Setting| !["wal", "apply"].contains(&setting.name.as_str()) && setting.is_rate();
        let text = |KnobUse { reading: Reading { setting, value, .. }, used, waited }| {
            let waits_at_limit = waited > 0.0 && used >= EXHAUSTED * value as f64;
            let is_exhausted = waited >= EXHAUSTED || waits_at_limit;
            let details = || Details::new(format!("{setting} is {}", setting.format(value))).subject(&setting.key);
            (is_exhausted && can_pile_up(&setting)).then(details)
        };
        self.public_knob_uses().into_iter().filter_map(text).collect()
    }
}
