//! The messages in flight between the stores of a story. They are delivered in waves: one wave is all messages that are
//! in flight and not held.

use std::{collections::BTreeSet, fmt};

use matrixkv::{
    store::Input,
    types::Rng,
    wire::{LeadershipCheckKind, SnapshotAck, SnapshotState},
};
use protobuf::Message as _;
use raft::eraftpb::{self, MessageType};

use super::Cluster;

/// The maximum number of recorded messages. Later ones are not recorded.
const RECORDED_MAX: usize = 256;

/// The kind of a message.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::EnumString, strum::VariantArray,
)]
#[strum(serialize_all = "kebab-case")]
#[allow(missing_docs, reason = "they have the names of raft's messages and of a store's inputs")]
pub enum Kind {
    Append,
    AppendAck,
    Heartbeat,
    HeartbeatAck,
    PreVote,
    PreVoteAck,
    Vote,
    VoteAck,
    ReadIndex,
    ReadIndexAck,
    TimeoutNow,
    Chunk,
    ChunkAck,
    Removed,
    Alive,
    Order,
    SplitIds,
    Other,
    Confirm,
    ConfirmAck,
}

impl Kind {
    fn of(input: &Input) -> Kind {
        match input {
            Input::Raft(message) => Kind::of_raft(&message.message),
            Input::SnapshotChunk(_) => Kind::Chunk,
            Input::SnapshotChunkAck(_) => Kind::ChunkAck,
            Input::RemovedByPeer(_) | Input::RemovedByProphet(_) => Kind::Removed,
            Input::StoreAlive { .. } => Kind::Alive,
            Input::LeadershipConfirmations { confirmations, .. }
                if confirmations[0].kind == LeadershipCheckKind::Request =>
            {
                Kind::Confirm
            }
            Input::LeadershipConfirmations { .. } => Kind::ConfirmAck,
            Input::OperatorCommands(_) => Kind::Order,
            Input::SplitIdsResponse { .. } => Kind::SplitIds,
            _ => Kind::Other,
        }
    }

    fn of_raft(message: &bytes::Bytes) -> Kind {
        match eraftpb::Message::parse_from_carllerche_bytes(message).expect("a store has encoded it").get_msg_type() {
            MessageType::MsgAppend => Kind::Append,
            MessageType::MsgAppendResponse => Kind::AppendAck,
            MessageType::MsgHeartbeat => Kind::Heartbeat,
            MessageType::MsgHeartbeatResponse => Kind::HeartbeatAck,
            MessageType::MsgRequestPreVote => Kind::PreVote,
            MessageType::MsgRequestPreVoteResponse => Kind::PreVoteAck,
            MessageType::MsgRequestVote => Kind::Vote,
            MessageType::MsgRequestVoteResponse => Kind::VoteAck,
            MessageType::MsgReadIndex => Kind::ReadIndex,
            MessageType::MsgReadIndexResp => Kind::ReadIndexAck,
            MessageType::MsgTimeoutNow => Kind::TimeoutNow,
            _ => Kind::Other,
        }
    }
}

/// Selects messages. A field that is `None` matches any value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Filter {
    /// The sending store; Prophet is 0.
    pub from: Option<u64>,
    /// The receiving store.
    pub to: Option<u64>,
    /// The kind.
    pub kind: Option<Kind>,
}

impl Filter {
    /// Returns a filter for all messages to `store`.
    pub fn to(store: u64) -> Filter {
        Filter { to: Some(store), ..Filter::default() }
    }

    /// Returns whether this filter matches every message that `other` matches.
    pub fn covers(self, other: Filter) -> bool {
        fn covers<T: PartialEq>(own: Option<T>, other: Option<T>) -> bool {
            own.is_none() || own == other
        }
        covers(self.from, other.from) && covers(self.to, other.to) && covers(self.kind, other.kind)
    }
}

/// Formats as in a command: `1 * append`.
impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn word(part: Option<impl ToString>) -> String {
            part.map_or("*".into(), |part| part.to_string())
        }
        write!(f, "{} {} {}", word(self.from), word(self.to), word(self.kind))
    }
}

pub(super) struct Message {
    pub from: u64,
    pub to: u64,
    pub input: Input,
    kind: Kind,
    is_held: bool,
}

impl Message {
    /// Returns the narrowest filter that matches this message.
    fn filter(&self) -> Filter {
        Filter { from: Some(self.from), to: Some(self.to), kind: Some(self.kind) }
    }

    /// Returns a duplicate, or `None` for an RPC response, which arrives only once, and for messages whose duplicates
    /// would change nothing.
    fn copy(&self) -> Option<Message> {
        let input = match &self.input {
            Input::Raft(message) => Input::Raft(message.clone()),
            Input::SnapshotChunk(chunk) => Input::SnapshotChunk(chunk.clone()),
            Input::SnapshotChunkAck(ack) => Input::SnapshotChunkAck(*ack),
            Input::RemovedByPeer(removal) => Input::RemovedByPeer(*removal),
            Input::LeadershipConfirmations { store, confirmations } => {
                Input::LeadershipConfirmations { store: *store, confirmations: confirmations.clone() }
            }
            Input::OperatorCommands(orders) => Input::OperatorCommands(orders.clone()),
            _ => return None,
        };
        Some(Message { input, ..*self })
    }
}

