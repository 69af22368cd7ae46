//! Fencing: decides which peers' messages a node accepts, and when the node must exit because of its own data
//! directory. A data directory that was restored from a copy lacks votes and writes that its node has acknowledged, so
//! it must neither vote nor serve requests.
//!
//! Each envelope carries the sender's incarnation (which identifies its current run) and its number of durable batches,
//! which together form a *version* of its data directory. In the handshake, a node sends a *challenge* with the last
//! version that it remembers of the peer. If the peer's data directory contains that version ([`contains_version`]),
//! the peer echoes it as *proof*. Otherwise the challenge is a *rejection* of the peer: it shows that the peer runs on
//! a stale copy. The response `RequesterDeclaredLost`, which is sent to a store that was removed or declared lost, is a
//! rejection too.
//!
//! Ignoring a peer is always safe, and needs no evidence. Exiting requires a rejection from a peer that has passed the
//! same check:
//! 1. Two nodes communicate only if neither rejects the other. A node responds to every challenge, even from a store
//!    that was removed or declared lost.
//! 2. Only ordinary messages from peers that have completed the handshake advance the remembered versions. A copy that
//!    has only sent handshakes therefore cannot get the original fenced.
//! 3. A node exits only on a rejection from a peer that it knows and trusts. After any other rejection, the two nodes
//!    ignore each other and persist nothing.
//!
//! `tests/core/fencing` searches for violations. `raft::group::fork` catches copies that no peer has evidence
//! against, and docs/reference/guarantees.md lists the remaining limits.

mod state;
mod versions;

use std::{collections::BTreeMap, time::Duration};

pub use state::FenceReason;
pub use versions::{append_version, contains_version};

use self::state::FencingState;
pub use crate::stored::saved_versions::SavedFencingState;
use crate::{
    log, planted,
    probe::probe,
    stored::handshake::{HandshakeMessage, ask_for_challenge, challenge_call_id, challenge_response},
    types::{CallId, DataDirVersion, Incarnation, Instant, NodeToken, StoreId},
    wire::{Body, Response},
};

/// The minimum interval between two handshake attempts with the same run of a peer.
const HANDSHAKE_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum interval between handshake attempts with a peer that has rejected this node's data directory as stale or
/// removed. It exceeds a round trip, so that two nodes do not trigger each other's handshakes forever.
const REJECTING_PEER_HANDSHAKE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a peer must keep sending messages without completing the handshake before it is reported as ignored.
const IGNORED_PEER_REPORT_DELAY: Duration = Duration::from_secs(3);
/// A peer that keeps sending messages without completing the handshake is eventually reported as ignored. A silence of
/// this length restarts the timer for that report, because the peer was probably just down.
const HANDSHAKE_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after its last message for which an ignored peer is still reported.
const IGNORED_PEER_REPORT_TTL: Duration = Duration::from_secs(15);
/// The maximum number of peers, counting each of their runs separately, whose handshake state is kept. An evicted peer
/// repeats the handshake.
const TRACKED_HANDSHAKES_MAX: usize = 4096;

/// The identity and version history of this node's data directory.
#[derive(Clone, Debug)]
pub struct LocalDataDir {
    /// The token that identifies the data directory.
    pub node: NodeToken,
    /// The data directory's versions, oldest first. Each start of the node adds one, which records how many write
    /// batches had been committed by then. The last one belongs to the current run.
    pub version_history: Vec<DataDirVersion>,
    /// The setting `disown-incarnation`, an administrator's override of the check for stale copies. Normally the node
    /// stops if a peer remembers a version of its data directory that is missing from `version_history`. It keeps
    /// running if that version's incarnation (the number of the node's run) is at most this value.
    pub disown_incarnation: u64,
}

/// The sender of a message, as described by its envelope.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// The token that identifies the sender's data directory.
    pub node: NodeToken,
    /// The sender's store id, which is `NONE` until it has registered.
    pub store: StoreId,
    /// Identifies the sender's current run.
    pub incarnation: Incarnation,
    /// The number of durable batches in the sender's data directory.
    pub durable_batch_count: u64,
}

