//! Decides whose messages a node takes, and when the node must exit because of its own data folder. A folder that was
//! restored from a copy lacks votes and writes that its node has acknowledged, so it must neither vote nor serve.
//!
//! Each envelope has its sender's incarnation and number of durable batches, which are a *version* of that folder. A
//! *challenge* names the last version that a node remembers of another. The other node sends it back as *proof* if its
//! folder [`holds`] it. Otherwise the challenge is an *objection*, and so is "given up", which a store gets that is gone.
//!
//! Ignoring a node keeps data safe, and needs nobody's word. An exit needs a witness who has passed the same test:
//! 1. Two incarnations talk only when neither objects. A node answers every challenge, also of a store that is gone.
//! 2. Only admitted, ordinary messages move the memory. A copy that has only greeted gets no original refused.
//! 3. A node exits only on the objection of a witness that it knows and trusts. After any other objection the two nodes
//!    ignore each other, and save nothing.
//!
//! `tests/core/admission` searches for violations. `raft::group::fork` catches copies against which no node knows
//! anything, and docs/reference/guarantees.md has the limits that remain.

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

/// The shortest interval between two greetings of one incarnation.
const GREET_EVERY: Duration = Duration::from_millis(100);
/// The same after its objection. It exceeds a round trip, so that two nodes do not keep each other greeting.
const GREET_OBJECTOR_EVERY: Duration = Duration::from_secs(1);
/// A node that calls for this time without being admitted is reported.
const REPORT_AFTER: Duration = Duration::from_secs(3);
/// A node that has sent nothing for this time was away, and could answer nothing.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// A node that is not admitted is no longer reported this long after its last call.
const REPORT_FOR: Duration = Duration::from_secs(15);
/// Incarnations whose greetings are kept. One that is forgotten is greeted again.
const CONTACTS_MAX: usize = 4096;

/// This node's data folder.
#[derive(Clone, Debug)]
pub struct OwnFolder {
    /// Its token.
    pub node: NodeToken,
    /// Its versions, that of this run last.
    pub versions: Vec<FolderVersion>,
    /// `disown-incarnation`.
    pub disowned: u64,
}

/// The sender of a message, by its envelope.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// Its data folder.
    pub node: NodeToken,
    /// Its store; none before it has registered.
    pub store: StoreId,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// The durable batches of its folder.
    pub durable: u64,
}

/// The caller and the cluster, as this node's address book has them.
#[derive(Clone, Copy, Debug)]
pub struct Standing {
    /// Whether the caller's store was removed or given up.
    pub is_gone: bool,
    /// Whether Prophet or a replica of this node has named the caller. Its own introduction does not count.
    pub is_known: bool,
}

/// What becomes of a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Passage {
    /// It goes to the store, to Prophet or to a waiting call.
    Deliver,
    /// It waits, and is judged again when its sender is admitted.
    Hold,
    /// It goes no further.
    #[default]
    Drop,
    /// This node saves its memory, which has the refusal, and exits.
    Exit(Refusal),
}

/// The result of [`Admission::step`].
#[derive(Debug, Default)]
pub struct Judgement {
    /// What becomes of the message.
    pub passage: Passage,
    /// Whether the sender's ordinary messages pass now.
    pub is_admitted: bool,
    /// To be sent back over the connection of the message.
    pub replies: Vec<Body>,
    /// Set once, when the sender begins to be among [`Admission::ignored`].
    pub report: Option<Ignored>,
}

/// The reason why a node that keeps calling is ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ignored {
    /// It objects to this node's folder, and is no witness whom this node obeys.
    Objects,
    /// Its store is gone.
    IsGone,
    /// It does not prove that its folder has all that this node remembers, or does not say what it remembers itself.
    Unproven,
}

/// What another incarnation says of this node's folder.
#[derive(Clone, Copy, Default, PartialEq)]
enum Opinion {
    #[default]
    Unknown,
    Accepts,
    Objects(Refusal),
}

