//! Fencing: decides which peers' messages a node accepts, and when the node must exit because of its own data
//! directory. A data directory that was restored from a copy lacks votes and writes that its node has acknowledged, so
//! it must neither vote nor serve requests.
//!
//! Each envelope carries the sender's incarnation and its number of durable batches, which together form a *version* of
//! its data directory. In the handshake, a node sends a *challenge* with the last version that it remembers of the
//! peer. The peer echoes that version as *proof* if its data directory [`holds`] it. Otherwise the challenge is an
//! *objection* to the peer. The response "given up", which is sent to a store that was removed or given up, is an
//! objection too.
//!
//! Ignoring a peer is always safe, and needs no evidence. Exiting requires an objection from a peer that has passed the
//! same check:
//! 1. Two incarnations communicate only if neither objects to the other. A node responds to every challenge, even from
//!    a store that is gone.
//! 2. Only ordinary messages from admitted peers advance the remembered versions. A copy that has only sent handshakes
//!    therefore cannot get the original fenced.
//! 3. A node exits only on an objection from a peer that it knows and trusts. After any other objection, the two nodes
//!    ignore each other and persist nothing.
//!
//! `tests/core/admission` searches for violations. `raft::group::fork` catches copies that no peer has evidence
//! against, and docs/reference/guarantees.md lists the remaining limits.

mod memory;
mod versions;

use std::{collections::BTreeMap, time::Duration};

pub use crate::stored::saved_versions::SavedVersions;
pub use memory::Refusal;
pub use versions::{append, holds};

use self::memory::Memory;
use crate::{
    log, planted,
    probe::probe,
    stored::greeting::{Greeting, challenge_me, challenge_of, proof},
    types::{CallId, FolderVersion, Incarnation, Instant, NodeToken, StoreId},
    wire::{Body, Response},
};

/// The minimum interval between two handshake attempts with the same peer incarnation.
const GREET_EVERY: Duration = Duration::from_millis(100);
/// The minimum interval between handshake attempts with a peer that has objected. It exceeds a round trip, so that two
/// nodes do not trigger each other's handshakes forever.
const GREET_OBJECTOR_EVERY: Duration = Duration::from_secs(1);
/// The time for which a peer must keep sending without being admitted before it is reported as ignored.
const REPORT_AFTER: Duration = Duration::from_secs(3);
/// The silence after which a peer's wait for admission starts over. The peer was down, and could not complete the
/// handshake.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The time after its last message for which an ignored peer is still reported.
const REPORT_FOR: Duration = Duration::from_secs(15);
/// The maximum number of peer incarnations whose handshake state is kept. An evicted peer repeats the handshake.
const CONTACTS_MAX: usize = 4096;

/// The identity and version history of this node's data directory.
#[derive(Clone, Debug)]
pub struct OwnFolder {
    /// The token that identifies the data directory.
    pub node: NodeToken,
    /// The data directory's versions, oldest first. The last one belongs to the current run.
    pub versions: Vec<FolderVersion>,
    /// The value of the setting `disown-incarnation`. Objections about incarnations up to this number are overridden.
    pub disowned: u64,
}

/// The sender of a message, as described by its envelope.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// The token of the sender's data directory.
    pub node: NodeToken,
    /// The sender's store id, which is `NONE` until it has registered.
    pub store: StoreId,
    /// The sender's incarnation.
    pub incarnation: Incarnation,
    /// The number of durable batches in the sender's data directory.
    pub durable: u64,
}

/// What this node's address book knows about the sender of a message.
#[derive(Clone, Copy, Debug)]
pub struct Standing {
    /// Whether the caller's store was removed or given up.
    pub is_gone: bool,
    /// Whether this node learned of the caller from Prophet or from one of its own replicas. The caller's
    /// self-introduction does not count.
    pub is_known: bool,
}

/// What to do with an incoming message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Passage {
    /// Deliver the message to the store, to Prophet or to a pending call.
    Deliver,
    /// Hold the message, and check it again once its sender is admitted.
    Hold,
    /// Drop the message.
    #[default]
    Drop,
    /// Persist the fencing state, including this reason, and exit the node.
    Exit(Refusal),
}