#[derive(Default)]
pub(super) struct Network {
    /// The messages in flight, in the order in which they were sent.
    queue: Vec<Message>,
    /// A new message is held if one of these filters matches it.
    holds: Vec<Filter>,
    /// Stores whose messages are lost, in both directions.
    pub cut: BTreeSet<u64>,
    /// The messages that have arrived since `record`.
    pub recorded: Option<Vec<Message>>,
    /// The next snapshot chunk with this number is lost.
    pub lost_chunk: Option<u32>,
    /// Acknowledgements of this many chunks or more are lost.
    pub deaf_from: Option<u32>,
    /// Whether the next two adjacent chunks of a wave are swapped.
    pub must_overtake: bool,
    /// If set, garbled copies of each message are delivered too.
    pub garble: Option<Rng>,
}

impl Network {
    pub fn send(&mut self, from: u64, to: u64, input: Input) {
        let message = Message { from, to, kind: Kind::of(&input), input, is_held: false };
        let is_held = self.holds.iter().any(|hold| hold.covers(message.filter()));
        self.queue.push(Message { is_held, ..message });
    }

    /// Holds back the matching messages, including those that are sent later.
    pub fn hold(&mut self, filter: Filter) {
        self.delay(filter);
        self.holds.push(filter);
    }

    /// Holds back the matching messages that are in flight. Later ones overtake them.
    pub fn delay(&mut self, filter: Filter) {
        self.chosen(filter).for_each(|message| message.is_held = true);
    }

    pub fn release(&mut self, filter: Filter) {
        self.chosen(filter).for_each(|message| message.is_held = false);
        self.holds.retain(|hold| !filter.covers(*hold));
    }

    pub fn discard(&mut self, filter: Filter) {
        self.queue.retain(|message| !filter.covers(message.filter()));
    }

    fn chosen(&mut self, filter: Filter) -> impl Iterator<Item = &mut Message> {
        self.queue.iter_mut().filter(move |message| filter.covers(message.filter()))
    }

    /// Ends all network faults, and releases the held messages.
    pub fn heal(&mut self) {
        self.release(Filter::default());
        *self = Network { queue: std::mem::take(&mut self.queue), ..Network::default() };
    }

    /// Returns whether a message of one of these kinds will arrive with the next wave.
    pub fn is_moving(&self, kinds: &[Kind]) -> bool {
        self.queue.iter().any(|message| kinds.contains(&message.kind) && self.will_arrive(message))
    }

    fn will_arrive(&self, message: &Message) -> bool {
        !message.is_held && !self.cut.contains(&message.from) && !self.cut.contains(&message.to)
    }

    /// Takes all messages that are not held.
    pub fn take_wave(&mut self) -> Vec<Message> {
        let mut messages: Vec<_> = self.queue.extract_if(.., |message| !message.is_held).collect();
        let pair = messages.windows(2).position(|pair| pair.iter().all(|message| message.kind == Kind::Chunk));
        if let Some(first) = pair.filter(|_| self.must_overtake) {
            self.must_overtake = false;
            messages.swap(first, first + 1);
        }
        messages
    }

    /// Takes the `nth` matching message, counted from 1.
    pub fn take_one(&mut self, filter: Filter, nth: u64) -> Option<Message> {
        let mut places = (0..self.queue.len()).filter(|place| filter.covers(self.queue[*place].filter()));
        let place = places.nth(nth.checked_sub(1)? as usize)?;
        Some(self.queue.remove(place))
    }

    /// Decides whether to drop a snapshot message. If so, returns its name for the output.
    pub fn loses(&mut self, input: &Input) -> Option<&'static str> {
        match input {
            Input::SnapshotChunk(chunk) => self.lost_chunk.take_if(|lost| *lost == chunk.number).map(|_| "chunk"),
            Input::SnapshotChunkAck(SnapshotAck { receiver_state: SnapshotState::ChunksStaged(number), .. }) => {
                self.deaf_from.filter(|from| number >= from).map(|_| "acknowledgement")
            }
            _ => None,
        }
    }

    pub fn record(&mut self, message: &Message) {
        if let Some(recorded) = self.recorded.as_mut().filter(|recorded| recorded.len() < RECORDED_MAX) {
            recorded.extend(message.copy());
        }
    }

    /// Returns duplicates of the matching recorded messages.
    pub fn copies(&self, filter: Filter) -> Vec<Message> {
        let recorded = self.recorded.iter().flatten();
        recorded.filter(|message| filter.covers(message.filter())).filter_map(Message::copy).collect()
    }
}

impl Cluster {
    /// Returns whether store `id` is cut off in both directions.
    pub fn is_cut(&self, id: u64) -> bool {
        self.network.cut.contains(&id)
    }

    /// Returns a filter for each message that will arrive with the next wave.
    pub fn moving(&self) -> Vec<Filter> {
        self.network.queue.iter().filter(|message| self.network.will_arrive(message)).map(Message::filter).collect()
    }

    /// Returns a filter for each message that is held back.
    pub fn held(&self) -> Vec<Filter> {
        self.network.queue.iter().filter(|message| message.is_held).map(Message::filter).collect()
    }

    /// Returns the filters that hold back new messages.
    pub fn holds(&self) -> &[Filter] {
        &self.network.holds
    }

    /// Returns a filter for each recorded message, which can be delivered again.
    pub fn recorded(&self) -> Vec<Filter> {
        self.network.recorded.iter().flatten().map(Message::filter).collect()
    }
}