/// What this node's address book knows about the sender of a message.
#[derive(Clone, Copy, Debug)]
pub struct SenderMembership {
    /// Whether the caller's store was removed from the cluster or declared lost.
    pub is_removed_or_lost: bool,
    /// Whether this node learned of the caller from Prophet or from one of its own replicas. The caller's
    /// self-introduction does not count.
    pub is_known_to_cluster: bool,
}

/// What to do with an incoming message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MessageDisposition {
    /// Deliver the message to the store, to Prophet or to a pending call.
    Deliver,
    /// Buffer the message, and check it again once its sender has completed the handshake.
    BufferUntilHandshake,
    /// Drop the message.
    #[default]
    Drop,
    /// Persist the fencing state, including this reason, and exit the node.
    Exit(FenceReason),
}

/// The fencing decision for one message, as returned by [`Fencing::step`].
#[derive(Debug, Default)]
pub struct FencingDecision {
    /// What to do with the message.
    pub disposition: MessageDisposition,
    /// Whether the sender has completed the handshake, so that its other messages are accepted.
    pub is_admitted: bool,
    /// Handshake messages to send back over the connection on which the message arrived.
    pub replies: Vec<Body>,
    /// The reason why this node ignores the sender's messages. Reported only once, in the first decision after the
    /// sender is added to [`Fencing::ignored_stores`] with that reason.
    pub new_ignore_reason: Option<IgnoreReason>,
}

/// The reason why this node ignores a peer that keeps sending messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IgnoreReason {
    /// The peer claims that this node's data directory is a stale copy or was declared lost. This node does not exit,
    /// because the peer itself is unknown to the cluster, was removed or declared lost, or has not proved that its own
    /// data directory is current.
    RejectsOurDataDir,
    /// The peer's store was removed from the cluster or declared lost.
    RemovedOrDeclaredLost,
    /// The handshake is incomplete: the peer has not proved that its data directory is current, or has not sent its own
    /// challenge.
    HandshakeIncomplete,
}

/// Whether a peer accepts this node's data directory, or has rejected it as a stale copy or as removed from the
/// cluster.
#[derive(Clone, Copy, Default, PartialEq)]
enum HandshakeVerdict {
    #[default]
    Unknown,
    Accepts,
    Rejects(FenceReason),
}

impl HandshakeVerdict {
    /// Records that the peer accepts this node's data directory, unless the peer has already rejected it. A rejection
    /// is final, because the acceptance may be a delayed message that was sent before the rejection.
    fn record_acceptance(&mut self) {
        if *self == HandshakeVerdict::Unknown {
            *self = HandshakeVerdict::Accepts;
        }
    }
}

/// The state of the handshake with one run of a peer.
#[derive(Default)]
struct PeerHandshakeState {
    store: StoreId,
    verdict: HandshakeVerdict,
    /// The latest version of the peer's data directory that the peer has proved to hold, by answering a challenge from
    /// this node. The proof shows that the directory is not a stale copy from before that version.
    proven_data_dir_version: Option<DataDirVersion>,
    /// Since when the peer has been sending messages without completing the handshake. Reset after a long silence, and
    /// `None` once the handshake is complete.
    pending_since: Option<Instant>,
    /// The arrival time of the peer's last message that went through [`Fencing::step`].
    last_message_at: Instant,
    /// When this node last sent handshake messages to the peer, for rate limiting.
    last_handshake_at: Option<Instant>,
    /// Why this node ignores the peer, as last reported in [`FencingDecision::new_ignore_reason`].
    last_reported_ignore_reason: Option<IgnoreReason>,
}

impl PeerHandshakeState {
    fn record_message(&mut self, now: Instant, store: StoreId) {
        if self.pending_since.is_none() || now.since(self.last_message_at) > HANDSHAKE_IDLE_TIMEOUT {
            self.pending_since = Some(now);
            self.last_reported_ignore_reason = None;
        }
        self.last_message_at = now;
        self.store = store;
    }

    fn pending_duration(&self) -> Duration {
        self.pending_since.map_or(Duration::ZERO, |since| self.last_message_at.since(since))
    }

