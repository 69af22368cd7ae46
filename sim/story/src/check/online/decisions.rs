//! Checks that Prophet's decisions follow the settings, and that no node declares a value lost while another disk has a
//! copy.

use std::time::Duration;

use matrixkv::types::{DiskEvent, TraceEvent};

use super::{Check, Found, Invariant, Seen};

/// Maximum delay between a decision of Prophet and its trace event.
const REPORTED_WITHIN: Duration = Duration::from_secs(5);

#[derive(Clone, Default)]
pub struct Decisions;

impl Check for Decisions {
    fn fact(&mut self, Seen { node, at, fact, model }: Seen) -> Found {
        match fact {
            TraceEvent::Disk(DiskEvent::ValueLost(key)) if !model.intents.damage.destroys_values => {
                let why = format!("node{node} takes the value of \"{key}\" for lost, and another disk has it");
                Some((Invariant::Recovery, why))
            }
            TraceEvent::Decision(..) | TraceEvent::StoreDownProposed { .. } => {
                let known_by = model.known_by(at.saturating_sub(REPORTED_WITHIN));
                let why = model.intents.settings.judge_decision(fact, known_by)?;
                Some((Invariant::Converged, format!("node{node}: {why}")))
            }
            _ => None,
        }
    }
}
