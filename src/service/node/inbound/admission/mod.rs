//! Decides whose messages this node takes. Every message between nodes passes here, so the node that knows better
//! refuses, whatever the other one believes and in whichever order they start.
//!
//! - A store that is known as gone is told so. Only its heartbeat passes, which Prophet refuses.
//! - A folder of which this node remembers nothing is admitted, and so is the incarnation that it remembers.
//! - Another incarnation gets a *challenge*: the last version of its folder that this node has admitted. It looks that
//!   up in its list ([`holds`]), and sends it back as *proof*, or exits as an old copy. Its messages are held until then.
//!
//! Both go over the connection that is there, so admission needs no address, no Prophet and no majority. They are
//! encoded as responses to calls that nobody makes, which older builds drop silently.
//!
//! Builds before [`ClusterVersion::ADMISSION`] neither challenge nor prove. They only ask at their own start, see
//! [`crate::node::join::copies`]. So until the cluster has that version, two more rules apply, in [`Admission::awaits_verdict_of`]
//! and [`Admission::may_have_been_admitted`].
//!
//! Invariant: the memory of a folder goes from one incarnation to the next only after that one was compared with it.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use crate::{
    env::{AllowList, Channel, Identity, Sender, Via},
    log,
    node::data::versions::{Last, LastVersions, Refusal, holds},
    planted::{Bug, planted},
    probe::probe,
    router::AddressBook,
    types::{CallId, ClusterVersion, FolderVersion, Incarnation, Instant, NodeToken},
    wire::{Body, ProphetRequest, Request, Response, encoded_bytes},
};

/// Marks the call of a challenge, see [`challenge_of`]. A node numbers its real calls from 1.
const CHALLENGE_BIT: u64 = 1 << 63;
/// The calls that a proof and the wish to be challenged name.
const PROOF: CallId = CallId(u64::MAX);
const CHALLENGE_ME: CallId = CallId(u64::MAX - 1);

/// The shortest interval between two challenges of one node.
const CHALLENGE_EVERY: Duration = Duration::from_millis(100);
/// A node that is not admitted after this time is logged.
const WARN_AFTER: Duration = Duration::from_secs(10);
/// A node that has sent nothing for this time was away, and could answer nothing.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Limits of the held messages. A proof takes a round trip; older messages count as lost.
const HELD_MAX: usize = 1024;
const HELD_BYTES_MAX: usize = 4 << 20;
const HELD_FOR: Duration = Duration::from_secs(1);

/// The time for which a node of a cluster that has moved waits for the verdict of an older build.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for a proof, after which the sender counts as an older build.
const PROOF_TIMEOUT: Duration = Duration::from_millis(500);
/// An older build that still has to ask this node does so within this time: its longest backoff, with jitter.
const OLD_BUILD_ASKS_WITHIN: Duration = Duration::from_secs(100);
/// The versions that an older build lists. It takes any version that it has forgotten for its own.
const OLD_LIST_LENGTH: u32 = 256;
/// The starts of another node between two saves of the address book, at most.
const UNSAVED_STARTS: u32 = 4;

/// A message of another node.
#[derive(Debug)]
pub(super) struct Message {
    pub channel: Channel,
    pub sender: Sender,
    pub via: Via,
    pub body: Body,
}

/// What the node is to do after a message.
#[derive(Debug)]
pub(super) enum Action {
    /// Passes a message on to the store, to Prophet or to a waiting call.
    Deliver(Message),
    /// Sends this back over the connection of the message.
    Reply(Body),
    /// Sends this to a client address.
    Ask(String, Body),
    /// Exits, since the sender refuses this node's folder.
    Exit(Refusal),
}

/// A node whose messages do not pass yet.
struct Contact {
    incarnation: Incarnation,
    since: Instant,
    challenged_at: Option<Instant>,
    is_logged: bool,
}

struct Held {
    message: Message,
    bytes: usize,
    at: Instant,
}

/// The judge of other nodes' messages.
pub(in crate::node) struct Admission {
    own: Identity,
    own_versions: Vec<FolderVersion>,
    /// `disown-incarnation`.
    disowned: u64,
    last: LastVersions,
    /// Whether this node's folder is refused. It takes no message while it exits.
    is_refused: bool,
    /// The stores that have found nothing wrong with this node's folder.
    accepted_by: BTreeSet<NodeToken>,
    /// The addresses that this node calls. There is a list after its cluster has moved.
    allowed: AllowList,
    /// Whether this node's last run was one of an older build.
    follows_older_build: bool,
    /// The incarnations that pass without a proof, see [`Self::may_have_been_admitted`].
    tolerated: BTreeMap<NodeToken, Incarnation>,
    /// Only nodes of the address book or of `last` have one, which limits their number.
    contacts: BTreeMap<NodeToken, Contact>,
    /// In the order of their arrival.
    held: VecDeque<Held>,
    held_bytes: usize,
}

