//! Forwards a node's activity to the checkers: trace events to the observer, and Raft messages to [`Wire`]. Also
//! samples the votes and acknowledgements that are audited against the sender's disk.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use matrixkv::{
    env::Platform,
    read_trace::ReadTraceEvent,
    types::{ClusterVersion, Rng, ShardId, TraceEvent},
    wire::{Body, RaftMessage},
};

use super::{State, World, lock};
use crate::{
    check::{
        Invariant, Past,
        wire::{Kept, Wire},
    },
    env::Witness,
    knobs::{Knobs, seeded_rng},
};

/// The mean interval between disk audits. An audit opens a copy of an engine, which costs as much as 100 messages.
const AUDIT_EVERY: Duration = Duration::from_secs(4);

/// The probability of auditing a vote when no audit is due. Votes are so rare that periodic audits would miss them.
const VOTE_AUDITS: f64 = 0.02;

/// The state for checking and sampling a world's Raft messages.
pub(super) struct MessageChecks {
    wire: Wire,
    rng: Rng,
    next_audit: Duration,
}

impl MessageChecks {
    pub(super) fn new(seed: u64) -> Self {
        MessageChecks { wire: Wire::default(), rng: seeded_rng(seed, "audits"), next_audit: Duration::ZERO }
    }

    fn is_audit_due(&mut self, kept: Kept, now: Duration) -> bool {
        if now < self.next_audit {
            return matches!(kept, Kept::Vote(_)) && self.rng.chance(VOTE_AUDITS);
        }
        self.next_audit = now + self.rng.duration(Duration::ZERO, AUDIT_EVERY * 2);
        true
    }
}

/// Observes one node of a world.
struct NodeObserver(World, usize);

impl Witness for NodeObserver {
    fn on_event(&self, event: &TraceEvent) {
        let NodeObserver(ref world, node) = *self;
        world.record().observer.on_event(node, world.now(), event);
        match event {
            TraceEvent::ReplicaOpened { shard, .. } if *shard != ShardId::METADATA => {
                world.nodes()[node].is_store = true
            }
            TraceEvent::ClusterVersionRequired { version } => world.check_version(node, *version),
            _ => {}
        }
    }

    fn claim(&self, claim: &ReadTraceEvent) {
        self.0.record().observer.claim(self.1, self.0.now(), claim);
    }

    fn message(&self, address: &str, body: &Body) {
        let NodeObserver(ref world, node) = *self;
        let is_original = |other| address.rsplit_once(':').is_some_and(|(host, _)| host == Knobs::host(other));
        if world.0.first > 0 && (0..world.knobs().nodes).any(is_original) {
            let message = format!("the copy of node{node} sends a message to the original cluster, at {address}");
            world.record().violation(Invariant::Ranges, world.now(), message);
        }
        match body {
            Body::Raft(message) | Body::MemberRaft { message, .. } => world.check_raft_message(node, message),
            Body::RaftBatch(messages) => messages.iter().for_each(|message| world.check_raft_message(node, message)),
            _ => {}
        }
    }
}

impl World {
    /// Creates the `Platform` for the incarnation of `node` that is starting on the calling machine.
    pub(super) fn server_env(&self, node: usize) -> Platform {
        let setup = self.setup(self.0.first + node, self.disk(node));
        setup.start_server(self.cpu(node), Arc::new(NodeObserver(self.clone(), node)))
    }

    /// See [`Wire::lost_leaders`].
    pub(crate) fn lost_leaders(&self) -> BTreeSet<(ShardId, u64, usize)> {
        lock(&self.0.message_checks).wire.lost_leaders()
    }

    /// Checks that every store's build supports `version`, which a request to `node` requires. The request's command
    /// may be replicated to any store.
    fn check_version(&self, node: usize, version: ClusterVersion) {
        let is_behind =
            |other: &super::Node| other.is_store && other.state != State::Gone && other.build(self.knobs()) < version;
        let Some(behind) = self.nodes().iter().position(is_behind) else { return };
        let message = format!("node{node} got a request of {version}, which node{behind} does not know");
        self.record().violation(Invariant::Versions, self.now(), message);
    }

    fn check_raft_message(&self, node: usize, message: &RaftMessage) {
        // A node with a stale or corrupt data directory may break these rules until it detects the problem.
        if self.may_have_forgotten(node) || self.model().intents.past == Past::Forked {
            return;
        }
        let sent = lock(&self.0.message_checks).wire.send(node, message);
        let (invariant, why) = match sent {
            Ok(None) => return,
            Err(why) => (Invariant::Election, why),
            Ok(Some(promise)) => {
                let is_due = lock(&self.0.message_checks).is_audit_due(promise.kept, self.now());
                if !is_due || !self.model().intents.damage.replicas.is_empty() {
                    return;
                }
                self.record().count("promises compared with a disk", 1);
                let Err(why) = promise.check(&self.disk(node)) else { return };
                (Invariant::Durable, why)
            }
        };
        self.record().violation(invariant, self.now(), format!("node{node}: {why}"));
    }
}
