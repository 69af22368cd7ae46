//! The individual events on the page: messages, trace events, faults, and client requests.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::{
    env::link::frame::Frame,
    types::{DiskEvent, TraceEvent},
    wire::{Body, Envelope, RaftMessage, Request, Response},
};
use protobuf::Message as _;
use raft::eraftpb::MessageType;
use serde::Serialize;

use super::{
    excerpt::{Excerpt, Source},
    frames::{Framed, frames},
    words::{Word, Words},
};
use crate::{
    env::recording::Recording,
    history::{Event, EventType, Function, Operation, Value},
    linear,
    record::{Exchange, quoted},
    show,
};

/// Maximum number of bytes shown of a text.
const TEXT_MAX: usize = 400;

/// Maximum number of characters shown of a value.
const VALUE_CHARS_MAX: usize = 24;

/// A message: send time, sender, receiver, arrival time (if it arrived), fate, kind, shard (0 for none), text.
#[derive(Serialize)]
pub struct Message(pub u64, pub usize, pub usize, pub Option<u64>, Word, Word, pub u64, Word);

/// A trace event or a fault: time, node (`None` for all), kind, shard (0 for none), text.
#[derive(Serialize)]
pub struct Marker(pub u64, Option<usize>, Word, u64, Word);

/// A client request: lane, start, end (`None` if it never ended), outcome, text, node, and whether it is part of the
/// linearizability counterexample.
#[derive(Serialize)]
pub struct ClientRequest(pub usize, pub u64, pub Option<u64>, pub &'static str, Word, Option<u64>, bool);

/// A line of a user's program: time, lane (`None` for a fault), kind, text, response, keys, the index of its
/// [`ClientRequest`], and whether the report shows it.
#[derive(Serialize)]
pub struct Row(u64, Option<usize>, &'static str, Word, Word, Vec<Word>, Option<usize>, bool);

fn cut(mut text: String) -> String {
    if text.len() > TEXT_MAX {
        text.truncate(text.floor_char_boundary(TEXT_MAX));
        text.push('…');
    }
    text
}

/// Formats a value. A long one is truncated to its prefix, which identifies it.
fn named(value: &str) -> String {
    match value.char_indices().nth(VALUE_CHARS_MAX) {
        Some((end, _)) => format!("{:?}… ({} bytes)", &value[..end], value.len()),
        None => format!("{value:?}"),
    }
}

/// Returns all messages between nodes.
pub fn messages(recording: &Recording, words: &mut Words) -> Vec<Message> {
    let mut messages = Vec::new();
    for Framed { at, direction: (from, to), arrives, frame } in frames(&recording.pieces) {
        let ((kind, shard, text), fate) = match frame {
            Frame::Hello(_) => (("handshake", 0, "hello".to_owned()), None),
            Frame::Refusal(why) => (("handshake", 0, format!("refusal: {why}")), None),
            Frame::Goodbye(goodbye) => {
                (("handshake", 0, format!("goodbye after envelope {}", goodbye.last_accepted_seq)), None)
            }
            Frame::Envelope(envelope) => {
                (describe(&envelope), recording.fates.get(&(envelope.from, envelope.from_incarnation, envelope.seq)))
            }
        };
        let fate = fate.copied().unwrap_or(if arrives.is_some() { "arrives" } else { "does not arrive" });
        let arrives = arrives.filter(|_| !matches!(fate, "cut" | "lost" | "held back"));
        let (fate, kind, text) = (words.of(fate), words.of(kind), words.of(cut(text)));
        messages.push(Message(at / 1000, from, to, arrives.map(|at| at / 1000), fate, kind, shard, text));
    }
    messages
}

/// The kind, shard (0 for none) and text of a message.
type Described = (&'static str, u64, String);

fn describe(envelope: &Envelope) -> Described {
    let text = format!("{:?}", envelope.body);
    match &envelope.body {
        Body::Raft(message) => raft(message),
        Body::RaftBatch(messages) => messages.first().map_or(("store alive", 0, String::new()), |first| {
            let (kind, shard, text) = raft(first);
            (kind, shard, format!("{text}, and {} more raft messages", messages.len() - 1))
        }),
        Body::LeadershipChecks(all) => ("store alive", all.first().map_or(0, |first| first.shard.0), text),
        Body::MemberRaft { message, .. } => {
            let (_, shard, text) = raft(message);
            ("prophet raft", shard, text)
        }
        Body::MemberRemoved(_) | Body::MemberReplaced(_) => ("removal", 0, text),
        Body::MemberAnnouncement { .. } => ("prophet request", 0, text),
        Body::SnapshotChunk(chunk) => ("snapshot chunk", chunk.raft_message.shard.0, text),
        Body::ChunkAck(ack) => ("snapshot chunk", ack.shard.0, text),
        Body::ReplicaRemoved(removal) => ("removal", removal.shard.0, text),
        Body::StoreAlive { .. }
        | Body::AliveWithWallClock { .. }
        | Body::DiskFullness(_)
        | Body::RequestAddresses
        | Body::StoreAddresses(_) => ("store alive", 0, text),
        Body::Request { request: Request::Data(_), .. } | Body::Response { response: Response::Data(_), .. } => {
            ("forwarded request", 0, text)
        }
        Body::Request { .. } | Body::Response { .. } => ("prophet request", 0, text),
    }
}

fn raft(message: &RaftMessage) -> Described {
    let shard = message.shard.0;
    let Ok(inner) = raft::eraftpb::Message::parse_from_bytes(&message.message) else {
        return ("unreadable", shard, format!("{message:?}"));
    };
    let kind = match inner.get_msg_type() {
        MessageType::MsgAppend | MessageType::MsgAppendResponse => "raft append",
        MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse => "raft heartbeat",
        MessageType::MsgSnapshot => "raft snapshot",
        MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse
        | MessageType::MsgTimeoutNow => "raft vote",
        _ => "raft other",
    };
    let reject = if inner.reject { ", reject" } else { "" };
    let text = format!(
        "{:?} of {}: {} -> {}, term {}, log {}@{}, {} entries, commit {}{reject}",
        inner.get_msg_type(),
        message.shard,
        message.from.replica,
        message.to.replica,
        inner.term,
        inner.index,
        inner.log_term,
        inner.entries.len(),
        inner.commit
    );
    (kind, shard, text)
}

/// Returns all trace events except routine ones, such as disk commits, which say nothing about a shard.
pub fn trace_events(recording: &Recording, words: &mut Words) -> Vec<Marker> {
    let shown = recording.trace_events.iter().filter_map(|(at, node, trace_event)| {
        let (kind, shard) = kind(trace_event)?;
        let text = match trace_event {
            TraceEvent::Decision(_, text) => text.clone(),
            trace_event => format!("{trace_event:?}"),
        };
        Some(Marker(at / 1000, Some(*node), words.of(kind), shard, words.of(cut(text))))
    });
    shown.collect()
}

/// Returns the kind and the shard (0 for none) of a trace event, or `None` for a routine one.
fn kind(trace_event: &TraceEvent) -> Option<(&'static str, u64)> {
    Some(match trace_event {
        TraceEvent::ReplicaOpened { shard, .. } => ("opened", shard.0),
        TraceEvent::VoteAboutToPersist { shard, .. } | TraceEvent::Voted { shard, .. } => ("voted", shard.0),
        TraceEvent::TransferringLeader { shard, .. } => ("hands over", shard.0),
        TraceEvent::BecameLeader { shard, .. } => ("leads", shard.0),
        TraceEvent::SteppedDown { shard, .. } => ("gives up", shard.0),
        TraceEvent::Quiesced { shard, .. } => ("quiet", shard.0),
        TraceEvent::EntryApplied { shard, .. } => ("applied", shard.0),
        TraceEvent::InstallingSnapshot { shard, .. }
        | TraceEvent::SnapshotInstalled { shard, .. }
        | TraceEvent::ChunkStaged { shard, .. } => ("snapshot", shard.0),
        TraceEvent::DescriptorChanged { shard, .. } => ("membership", shard.id.0),
        TraceEvent::SplitProposed { shard } => ("split", shard.0),
        TraceEvent::Split { left, .. } => ("split", left.id.0),
        TraceEvent::ShardFrozen { shard, .. } | TraceEvent::Merged { left: shard, .. } => ("merge", shard.id.0),
        TraceEvent::ShardMerging { shard, .. } => ("merge", shard.0),
        TraceEvent::RangeDeleted { shard, .. } => ("applied", shard.0),
        TraceEvent::ReplicaDestroyed { shard, .. } => ("destroyed", shard.0),
        TraceEvent::Quarantined { shard, .. } => ("quarantined", shard.0),
        TraceEvent::StaleMessage { shard, .. } => ("stale-message", shard.0),
        TraceEvent::StoreDownProposed { .. } | TraceEvent::OperatorEnded { .. } | TraceEvent::Decision(..) => {
            ("decision", 0)
        }
        TraceEvent::Disk(DiskEvent::Committed { .. }) => return None,
        TraceEvent::Disk(_) => ("disk", 0),
        TraceEvent::OrphanedRangeKept { .. } => ("remnant", 0),
        TraceEvent::RecoveryForced { .. } => ("recovers", 0),
        TraceEvent::WritesResumed { .. } => ("cut", 0),
        TraceEvent::FencingStatePersisted { .. } => ("folders", 0),
        TraceEvent::UserListSent { .. }
        | TraceEvent::UserListApplied { .. }
        | TraceEvent::AdminCommandAcknowledged { .. }
        | TraceEvent::PolicyPersisted { .. } => ("users", 0),
        TraceEvent::ClusterVersionRequired { .. } | TraceEvent::PendingWorkCounts { .. } => return None,
        // A recording does not keep the events of single requests.
        TraceEvent::LogPersisted { .. } | TraceEvent::Committed { .. } | TraceEvent::RowChanged { .. } => return None,
        TraceEvent::ReadAccepted { .. } | TraceEvent::ReadServed { .. } => return None,
    })
}

/// Returns all faults that were injected.
pub fn faults(faults: &[(std::ops::Range<Duration>, String)], words: &mut Words) -> Vec<Marker> {
    let shown = faults.iter().map(|(span, text)| {
        let node = show::nodes_in(text).next();
        Marker(span.start.as_micros() as u64, node, words.of("fault"), 0, words.of(text.as_str()))
    });
    shown.collect()
}

/// Returns the clients' requests, assigned to lanes by process number modulo `lanes`. `operations` must be those of
/// `history`, and `verdict` the result of checking them.
pub fn asks(
    history: &[Event],
    operations: &[Operation],
    verdict: &linear::Verdict,
    lanes: usize,
    words: &mut Words,
) -> Vec<ClientRequest> {
    let suspects: Vec<_> = match verdict {
        linear::Verdict::Violation { shortest, .. } => shortest.iter().map(|one| one.invoke_index).collect(),
        _ => Vec::new(),
    };
    // An operation of unknown outcome ends where the client stopped waiting.
    let gave_up: BTreeMap<u64, u64> = history
        .iter()
        .filter(|event| event.event_type == EventType::Info)
        .map(|event| (event.process, event.time / 1000))
        .collect();
    // The history models a TTL expiry as a request that never completes. No client sent it, so it is normally hidden.
    let is_expiry = |one: &&Operation| {
        let removes = matches!(one.value, Value::Pair([_, None])) && one.f == Function::Cas;
        removes && one.node.is_none() && one.return_time.is_none() && !gave_up.contains_key(&one.process)
    };
    let has_nodes = operations.iter().any(|one| one.node.is_some());
    let is_shown = |one: &&Operation| !(has_nodes && is_expiry(one)) || suspects.contains(&one.invoke_index);
    let asked = operations.iter().filter(is_shown).map(|one| {
        let value = match &one.value {
            Value::Text(None) => String::new(),
            Value::Text(Some(text)) => format!(" {}", named(text)),
            pair => format!(" {pair:?}"),
        };
        let text = cut(format!("{:?} {:?}{value}", one.f, one.key));
        let answered = one.return_time.map(|at| at / 1000).or(gave_up.get(&one.process).copied());
        let lane = (one.process % lanes as u64) as usize;
        let is_suspect = suspects.contains(&one.invoke_index);
        ClientRequest(lane, one.invoke_time / 1000, answered, one.outcome.name(), words.of(text), one.node, is_suspect)
    });
    asked.collect()
}

/// Returns the requests of a user's program, with one lane per machine.
pub fn exchanges(exchanges: &[Exchange], words: &mut Words) -> Vec<ClientRequest> {
    let micros = |at: Duration| at.as_micros() as u64;
    let ask = |one: &Exchange| {
        let (text, node) = (words.of(&*one.request), one.node.map(|node| node as u64));
        ClientRequest(one.machine, micros(one.began), one.ended.map(micros), one.outcome().name(), text, node, false)
    };
    exchanges.iter().map(ask).collect()
}

/// Returns all lines of a user's program, untruncated.
pub fn rows(excerpt: &Excerpt<'_>, exchanges: &[Exchange], words: &mut Words) -> Vec<Row> {
    let mut rows = Vec::new();
    for line in &excerpt.lines {
        let (kind, ask) = match line.source {
            Source::Request(place) => ("request", Some(place)),
            Source::Note => ("note", None),
            Source::Event => ("watch event", None),
            Source::Fault => ("fault", None),
        };
        let reply = words.of(ask.map(|place| exchanges[place].reply()).unwrap_or_default());
        let keys = line.keys.iter().map(|key| words.of(quoted(key))).collect();
        let at = line.at.as_micros() as u64;
        rows.push(Row(at, line.machine, kind, words.of(line.text), reply, keys, ask, line.is_chosen));
    }
    rows
}