impl Admission {
    pub fn new(
        own: Identity,
        own_versions: Vec<FolderVersion>,
        disowned: u64,
        last: LastVersions,
        book: &AddressBook,
        allowed: AllowList,
    ) -> Admission {
        assert_eq!(own_versions.last().map(|version| version.incarnation), Some(own.incarnation));
        Admission {
            own,
            own_versions,
            disowned,
            last,
            is_refused: false,
            allowed,
            follows_older_build: book
                .stores
                .get(&own.store)
                .is_some_and(|store| store.true_build() < ClusterVersion::ADMISSION),
            tolerated: BTreeMap::new(),
            accepted_by: BTreeSet::new(),
            contacts: BTreeMap::new(),
            held: VecDeque::new(),
            held_bytes: 0,
        }
    }

    /// Whether the message passes as it is, as nearly all do. Any other one goes to [`Self::step`].
    pub fn passes(&self, book: &AddressBook, sender: &Sender, body: &Body) -> bool {
        let is_handshake = matches!(
            body,
            Body::Request { request: Request::LastVersion | Request::NewVersion, .. }
                | Body::Response { response: Response::LastVersion(_) | Response::GivenUp, .. }
        );
        // Held messages of the sender must go first.
        let has_contact = self.contacts.contains_key(&sender.identity.node);
        !is_handshake && !has_contact && !self.is_refused && !is_gone(book, sender) && self.admits(book, sender)
    }

    /// Judges a message that does not simply pass.
    pub(super) fn step(&mut self, now: Instant, book: &AddressBook, message: Message) -> Vec<Action> {
        let (sender, channel) = (message.sender, message.channel);
        if self.is_refused {
            return Vec::new();
        }
        if is_gone(book, &sender) && sender.identity.node != self.own.node {
            return self.dismiss(now, message).into_iter().collect();
        }
        let mut actions = Vec::new();
        let ordinary = self.shake_hands(book, message, &mut actions);
        if self.is_refused {
            return actions;
        }
        self.end_waits(now, book, &sender);
        if self.admits(book, &sender) {
            self.contacts.remove(&sender.identity.node);
            actions.extend(self.release(now, &sender).into_iter().chain(ordinary).map(Action::Deliver));
            return actions;
        }
        self.challenge(now, book, channel, &sender, &mut actions);
        match ordinary {
            // The question for the sender's verdict may need its new address.
            Some(message @ Message { body: Body::Addresses(_), .. }) if self.last.hear(&sender) => {
                actions.push(Action::Deliver(message));
            }
            Some(message) => self.hold(now, message),
            None => {}
        }
        actions
    }

    fn admits(&self, book: &AddressBook, sender: &Sender) -> bool {
        if (sender.identity.node, sender.identity.incarnation) == (self.own.node, self.own.incarnation) {
            return true;
        }
        let is_known = self.last.hear(sender);
        // Admission also stops a copy that lacks addresses, so that reversal must take it out too.
        if planted(Bug::AdmitUnproven) || planted(Bug::SaveAddressesLate) {
            return true;
        }
        let is_admitted = is_known || self.tolerated.get(&sender.identity.node) == Some(&sender.identity.incarnation);
        is_admitted && self.awaits_verdict_of(book, sender).is_none()
    }

