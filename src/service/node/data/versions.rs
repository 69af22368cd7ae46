//! The versions of data folders: the list in this node's folder, and the last ones that it has admitted of others.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use crate::{
    env::Sender,
    planted::{Bug, planted},
    threshold::{Threshold, threshold},
    types::{FolderVersion, Incarnation, NodeToken},
    watch::{Issuer, Issuers},
};

/// Versions in a folder's list.
const VERSIONS_MAX: usize = 4096;
/// Batch numbers of other nodes are rounded down to a multiple of this before they are written. Otherwise the nodes
/// would keep each other writing.
const COARSE: Threshold<u64> = threshold!("folder-version-step", 256);
/// The key under which the address book's versions have a [`Refusal`]. No folder has this token, so older builds keep
/// the entry and never look at it.
const REFUSAL: NodeToken = NodeToken::NONE;

/// Whether a folder with these versions contains all that was durable in the version `heard`.
pub(in crate::node) fn holds(versions: &[FolderVersion], heard: FolderVersion) -> bool {
    if planted(Bug::TrustCopies) {
        return true;
    }
    // A version that the list has forgotten fails too, or a copy would pass after enough starts.
    let position = versions.iter().position(|version| version.incarnation == heard.incarnation);
    position.is_some_and(|at| versions.get(at + 1).is_none_or(|next| heard.batch <= next.batch))
}

/// Appends a version to a folder's list. A full list forgets the shortest run in its older half: that is a start which
/// has failed, and which no other node remembers, while the run before a crash loop must stay.
pub(super) fn append(versions: &mut Vec<FolderVersion>, version: FolderVersion) {
    versions.push(version);
    if versions.len() <= VERSIONS_MAX {
        return;
    }
    let batches = |at: &usize| versions[at + 1].batch.saturating_sub(versions[*at].batch);
    let shortest = (0..VERSIONS_MAX / 2).min_by_key(batches).expect("the list is full");
    // The first batch of a version is also the end of the one before it, which must not move.
    versions[shortest].incarnation = versions.remove(shortest + 1).incarnation;
}

/// The reason why this node's folder must not take part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::node) enum Refusal {
    /// It lacks batches of this incarnation.
    OldCopy(Incarnation),
    /// Its store was removed or given up.
    GivenUp,
}

impl Refusal {
    /// The refusal that an earlier run has saved among these versions.
    pub fn saved_in(versions: &BTreeMap<NodeToken, FolderVersion>) -> Option<Refusal> {
        let incarnation = versions.get(&REFUSAL)?.incarnation;
        Some(if incarnation.is_none() { Refusal::GivenUp } else { Refusal::OldCopy(incarnation) })
    }

    fn as_version(self) -> FolderVersion {
        match self {
            Refusal::OldCopy(incarnation) => FolderVersion { incarnation, batch: 0 },
            Refusal::GivenUp => FolderVersion::default(),
        }
    }
}

/// The last admitted version of another node's folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::node) struct Last {
    pub version: FolderVersion,
    /// Whether only the disk tells of it. An earlier run of this node may have admitted a later one.
    pub is_from_disk: bool,
}

#[derive(Default)]
struct Memory {
    last: BTreeMap<NodeToken, Last>,
    refusal: Option<Refusal>,
}

/// The last version of other nodes' data folders, and the refusal of this node's. Cheap to clone.
#[derive(Clone)]
pub(in crate::node) struct LastVersions {
    memory: Arc<Mutex<Memory>>,
    /// Gets every incarnation that is admitted, since the tokens of its watches outlive it.
    issuers: Issuers,
}

impl LastVersions {
    pub fn new(mut written: BTreeMap<NodeToken, FolderVersion>, issuers: Issuers) -> LastVersions {
        // A folder with a refusal opens only if `disown-incarnation` has overruled it.
        written.remove(&REFUSAL);
        let mut memory = Memory::default();
        for (node, version) in written {
            issuers.hear(Issuer::of(node, version.incarnation));
            memory.last.insert(node, Last { version, is_from_disk: true });
        }
        LastVersions { memory: Arc::new(Mutex::new(memory)), issuers }
    }

    fn lock(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().expect("no holder panics")
    }