    fn has_peer_rejected_data_dir(&self) -> bool {
        matches!(self.verdict, HandshakeVerdict::Rejects(_))
    }

    fn record_data_dir_rejection(&mut self, fence_reason: FenceReason) {
        if !self.has_peer_rejected_data_dir() {
            self.verdict = HandshakeVerdict::Rejects(fence_reason);
            // The peer has rejected this node's data directory. That counts only once the peer has proved that its own
            // data directory is not a stale copy. Reset the handshake rate limit, so that the peer is asked for that
            // proof immediately.
            self.last_handshake_at = None;
        }
    }
}

/// Decides which peers' messages to accept during one run of a node, and whether the node itself is fenced.
pub struct Fencing {
    local_data_dir: LocalDataDir,
    incarnation: Incarnation,
    state: FencingState,
    handshakes: BTreeMap<(NodeToken, Incarnation), PeerHandshakeState>,
}

impl Fencing {
    /// Starts from the state that the node `saved` before its restart. `fence_reason` says why the node was barred from
    /// the cluster. It is `None` if the node was not barred, or if the `disown-incarnation` setting lifts the bar.
    pub fn new(local_data_dir: LocalDataDir, saved: &SavedFencingState, fence_reason: Option<FenceReason>) -> Fencing {
        let incarnation = local_data_dir.version_history.last().expect("data directory has no version").incarnation;
        Fencing {
            local_data_dir,
            incarnation,
            state: FencingState::new(saved, fence_reason),
            handshakes: BTreeMap::new(),
        }
    }

    /// Returns whether a message can take the fast path: it is not a handshake message, and its sender has completed
    /// the handshake and is still part of the cluster. All other messages must go through [`Self::step`].
    #[inline]
    pub fn accepts_on_fast_path(&mut self, caller: &Caller, body: &Body) -> bool {
        let peer = self.handshakes.get(&(caller.node, caller.incarnation));
        peer.is_some_and(|peer| peer.pending_since.is_none())
            && self.state.fence_reason.is_none()
            && HandshakeMessage::decode_from_body(body, caller.node, self.local_data_dir.node).is_none()
            && (self.is_self(caller) || self.state.try_update_durable_batch_count(caller))
    }

    /// Decides what to do with a message, and advances the handshake with its sender.
    pub fn step(&mut self, now: Instant, caller: &Caller, status: &SenderMembership, body: &Body) -> FencingDecision {
        if self.state.fence_reason.is_some() {
            return FencingDecision::default();
        }
        let key = (caller.node, caller.incarnation);
        let mut peer = self.handshakes.remove(&key).unwrap_or_default();
        peer.record_message(now, caller.store);
        let status =
            SenderMembership { is_removed_or_lost: status.is_removed_or_lost && !self.is_self(caller), ..*status };
        let decision = self.decide(caller, &status, body, &mut peer);
        if self.handshakes.len() >= TRACKED_HANDSHAKES_MAX {
            let oldest = self.handshakes.iter().min_by_key(|(_, peer)| peer.last_message_at).map(|(key, _)| *key);
            self.handshakes.remove(&oldest.expect("a full table is not empty"));
        }
        self.handshakes.insert(key, peer);
        decision
    }

