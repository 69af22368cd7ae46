//! Checks that Prophet's decisions follow the settings, and that no node declares a value lost while another disk has a
//! copy.
//!
//! No store is marked Down before its down time has passed. Prophet's leader counts from its own election at the
//! earliest, since the whole cluster, or only Prophet, may have been down before that.

use std::time::Duration;

use matrixkv::{
    config::parse_duration,
    types::{DecisionKind, DiskEvent, TraceEvent},
};

use super::{Check, Found, Invariant, Seen};
use crate::{check::settings::LIMITS, show};

/// Maximum delay between a decision of Prophet and its trace event.
const REPORTED_WITHIN: Duration = Duration::from_secs(5);

#[derive(Clone, Default)]
pub struct Decisions;

impl Check for Decisions {
    fn on_event(&mut self, Seen { node, at, event, model }: Seen) -> Found {
        let settings = &model.intents.settings;
        let known_by = || model.known_by(at.saturating_sub(REPORTED_WITHIN));
        match event {
            TraceEvent::Disk(DiskEvent::ValueLost(key)) if !model.intents.damage.destroys_values => {
                let why = format!("node{node} takes the value of \"{key}\" for lost, and another disk has it");
                Some((Invariant::Recovery, why))
            }
            TraceEvent::Decision(DecisionKind::RepairOperatorStart | DecisionKind::Move, decision) => {
                // `Move` covers several kinds of operators, which only the text tells apart.
                let name = decision.split(": ").nth(1)?;
                let (_, limit) = LIMITS.iter().find(|(kind, _)| kind.to_string() == name)?;
                let is_off = settings.numbers(limit, known_by()).max() == Some(0);
                is_off.then(|| {
                    (Invariant::Converged, format!("node{node}: {limit} is 0, and Prophet decides: {decision}"))
                })
            }
            TraceEvent::StoreDownProposed { store, led_for } => {
                let down_times = settings.values("max-container-down-time", known_by());
                let down_time =
                    down_times.filter_map(|value| parse_duration(value)).min().filter(|min| led_for < min)?;
                let (led_for, down_time) = (show::time(*led_for), show::time(down_time));
                let why = format!("{store} Down after leading for {led_for}; a store may be silent for {down_time}");
                Some((Invariant::Converged, format!("node{node}: Prophet declares {why}")))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use matrixkv::{
        config::{ClusterSettings, Config},
        types::StoreId,
    };

    use super::*;
    use crate::check::{online::tests::Rig, settings::Settings};

    #[test]
    fn a_new_leader_declares_no_store_down() {
        let mut decisions = Rig::<Decisions>::default();
        let settings = ClusterSettings { max_store_down_time: Duration::from_secs(2), ..Config::default().cluster };
        decisions.model.intents.settings = Settings::new(&settings);
        let event =
            |led_for| TraceEvent::StoreDownProposed { store: StoreId(3), led_for: Duration::from_millis(led_for) };
        assert!(decisions.on_event(0, &event(1999)).is_some());
        assert!(decisions.on_event(0, &event(2000)).is_none());
    }
}