    /// Notes the version in a message of `sender`. False for another incarnation than the admitted one, which only
    /// [`Self::admit`] accepts.
    pub fn hear(&self, sender: &Sender) -> bool {
        let mut memory = self.lock();
        let Some(last) = memory.last.get_mut(&sender.identity.node) else {
            drop(memory);
            self.admit(sender);
            return true;
        };
        if last.version.incarnation != sender.identity.incarnation {
            return false;
        }
        last.version.batch = last.version.batch.max(sender.durable);
        last.is_from_disk = false;
        true
    }

    pub fn of(&self, node: NodeToken) -> Option<Last> {
        self.lock().last.get(&node).copied()
    }

    /// The sender's folder continues the last version, or there is none.
    pub fn admit(&self, sender: &Sender) {
        let (node, incarnation) = (sender.identity.node, sender.identity.incarnation);
        let mut memory = self.lock();
        // Nodes without a store could be any number.
        if sender.identity.store.is_none() && !memory.last.contains_key(&node) {
            return;
        }
        // A late message of the same incarnation must not lower the number of batches.
        let known = memory.last.get(&node).filter(|last| last.version.incarnation == incarnation);
        let batch = sender.durable.max(known.map_or(0, |last| last.version.batch));
        memory.last.insert(node, Last { version: FolderVersion { incarnation, batch }, is_from_disk: false });
        self.issuers.hear(Issuer::of(node, incarnation));
    }

    /// This node's folder is refused. The first reason stays.
    pub fn refuse(&self, refusal: Refusal) {
        self.lock().refusal.get_or_insert(refusal);
    }

    pub fn is_refused(&self) -> bool {
        self.lock().refusal.is_some()
    }

    /// The versions for the address book, with rounded batch numbers.
    pub fn coarse(&self) -> BTreeMap<NodeToken, FolderVersion> {
        let round =
            |version: FolderVersion| FolderVersion { batch: version.batch - version.batch % COARSE.get(), ..version };
        let memory = self.lock();
        let mut versions: BTreeMap<_, _> =
            memory.last.iter().map(|(node, last)| (*node, round(last.version))).collect();
        if let Some(refusal) = memory.refusal {
            versions.insert(REFUSAL, refusal.as_version());
        }
        versions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(incarnation: u64, batch: u64) -> FolderVersion {
        FolderVersion { incarnation: Incarnation(incarnation), batch }
    }

    #[test]
    fn an_old_copy_lacks_an_incarnation_or_a_batch() {
        let versions = [version(1, 0), version(2, 10), version(3, 20)];
        assert!(holds(&versions, version(2, 20)), "all of the second version is there");
        assert!(!holds(&versions, version(2, 21)), "the copy was made before the second version's last batch");
        assert!(holds(&versions, version(3, 1000)), "it is this very version");
        assert!(!holds(&versions, version(4, 0)), "a later version than this one");
        assert!(!holds(&versions, version(99 << 32 | 2, 0)), "the second version of the original, not of this copy");
    }

    #[test]
    fn a_crash_loop_neither_admits_a_copy_nor_refuses_an_original() {
        // The first run has ended with 1,000 batches in this folder, and each failed start adds two.
        let mut versions = vec![version(1, 0)];
        for start in 0..VERSIONS_MAX as u64 + 300 {
            append(&mut versions, version(2 + start, 1000 + 2 * start));
        }
        assert_eq!(versions.len(), VERSIONS_MAX);
        assert!(holds(&versions, version(1, 1000)));
        assert!(!holds(&versions, version(1, 1001)));
        assert!(!holds(&versions, version(99 << 32 | 2, 0)), "the original has started once more");
    }

    #[test]
    fn a_refusal_is_saved_beside_the_versions_of_others() {
        for refusal in [Refusal::GivenUp, Refusal::OldCopy(Incarnation(7))] {
            let versions = LastVersions::new([(NodeToken(1), version(1, 0))].into(), Issuers::default());
            assert_eq!(Refusal::saved_in(&versions.coarse()), None);
            versions.refuse(refusal);
            assert_eq!(Refusal::saved_in(&versions.coarse()), Some(refusal));
        }
    }
}