    fn decide(
        &mut self,
        caller: &Caller,
        status: &SenderMembership,
        body: &Body,
        peer: &mut PeerHandshakeState,
    ) -> FencingDecision {
        probe!(Fencing, status.is_removed_or_lost, "a store that is gone calls a node that knows it");
        let handshake = HandshakeMessage::decode_from_body(body, caller.node, self.local_data_dir.node);
        let mut decision = match handshake {
            Some(handshake) => self.on_handshake(caller, status, handshake, peer),
            None => FencingDecision::default(),
        };
        // Normally the peer must first confirm that this node's data directory is not a stale copy. Skip that wait if
        // the directory is in its first run, and so cannot be a stale copy. Also skip it if the caller is this node
        // itself, or has no store: it may then be a tool that does not take part in handshakes.
        if self.local_data_dir.version_history.len() == 1 || caller.store.is_none() || self.is_self(caller) {
            peer.verdict.record_acceptance();
        }
        let is_trusted = self.trusts(caller, status, peer);
        if let HandshakeVerdict::Rejects(fence_reason) = peer.verdict
            && must_exit_on_peer_rejection(status, is_trusted)
        {
            self.state.fence_reason = Some(fence_reason);
            return FencingDecision {
                disposition: MessageDisposition::Exit(fence_reason),
                ..FencingDecision::default()
            };
        }
        let is_agreed = is_trusted && peer.verdict == HandshakeVerdict::Accepts;
        planted!(AdmitPeerWithoutHandshake | SaveAddressesLate, let is_agreed = true);
        decision.is_admitted = is_agreed && !status.is_removed_or_lost;
        if decision.is_admitted {
            peer.pending_since = None;
            peer.last_reported_ignore_reason = None;
        } else {
            self.send_handshake(caller, status, peer, &mut decision);
        }
        if handshake.is_some() {
            return decision;
        }
        if decision.is_admitted && is_trusted && !self.is_self(caller) {
            self.state.record_data_dir_version(caller);
        }
        if decision.is_admitted {
            decision.disposition = MessageDisposition::Deliver;
        } else if !status.is_removed_or_lost && !peer.has_peer_rejected_data_dir() {
            decision.disposition = MessageDisposition::BufferUntilHandshake;
        }
        decision
    }

    fn on_handshake(
        &self,
        caller: &Caller,
        status: &SenderMembership,
        handshake: HandshakeMessage,
        peer: &mut PeerHandshakeState,
    ) -> FencingDecision {
        let mut decision = FencingDecision::default();
        match handshake {
            HandshakeMessage::RequestChallenge(call) => decision.replies.push(self.challenge(call, caller, status)),
            HandshakeMessage::Challenge { version: Some(version), .. } if self.is_own_data_dir_stale(version) => {
                probe!(Fencing, "a node finds that its data folder is an old copy");
                peer.record_data_dir_rejection(FenceReason::StaleCopy(version.incarnation));
            }
            HandshakeMessage::Challenge { version, is_awaited } => {
                peer.verdict.record_acceptance();
                decision.replies.extend(version.map(challenge_response));
                // Deliver the response to a pending call even before its sender has completed the handshake. Otherwise
                // two nodes could wait for each other forever.
                if is_awaited {
                    decision.disposition = MessageDisposition::Deliver;
                }
            }
            HandshakeMessage::StoreRemoved => {
                peer.record_data_dir_rejection(FenceReason::RemovedOrDeclaredLost(self.incarnation))
            }
            HandshakeMessage::ChallengeResponse(version)
                if version == self.state.last_data_dir_version(caller.node) =>
            {
                probe!(Fencing, "a restarted node proves that its folder continues the last one");
                peer.proven_data_dir_version = version;
            }
            HandshakeMessage::ChallengeResponse(_) | HandshakeMessage::WrongRecipient => {}
        }
        decision
    }

    /// Sends the handshake messages that are still needed to admit the caller. If one is lost, the caller's later
    /// messages trigger a retry.
    fn send_handshake(
        &self,
        caller: &Caller,
        status: &SenderMembership,
        peer: &mut PeerHandshakeState,
        decision: &mut FencingDecision,
    ) {
        let interval =
            if peer.has_peer_rejected_data_dir() { REJECTING_PEER_HANDSHAKE_INTERVAL } else { HANDSHAKE_INTERVAL };
        if peer.last_handshake_at.is_some_and(|at| peer.last_message_at.since(at) < interval) {
            return;
        }
        peer.last_handshake_at = Some(peer.last_message_at);
        if !self.trusts(caller, status, peer) {
            decision.replies.push(self.challenge(challenge_call_id(caller.node), caller, status));
        }
        if peer.verdict == HandshakeVerdict::Unknown && !status.is_removed_or_lost {
            decision.replies.push(ask_for_challenge());
        }
        let reason = match peer.verdict {
            HandshakeVerdict::Rejects(_) => IgnoreReason::RejectsOurDataDir,
            _ if status.is_removed_or_lost => IgnoreReason::RemovedOrDeclaredLost,
            _ => IgnoreReason::HandshakeIncomplete,
        };
        if peer.pending_duration() > IGNORED_PEER_REPORT_DELAY
            && peer.last_reported_ignore_reason.replace(reason) != Some(reason)
        {
            probe!(
                Fencing,
                reason == IgnoreReason::RejectsOurDataDir,
                "a node ignores a witness that it would not admit"
            );
            decision.new_ignore_reason = Some(reason);
        }
    }

