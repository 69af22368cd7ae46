//! The encoding of a health report that released builds can read. That encoding has no field for the report's notes
//! (messages about the node's condition). Each note is therefore stored as an entry in the list of unreachable
//! addresses, with a fixed string for its kind in place of the address.

use std::time::Duration;

use super::{ReleasedEncoding, TAGGED_FIELDS_SENTINEL};
use crate::{
    tagged::HasTaggedFields,
    types::NodeToken,
    wire::{HealthReport, SelfReportedCondition, StoreHealthReport},
};

/// The string that encodes each `SelfReportedCondition`, as a fake entry in the report's list of unreachable addresses.
/// Released builds treat an unknown string as an address that belongs to no node, and ignore it.
const CONDITION_WIRE_NAMES: [(SelfReportedCondition, &str); 12] = [
    (SelfReportedCondition::ProtectedMode, "public addresses"),
    (SelfReportedCondition::DataDirNotPersistent, "a lasting folder"),
    (SelfReportedCondition::NotAcceptingWritesYet, "a replicated cluster"),
    (SelfReportedCondition::ShuttingDown, "a shutdown"),
    (SelfReportedCondition::NotRejoined, "its place in the cluster"),
    (SelfReportedCondition::NotReady, "its readiness"),
    (SelfReportedCondition::PeersInOtherClusters, "peers of its own cluster"),
    (SelfReportedCondition::LikelyMisconfiguration, "a sound configuration"),
    (SelfReportedCondition::Standalone, "other machines"),
    (SelfReportedCondition::ConsoleAddress, "its console"),
    (SelfReportedCondition::IgnoresOtherStores, "folders of its own history"),
    (SelfReportedCondition::RestorePending, "a decided restore"),
];

/// The fixed text of [`SelfReportedCondition::ProtectedMode`] in an encoded health report. Released builds recognize
/// the condition only if it has exactly this text.
const PROTECTED_MODE: &str = "protected mode";

impl ReleasedEncoding for HealthReport {
    /// The node's name, its data directory token, whether it runs Prophet, its store's report, the unreachable
    /// addresses, and the time until its certificate expires.
    type EncodedForm = (String, NodeToken, bool, Option<StoreHealthReport>, Vec<(String, String)>, Option<Duration>);

    fn to_encoded_form(&self, fields_follow: bool) -> Self::EncodedForm {
        let mut entries = self.unreachable_addresses.clone();
        for (note, text) in &self.self_reported_conditions {
            let (_, wire_name) = CONDITION_WIRE_NAMES
                .iter()
                .find(|(known, _)| known == note)
                .expect("note has no released encoding; add it as a tagged field");
            entries.push((
                (*wire_name).into(),
                if *note == SelfReportedCondition::ProtectedMode { PROTECTED_MODE } else { text }.into(),
            ));
        }
        if fields_follow {
            entries.push((TAGGED_FIELDS_SENTINEL.into(), String::new()));
        }
        (self.name.clone(), self.node, self.runs_prophet, self.store.clone(), entries, self.certificate_expires_in)
    }

    fn from_encoded_form(
        (name, node, runs_prophet, store, mut entries, certificate_expires_in): Self::EncodedForm,
    ) -> Option<(Self, bool)> {
        let fields_follow = entries.pop_if(|(last, _)| last == TAGGED_FIELDS_SENTINEL).is_some();
        let mut health_report = HealthReport {
            name,
            node,
            runs_prophet,
            store,
            certificate_expires_in,
            ..HealthReport::with_default_fields()
        };
        for (address, text) in entries {
            match CONDITION_WIRE_NAMES.iter().find(|(_, wire_name)| *wire_name == address) {
                Some((SelfReportedCondition::ProtectedMode, _)) => {
                    health_report.self_reported_conditions.push((SelfReportedCondition::ProtectedMode, String::new()))
                }
                Some((note, _)) => health_report.self_reported_conditions.push((*note, text)),
                None => health_report.unreachable_addresses.push((address, text)),
            }
        }
        Some((health_report, fields_follow))
    }
}
