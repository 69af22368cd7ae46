//! The last versions of other nodes' data folders, as this node heard of them.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use crate::{
    env::Sender,
    router::watch::{Issuer, Issuers},
    threshold::{Threshold, threshold},
    types::{FolderVersion, NodeToken},
};

/// Versions in a folder's list. After more starts during another node's absence, that node cannot detect a copy.
pub(super) const VERSIONS_MAX: usize = 256;
/// Batch numbers of other nodes are rounded down to a multiple of this before they are written. Otherwise the nodes
/// would keep each other writing.
const COARSE: Threshold<u64> = threshold!("folder-version-step", 256);

/// The last version of other nodes' data folders. Cheap to clone.
#[derive(Clone)]
pub(super) struct LastVersions {
    last: Arc<Mutex<BTreeMap<NodeToken, FolderVersion>>>,
    /// Gets every incarnation that is heard of, since the tokens of its watches outlive it.
    issuers: Issuers,
}

impl LastVersions {
    pub fn new(written: BTreeMap<NodeToken, FolderVersion>, issuers: Issuers) -> LastVersions {
        for (node, version) in &written {
            issuers.hear(Issuer::of(*node, version.incarnation));
        }
        LastVersions { last: Arc::new(Mutex::new(written)), issuers }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeToken, FolderVersion>> {
        self.last.lock().expect("no holder panics")
    }

    /// A message came from `sender`. Only [`Self::replace`] accepts a new version.
    pub fn hear(&self, sender: &Sender) {
        // Nodes without a store could be any number.
        if sender.identity.store.is_none() {
            return;
        }
        let mut versions = self.lock();
        let first = FolderVersion { incarnation: sender.identity.incarnation, batch: 0 };
        let hear_issuer = || self.issuers.hear(Issuer::of(sender.identity.node, sender.identity.incarnation));
        let version = versions.entry(sender.identity.node).or_insert_with(|| {
            hear_issuer();
            first
        });
        if version.incarnation == sender.identity.incarnation {
            version.batch = version.batch.max(sender.durable);
        } else {
            hear_issuer();
        }
    }

    pub fn of(&self, node: NodeToken) -> Option<FolderVersion> {
        self.lock().get(&node).copied()
    }

    /// The sender's folder continues the last version.
    pub fn replace(&self, sender: &Sender) {
        if !sender.identity.store.is_none() {
            self.lock().insert(
                sender.identity.node,
                FolderVersion { incarnation: sender.identity.incarnation, batch: sender.durable },
            );
        }
    }

    /// The versions with rounded batch numbers.
    pub fn coarse(&self) -> BTreeMap<NodeToken, FolderVersion> {
        let round =
            |version: FolderVersion| FolderVersion { batch: version.batch - version.batch % COARSE.get(), ..version };
        self.lock().iter().map(|(node, version)| (*node, round(*version))).collect()
    }
}