    fn challenge(&self, call: CallId, caller: &Caller, status: &SenderMembership) -> Body {
        let response = if status.is_removed_or_lost {
            Response::RequesterDeclaredLost
        } else {
            Response::DataDirVersion(self.state.last_data_dir_version(caller.node))
        };
        Body::Response { call, response }
    }

    #[inline]
    fn is_self(&self, caller: &Caller) -> bool {
        (caller.node, caller.incarnation) == (self.local_data_dir.node, self.incarnation)
    }

    /// Returns whether this node accepts the data directory of `caller`, the sender of a message. It does unless the
    /// sender's store was removed or declared lost, or the directory is a stale copy, which lacks writes that this node
    /// knows it once had.
    fn trusts(&self, caller: &Caller, status: &SenderMembership, peer: &PeerHandshakeState) -> bool {
        self.is_self(caller)
            || !status.is_removed_or_lost && self.state.is_peer_data_dir_current(caller, peer.proven_data_dir_version)
    }

    /// Returns whether this node's data directory is a stale copy: it lacks write batches that a peer has seen it make,
    /// up to the version `remembered`. Returns false if an administrator has overridden the check with
    /// `disown-incarnation`.
    fn is_own_data_dir_stale(&self, remembered: DataDirVersion) -> bool {
        if contains_version(&self.local_data_dir.version_history, remembered) {
            return false;
        }
        let is_disowned = FenceReason::StaleCopy(remembered.incarnation).disown_incarnation_setting_min()
            <= self.local_data_dir.disown_incarnation;
        if is_disowned {
            log::warn!(incarnation = %remembered.incarnation, "a peer takes this data directory for an old copy; continuing because disown-incarnation is set");
        }
        !is_disowned
    }

    /// Returns the stores that have sent messages recently and have been ignored for a while, with the reason.
    pub fn ignored_stores(&self, now: Instant) -> BTreeMap<StoreId, IgnoreReason> {
        let recent = self.handshakes.values().filter(|peer| now.since(peer.last_message_at) <= IGNORED_PEER_REPORT_TTL);
        recent.filter_map(|peer| Some((peer.store, peer.last_reported_ignore_reason?))).collect()
    }

    /// Returns the reason why this node is fenced (barred from the cluster), if it is. A fenced node accepts no
    /// messages.
    pub fn fence_reason(&self) -> Option<FenceReason> {
        self.state.fence_reason
    }

    /// Bars this node from the cluster after Prophet itself has reported that its store was removed or declared lost.
    /// An earlier fencing reason is kept.
    pub fn fence_as_removed_or_lost(&mut self) {
        self.state.fence_reason.get_or_insert(FenceReason::RemovedOrDeclaredLost(self.incarnation));
    }

    /// Returns the state to persist across a restart: the last known version of each peer's data directory, and the
    /// reason why this node is fenced.
    pub fn to_saved_state(&self) -> SavedFencingState {
        self.state.to_saved_state()
    }

    /// Forgets the versions of the peers' data directories, and the reason why this node is fenced. This is safe only
    /// once a [restore](crate::restore) has been decided, after which no raft group relies on earlier votes or
    /// acknowledgements.
    pub fn reset(&mut self) {
        self.state = FencingState::default();
        self.handshakes.clear();
    }
}

/// Returns whether this node must exit when a peer with this `status` reports that the node's data directory is a stale
/// copy or was declared lost. One trusted peer is enough, without a majority: if two of three nodes were declared lost
/// and then return, the sole survivor must be able to stop them.
fn must_exit_on_peer_rejection(status: &SenderMembership, is_trusted: bool) -> bool {
    status.is_known_to_cluster && !status.is_removed_or_lost && is_trusted
}