/// The fencing decision for one message, as returned by [`Admission::step`].
#[derive(Debug, Default)]
pub struct Judgement {
    /// What to do with the message.
    pub passage: Passage,
    /// Whether the sender's ordinary messages are now accepted.
    pub is_admitted: bool,
    /// Handshake messages to send back over the connection on which the message arrived.
    pub replies: Vec<Body>,
    /// The reason for ignoring the sender. Set only once, when the sender first appears in [`Admission::ignored`] for
    /// that reason.
    pub report: Option<Ignored>,
}

/// The reason why this node ignores a peer that keeps sending messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ignored {
    /// The peer objects to this node's data directory, but is not trusted enough to make this node exit.
    Objects,
    /// The peer's store was removed or given up.
    IsGone,
    /// The handshake is incomplete: the peer has not proved that its data directory is current, or has not sent its own
    /// challenge.
    Unproven,
}

/// A peer incarnation's verdict on this node's data directory.
#[derive(Clone, Copy, Default, PartialEq)]
enum Opinion {
    #[default]
    Unknown,
    Accepts,
    Objects(Refusal),
}

impl Opinion {
    /// Records an acceptance, unless the peer has objected. An objection is final, because the acceptance may be a
    /// delayed message.
    fn accept(&mut self) {
        if *self == Opinion::Unknown {
            *self = Opinion::Accepts;
        }
    }
}

/// The handshake state with one incarnation of a peer.
#[derive(Default)]
struct Contact {
    store: StoreId,
    opinion: Opinion,
    /// The last version that the peer has proved it holds.
    proven: Option<FolderVersion>,
    /// When the peer started waiting for admission, which restarts after a long silence. `None` while the peer is
    /// admitted.
    waits_since: Option<Instant>,
    /// The arrival time of the peer's last message that went through [`Admission::step`].
    heard_at: Instant,
    greeted_at: Option<Instant>,
    reported: Option<Ignored>,
}

impl Contact {
    fn hear(&mut self, now: Instant, store: StoreId) {
        if self.waits_since.is_none() || now.since(self.heard_at) > SILENCE_MAX {
            self.waits_since = Some(now);
            self.reported = None;
        }
        self.heard_at = now;
        self.store = store;
    }

    fn waited(&self) -> Duration {
        self.waits_since.map_or(Duration::ZERO, |since| self.heard_at.since(since))
    }

    fn objects(&self) -> bool {
        matches!(self.opinion, Opinion::Objects(_))
    }

    fn object(&mut self, refusal: Refusal) {
        if !self.objects() {
            self.opinion = Opinion::Objects(refusal);
            // Reset the rate limit, so that the objecting peer is challenged immediately.
            self.greeted_at = None;
        }
    }
}

/// Decides which peers' messages to accept during one run of a node, and whether the node itself is fenced.
pub struct Admission {
    own: OwnFolder,
    incarnation: Incarnation,
    memory: Memory,
    contacts: BTreeMap<(NodeToken, Incarnation), Contact>,
}

impl Admission {
    /// Starts from the state that the previous run `saved`. `refusal` is that run's fencing reason, or `None` if there
    /// was none or it is overridden.
    pub fn new(own: OwnFolder, saved: &SavedVersions, refusal: Option<Refusal>) -> Admission {
        let incarnation = own.versions.last().expect("each run has a version").incarnation;
        Admission { own, incarnation, memory: Memory::new(saved, refusal), contacts: BTreeMap::new() }
    }

    /// Returns whether a message can take the fast path: an ordinary message from an admitted store that is not gone.
    /// All other messages must go through [`Self::step`].
    #[inline]
    pub fn passes(&mut self, caller: &Caller, body: &Body) -> bool {
        let contact = self.contacts.get(&(caller.node, caller.incarnation));
        contact.is_some_and(|contact| contact.waits_since.is_none())
            && self.memory.refusal.is_none()
            && Greeting::read(body, caller.node, self.own.node).is_none()
            && (self.is_self(caller) || self.memory.advance(caller))
    }