impl Opinion {
    /// An objection stays, since an acceptance may be a late message.
    fn accept(&mut self) {
        if *self == Opinion::Unknown {
            *self = Opinion::Accepts;
        }
    }
}

/// The greetings with one incarnation of another node.
#[derive(Default)]
struct Contact {
    store: StoreId,
    opinion: Opinion,
    /// The version that it has last proven to hold.
    proven: Option<FolderVersion>,
    /// The first of its messages since it was last admitted or silent; `None` while it is admitted.
    waits_since: Option<Instant>,
    /// The last of its messages that took a [`Admission::step`].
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
            // The witness is challenged at once.
            self.greeted_at = None;
        }
    }
}

/// The judge of other nodes' messages, for one run of a node.
pub struct Admission {
    own: OwnFolder,
    incarnation: Incarnation,
    memory: Memory,
    contacts: BTreeMap<(NodeToken, Incarnation), Contact>,
}

impl Admission {
    /// Begins with the memory that the last run has `saved`, and with its `refusal` unless that is overruled.
    pub fn new(own: OwnFolder, saved: &SavedVersions, refusal: Option<Refusal>) -> Admission {
        let incarnation = own.versions.last().expect("each run has a version").incarnation;
        Admission { own, incarnation, memory: Memory::new(saved, refusal), contacts: BTreeMap::new() }
    }

    /// The fast path, for an ordinary message of an admitted store that is not gone. Any other needs [`Self::step`].
    #[inline]
    pub fn passes(&mut self, caller: &Caller, body: &Body) -> bool {
        let contact = self.contacts.get(&(caller.node, caller.incarnation));
        contact.is_some_and(|contact| contact.waits_since.is_none())
            && self.memory.refusal.is_none()
            && Greeting::read(body, caller.node, self.own.node).is_none()
            && (self.is_self(caller) || self.memory.advance(caller))
    }

    /// Judges a message.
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
        // A folder in its first run is no copy. A caller without a store may be a tool, which answers no greeting.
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
                // The answer to a call cannot wait for its sender's admission, or two nodes would wait for each other.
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

    /// Asks for all that keeps the caller from being admitted. Its further messages repeat a greeting that is lost.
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

    /// Whether this node has no objection to the caller.
    fn trusts(&self, caller: &Caller, standing: &Standing, contact: &Contact) -> bool {
        self.is_self(caller) || !standing.is_gone && self.memory.trusts(caller, contact.proven)
    }

    /// Whether this node's folder lacks the version `heard`, and no administrator vouches for it.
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

    /// The stores that have called lately, and for a while in vain.
    pub fn ignored(&self, now: Instant) -> BTreeMap<StoreId, Ignored> {
        let calling = self.contacts.values().filter(|contact| now.since(contact.heard_at) <= REPORT_FOR);
        calling.filter_map(|contact| Some((contact.store, contact.reported?))).collect()
    }

    /// The reason why this node's folder must not take part, if there is one. No message passes then.
    pub fn refusal(&self) -> Option<Refusal> {
        self.memory.refusal
    }

    /// Prophet itself has said that this node's store is gone. An earlier refusal stays.
    pub fn dismiss(&mut self) {
        self.memory.refusal.get_or_insert(Refusal::GivenUp(self.incarnation));
    }

    /// The memory for the next run, with the refusal.
    pub fn to_save(&self) -> SavedVersions {
        self.memory.to_save()
    }

    /// Drops the memory and the refusal. That is safe only once a [restore](crate::restore) is decided, which voids the
    /// promises of all folders.
    pub fn forget(&mut self) {
        self.memory = Memory::default();
        self.contacts.clear();
    }
}

/// Whether an objection ends this node. One witness suffices, since a lone survivor must stop two given-up nodes.
fn obeys(witness: &Standing, is_trusted: bool) -> bool {
    witness.is_known && !witness.is_gone && is_trusted
}