    /// The client address of the sender, if it may run an older build and has not been asked about this node's folder.
    /// Such a build would count the vote of an old copy, so the copy itself must keep out.
    fn awaits_verdict_of<'a>(&self, book: &'a AddressBook, sender: &Sender) -> Option<&'a str> {
        // A folder in its first run is no copy.
        let may_be_copy = self.own_versions.len() > 1;
        if book.version >= ClusterVersion::ADMISSION || !may_be_copy || self.accepted_by.contains(&sender.identity.node)
        {
            return None;
        }
        let store = book.stores.get(&sender.identity.store).filter(|store| store.node == sender.identity.node)?;
        Some(&store.client_address)
    }

    /// Ends the two waits that an older build may never end.
    fn end_waits(&mut self, now: Instant, book: &AddressBook, sender: &Sender) {
        if book.version >= ClusterVersion::ADMISSION || self.admits(book, sender) {
            return;
        }
        let waited = now.since(self.contact(now, sender).since);
        // Nodes that have all moved learn each other's client addresses only by talking.
        if self.allowed.is_set() && waited > VERDICT_TIMEOUT {
            self.accepted_by.insert(sender.identity.node);
        }
        if self.may_have_been_admitted(sender, waited) {
            self.tolerated.insert(sender.identity.node, sender.identity.incarnation);
        }
    }

    /// Whether an earlier run of this node may have admitted the sender, and ended before it saved that. An older build
    /// never asks again, so it passes if its numbers fit and it has not asked in the time `waited`. The memory stays, so
    /// that a copy which asks later is still refused.
    fn may_have_been_admitted(&self, sender: &Sender, waited: Duration) -> bool {
        let Some(Last { version, is_from_disk: true }) = self.last.of(sender.identity.node) else { return false };
        let numbers_fit =
            (1..=UNSAVED_STARTS).contains(&starts_since(version, sender)) && sender.durable >= version.batch;
        // A rolling upgrade must not stall. A moment ago this node ran a build that listened to the sender anyway.
        let patience = if self.follows_older_build { PROOF_TIMEOUT } else { OLD_BUILD_ASKS_WITHIN };
        numbers_fit && waited > patience
    }

    /// The answer to a store that is gone.
    fn dismiss(&mut self, now: Instant, message: Message) -> Option<Action> {
        probe!(Admission, "a store that is gone calls a node that knows it");
        let given_up = |call| Action::Reply(Body::Response { call, response: Response::GivenUp });
        match &message.body {
            Body::Request { call, request: Request::LastVersion | Request::NewVersion } => Some(given_up(*call)),
            // An older build that runs already exits only on Prophet's refusal of these.
            Body::Request {
                request: Request::Prophet(ProphetRequest::StoreHeartbeat(_) | ProphetRequest::Register(_)),
                ..
            } => Some(Action::Deliver(message)),
            _ => self
                .is_challenge_due(now, &message.sender)
                .then(|| given_up(challenge_of(message.sender.identity.node))),
        }
    }

    /// Takes a message that is about a folder's versions. Gives any other one back.
    fn shake_hands(&mut self, book: &AddressBook, message: Message, actions: &mut Vec<Action>) -> Option<Message> {
        let sender = message.sender;
        let last = self.last.of(sender.identity.node).map(|last| last.version);
        let reply = |call, version| Action::Reply(Body::Response { call, response: Response::LastVersion(version) });
        match message.body {
            Body::Request { call, request: Request::LastVersion } => actions.push(reply(call, last)),
            Body::Request { call, request: Request::NewVersion } => {
                // Beyond this an older build has compared nothing. A newer one answers the challenge.
                if last.is_none_or(|last| starts_since(last, &sender) < OLD_LIST_LENGTH) {
                    self.last.admit(&sender);
                }
                actions.push(reply(call, None));
            }
            Body::Response { call: CHALLENGE_ME, response: Response::LastVersion(_) } => {
                actions.push(reply(challenge_of(sender.identity.node), last))
            }
            Body::Response { call: PROOF, response: Response::LastVersion(proven) } => {
                // A late message of the last incarnation may have told of more batches since the challenge.
                if proven == last {
                    probe!(Admission, "a restarted node proves that its folder continues the last one");
                    self.last.admit(&sender);
                }
            }
            Body::Response { call, .. } if call.0 >= CHALLENGE_BIT && call != challenge_of(self.own.node) => {}
            Body::Response { response: Response::GivenUp, .. } => self.refuse(&sender, Refusal::GivenUp, actions),
            Body::Response { response: Response::LastVersion(Some(heard)), .. } if self.lacks(heard) => {
                probe!(Admission, "a node finds that its data folder is an old copy");
                self.refuse(&sender, Refusal::OldCopy(heard.incarnation), actions);
            }
            Body::Response { call, response: Response::LastVersion(heard) } => {
                if self.awaits_verdict_of(book, &sender).is_some() {
                    self.accepted_by.insert(sender.identity.node);
                }
                // The answer to a real call cannot wait for its sender's admission, or two nodes would wait for each other.
                actions.push(if call.0 >= CHALLENGE_BIT { reply(PROOF, heard) } else { Action::Deliver(message) });
            }
            _ => return Some(message),
        }
        None
    }

    /// Whether this node's folder lacks the version `heard`, and no administrator vouches for it.
    fn lacks(&self, heard: FolderVersion) -> bool {
        if holds(&self.own_versions, heard) {
            return false;
        }
        let is_disowned = u64::from(heard.incarnation.number()) <= self.disowned;
        if is_disowned {
            log::warn!(incarnation = %heard.incarnation, "disown-incarnation overrules a node that takes this folder for an old copy");
        }
        !is_disowned
    }

    fn refuse(&mut self, sender: &Sender, refusal: Refusal, actions: &mut Vec<Action>) {
        // A node without a cluster could be anybody's.
        if !sender.identity.cluster.is_none() {
            self.is_refused = true;
            self.last.refuse(refusal);
            actions.push(Action::Exit(refusal));
        }
    }

    /// Asks for what keeps the sender's messages from passing. Each further message repeats a question that is lost.
    fn challenge(
        &mut self,
        now: Instant,
        book: &AddressBook,
        channel: Channel,
        sender: &Sender,
        actions: &mut Vec<Action>,
    ) {
        if !self.is_challenge_due(now, sender) {
            return;
        }
        let last = self.last.of(sender.identity.node).map(|last| last.version);
        if last.is_some_and(|last| last.incarnation != sender.identity.incarnation) {
            actions.push(Action::Reply(Body::Response {
                call: challenge_of(sender.identity.node),
                response: Response::LastVersion(last),
            }));
        }
        if let Some(address) = self.awaits_verdict_of(book, sender) {
            probe!(
                Admission,
                "a restarted node asks one that calls it, and may run an older build, about its own folder"
            );
            // This build answers over the same connection, and an older one only at its client address.
            actions.push(Action::Reply(Body::Response { call: CHALLENGE_ME, response: Response::LastVersion(None) }));
            if channel == Channel::Raft && book.version >= ClusterVersion::SESSIONS {
                actions.push(Action::Reply(Body::AskAddresses));
            }
            actions.push(Action::Ask(
                address.to_owned(),
                Body::Request { call: challenge_of(self.own.node), request: Request::LastVersion },
            ));
        }
        let contact = self.contact(now, sender);
        if now.since(contact.since) > WARN_AFTER && !std::mem::replace(&mut contact.is_logged, true) {
            log::warn!(
                store = book.name_of(sender.identity.store),
                "the messages of this store are ignored until both nodes have compared their data folders. With an older \
                 build that takes up to two minutes, and needs both client addresses; see docs/upgrades.md"
            );
        }
    }

    fn is_challenge_due(&mut self, now: Instant, sender: &Sender) -> bool {
        let contact = self.contact(now, sender);
        let is_due = contact.challenged_at.is_none_or(|at| now.since(at) >= CHALLENGE_EVERY);
        if is_due {
            contact.challenged_at = Some(now);
        }
        is_due
    }

    /// The contact with the sender. It begins anew with another incarnation, and after a silence.
    fn contact(&mut self, now: Instant, sender: &Sender) -> &mut Contact {
        let incarnation = sender.identity.incarnation;
        let new = || Contact { incarnation, since: now, challenged_at: None, is_logged: false };
        let contact = self.contacts.entry(sender.identity.node).or_insert_with(new);
        let was_silent = contact.challenged_at.is_some_and(|at| now.since(at) > SILENCE_MAX);
        if contact.incarnation != incarnation || was_silent {
            *contact = new();
        }
        contact
    }

    fn hold(&mut self, now: Instant, message: Message) {
        probe!(Admission, "a message waits for the admission of its sender");
        let bytes = encoded_bytes(&message.body);
        self.held_bytes += bytes;
        self.held.push_back(Held { message, bytes, at: now });
        // A request that is dropped gets no refusal, since a duplicate of it may still pass.
        while self.held.len() > HELD_MAX || self.held_bytes > HELD_BYTES_MAX {
            self.held_bytes -= self.held.pop_front().expect("it is over a limit").bytes;
        }
    }

    /// The held messages of this incarnation. Those of the folder's other incarnations are dropped.
    fn release(&mut self, now: Instant, sender: &Sender) -> Vec<Message> {
        let mut released = Vec::new();
        for held in std::mem::take(&mut self.held) {
            let from = held.message.sender.identity;
            let is_fresh = now.since(held.at) <= HELD_FOR;
            if is_fresh && from.node != sender.identity.node {
                self.held.push_back(held);
                continue;
            }
            self.held_bytes -= held.bytes;
            if is_fresh && from.incarnation == sender.identity.incarnation {
                released.push(held.message);
            }
        }
        released
    }
}

/// The call of a challenge names the folder that is meant. A reply over a dialled connection goes to whoever has that
/// address by now, which may be a new folder of the same node.
fn challenge_of(node: NodeToken) -> CallId {
    // Without its two highest bits a token never gives one of the other two calls.
    CallId(CHALLENGE_BIT | (node.0 & (u64::MAX >> 2)))
}

fn is_gone(book: &AddressBook, sender: &Sender) -> bool {
    if planted(Bug::ListenToGivenUp) {
        return false;
    }
    match book.stores.get(&sender.identity.store) {
        Some(store) => store.node == sender.identity.node && store.state.is_gone(),
        // A folder that was copied before its registration names no store.
        None => book.is_gone(sender.identity.node),
    }
}

fn starts_since(last: FolderVersion, sender: &Sender) -> u32 {
    sender.identity.incarnation.number().saturating_sub(last.incarnation.number())
}

#[cfg(test)]
mod tests;