    /// Decides what to do with a message, and advances the handshake with its sender.
    pub fn step(&mut self, now: Instant, caller: &Caller, standing: &Standing, body: &Body) -> Judgement {
        if self.memory.refusal.is_some() {
            return Judgement::default();
        }
        let key = (caller.node, caller.incarnation);
        let mut contact = self.contacts.remove(&key).unwrap_or_default();
        contact.hear(now, caller.store);
        let standing = Standing { is_gone: standing.is_gone && !self.is_self(caller), ..*standing };
        let judgement = self.judge(caller, &standing, body, &mut contact);
        if self.contacts.len() >= CONTACTS_MAX {
            let oldest = self.contacts.iter().min_by_key(|(_, contact)| contact.heard_at).map(|(key, _)| *key);
            self.contacts.remove(&oldest.expect("the table is full"));
        }
        self.contacts.insert(key, contact);
        judgement
    }

    fn judge(&mut self, caller: &Caller, standing: &Standing, body: &Body, contact: &mut Contact) -> Judgement {
        probe!(Admission, standing.is_gone, "a store that is gone calls a node that knows it");
        let greeting = Greeting::read(body, caller.node, self.own.node);
        let mut judgement = match greeting {
            Some(greeting) => self.take_greeting(caller, standing, greeting, contact),
            None => Judgement::default(),
        };
        // Skip the peer's challenge if it is not needed. A data directory in its first run cannot be a copy, and a
        // caller without a store may be a tool that does not take part in handshakes.
        if self.own.versions.len() == 1 || caller.store.is_none() || self.is_self(caller) {
            contact.opinion.accept();
        }
        let is_trusted = self.trusts(caller, standing, contact);
        if let Opinion::Objects(refusal) = contact.opinion
            && obeys(standing, is_trusted)
        {
            self.memory.refusal = Some(refusal);
            return Judgement { passage: Passage::Exit(refusal), ..Judgement::default() };
        }
        let is_agreed = is_trusted && contact.opinion == Opinion::Accepts;
        planted!(AdmitUnproven | SaveAddressesLate, let is_agreed = true);
        judgement.is_admitted = is_agreed && !standing.is_gone;
        if judgement.is_admitted {
            contact.waits_since = None;
            contact.reported = None;
        } else {
            self.greet(caller, standing, contact, &mut judgement);
        }
        if greeting.is_some() {
            return judgement;
        }
        if judgement.is_admitted && is_trusted && !self.is_self(caller) {
            self.memory.remember(caller);
        }
        if judgement.is_admitted {
            judgement.passage = Passage::Deliver;
        } else if !standing.is_gone && !contact.objects() {
            judgement.passage = Passage::Hold;
        }
        judgement
    }

    fn take_greeting(
        &self,
        caller: &Caller,
        standing: &Standing,
        greeting: Greeting,
        contact: &mut Contact,
    ) -> Judgement {
        let mut judgement = Judgement::default();
        match greeting {
            Greeting::ChallengeMe(call) => judgement.replies.push(self.challenge(call, caller, standing)),
            Greeting::Challenge { version: Some(version), .. } if self.lacks(version) => {
                probe!(Admission, "a node finds that its data folder is an old copy");
                contact.object(Refusal::OldCopy(version.incarnation));
            }
            Greeting::Challenge { version, is_awaited } => {
                contact.opinion.accept();
                judgement.replies.extend(version.map(proof));
                // Deliver the response to a pending call without waiting for its sender's admission. Otherwise two
                // nodes could wait for each other forever.
                if is_awaited {
                    judgement.passage = Passage::Deliver;
                }
            }
            Greeting::GivenUp => contact.object(Refusal::GivenUp(self.incarnation)),
            Greeting::Proof(version) if version == self.memory.version(caller.node) => {
                probe!(Admission, "a restarted node proves that its folder continues the last one");
                contact.proven = version;
            }
            Greeting::Proof(_) | Greeting::Stray => {}
        }
        judgement
    }

