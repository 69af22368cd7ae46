//! The released encoding of a health report. A node's notes are stored in the list of unreachable addresses, under
//! topic strings that are not valid addresses.

use std::time::Duration;

use super::{FIELDS_FOLLOW, Released};
use crate::{
    tagged::Tagged,
    types::NodeToken,
    wire::{Checkup, Note, StoreCheckup},
};

/// The topic string under which each note is encoded. Released builds treat an unknown topic as an address that belongs
/// to no node, and ignore it.
const TOPICS: [(Note, &str); 12] = [
    (Note::ProtectedMode, "public addresses"),
    (Note::VolatileData, "a lasting folder"),
    (Note::NoWritesYet, "a replicated cluster"),
    (Note::ShuttingDown, "a shutdown"),
    (Note::NotRejoined, "its place in the cluster"),
    (Note::NotReady, "its readiness"),
    (Note::OtherClusters, "peers of its own cluster"),
    (Note::Doubt, "a sound configuration"),
    (Note::Alone, "other machines"),
    (Note::Console, "its console"),
    (Note::Ignores, "folders of its own history"),
    (Note::RestoreWaits, "a decided restore"),
];

/// The fixed text of the protected-mode note. Released builds compare the text as well as the topic.
const PROTECTED_MODE: &str = "protected mode";

impl Released for Checkup {
    /// The node's name, its data directory token, whether it runs Prophet, its store's report, the unreachable
    /// addresses, and the time until its certificate expires.
    type Form = (String, NodeToken, bool, Option<StoreCheckup>, Vec<(String, String)>, Option<Duration>);

    fn to_form(&self, fields_follow: bool) -> Self::Form {
        let mut entries = self.unreachable.clone();
        for (note, text) in &self.notes {
            let (_, topic) = TOPICS.iter().find(|(known, _)| known == note).expect("a new remark is a tagged field");
            entries.push(((*topic).into(), if *note == Note::ProtectedMode { PROTECTED_MODE } else { text }.into()));
        }
        if fields_follow {
            entries.push((FIELDS_FOLLOW.into(), String::new()));
        }
        (self.name.clone(), self.node, self.runs_prophet, self.store.clone(), entries, self.certificate_left)
    }

    fn from_form((name, node, runs_prophet, store, mut entries, certificate_left): Self::Form) -> Option<(Self, bool)> {
        let fields_follow = entries.pop_if(|(last, _)| last == FIELDS_FOLLOW).is_some();
        let mut checkup = Checkup { name, node, runs_prophet, store, certificate_left, ..Checkup::blank() };
        for (address, text) in entries {
            match TOPICS.iter().find(|(_, topic)| *topic == address) {
                Some((Note::ProtectedMode, _)) => checkup.notes.push((Note::ProtectedMode, String::new())),
                Some((note, _)) => checkup.notes.push((*note, text)),
                None => checkup.unreachable.push((address, text)),
            }
        }
        Some((checkup, fields_follow))
    }
}