    /// Sends the handshake messages that are still needed to admit the caller. If one is lost, the caller's later
    /// messages trigger a retry.
    fn greet(&self, caller: &Caller, standing: &Standing, contact: &mut Contact, judgement: &mut Judgement) {
        let interval = if contact.objects() { GREET_OBJECTOR_EVERY } else { GREET_EVERY };
        if contact.greeted_at.is_some_and(|at| contact.heard_at.since(at) < interval) {
            return;
        }
        contact.greeted_at = Some(contact.heard_at);
        if !self.trusts(caller, standing, contact) {
            judgement.replies.push(self.challenge(challenge_of(caller.node), caller, standing));
        }
        if contact.opinion == Opinion::Unknown && !standing.is_gone {
            judgement.replies.push(challenge_me());
        }
        let why = match contact.opinion {
            Opinion::Objects(_) => Ignored::Objects,
            _ if standing.is_gone => Ignored::IsGone,
            _ => Ignored::Unproven,
        };
        if contact.waited() > REPORT_AFTER && contact.reported.replace(why) != Some(why) {
            probe!(Admission, why == Ignored::Objects, "a node ignores a witness that it would not admit");
            judgement.report = Some(why);
        }
    }

    fn challenge(&self, call: CallId, caller: &Caller, standing: &Standing) -> Body {
        let response =
            if standing.is_gone { Response::GivenUp } else { Response::LastVersion(self.memory.version(caller.node)) };
        Body::Response { call, response }
    }

    #[inline]
    fn is_self(&self, caller: &Caller) -> bool {
        (caller.node, caller.incarnation) == (self.own.node, self.incarnation)
    }

    /// Returns whether this node has no objection to the caller.
    fn trusts(&self, caller: &Caller, standing: &Standing, contact: &Contact) -> bool {
        self.is_self(caller) || !standing.is_gone && self.memory.trusts(caller, contact.proven)
    }

    /// Returns whether this node's data directory lacks the version `heard`, unless an administrator has overridden
    /// that with `disown-incarnation`.
    fn lacks(&self, heard: FolderVersion) -> bool {
        if holds(&self.own.versions, heard) {
            return false;
        }
        let is_disowned = Refusal::OldCopy(heard.incarnation).overruled_from() <= self.own.disowned;
        if is_disowned {
            log::warn!(incarnation = %heard.incarnation, "disown-incarnation overrules a node that takes this folder for an old copy");
        }
        !is_disowned
    }

    /// Returns the stores that have sent messages recently and have been ignored for a while, with the reason.
    pub fn ignored(&self, now: Instant) -> BTreeMap<StoreId, Ignored> {
        let calling = self.contacts.values().filter(|contact| now.since(contact.heard_at) <= REPORT_FOR);
        calling.filter_map(|contact| Some((contact.store, contact.reported?))).collect()
    }

    /// Returns the reason why this node is fenced, if it is. A fenced node accepts no messages.
    pub fn refusal(&self) -> Option<Refusal> {
        self.memory.refusal
    }

    /// Fences this node after Prophet itself has reported that its store is gone. An earlier fencing reason is kept.
    pub fn dismiss(&mut self) {
        self.memory.refusal.get_or_insert(Refusal::GivenUp(self.incarnation));
    }

    /// Returns the state to persist for the next run, including the fencing reason.
    pub fn to_save(&self) -> SavedVersions {
        self.memory.to_save()
    }

    /// Clears the remembered versions and the fencing reason. This is safe only once a [restore](crate::restore) has
    /// been decided, which voids the promises of all data directories.
    pub fn forget(&mut self) {
        self.memory = Memory::default();
        self.contacts.clear();
    }
}

/// Returns whether an objection from this peer makes the node exit. A single peer is enough, because a lone survivor
/// must be able to stop two nodes that were given up.
fn obeys(witness: &Standing, is_trusted: bool) -> bool {
    witness.is_known && !witness.is_gone && is_trusted
}
