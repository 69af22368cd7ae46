//! The output of a story: messages, trace events and responses as text.

use bytes::Bytes;
use matrixkv::{
    store::Send,
    types::{Shard, TraceEvent},
    wire::{
        ChangeEvent, ChangeKind, ConditionalWriteResult, ConsistentSnapshotReply, ConsistentSnapshotRow, DataReply,
        ExportedPage, FoundValue, ObservedKey, OpResult, PollOutcome, ProgramResult, RaftMessage, RangeReply,
        ReadDetail, Refusal, RefusalCause, SpanUpdate, StepResult, TxnReply, WriteReplyDetail, WriteResult,
    },
};
use protobuf::Message as _;
use raft::eraftpb::Message;

use crate::show;

/// Returns the output lines for a message of store `id`.
pub(super) fn of_send(id: u64, send: &Send) -> Vec<String> {
    let line = match send {
        Send::Raft { to, message, .. } => format!("{id} -> {}: {}", to.0, describe(message)),
        Send::LeadershipConfirmations { to, confirmations } => {
            let lines =
                confirmations.iter().map(|one| format!("{id} -> {}: {:?} in term {}", to.0, one.kind, one.term));
            return lines.collect();
        }
        Send::SnapshotChunk { to, chunk } => {
            let last = if chunk.is_last { ", the last one" } else { "" };
            format!("{id} -> {}: chunk {}{last}", to.0, chunk.number)
        }
        Send::SnapshotChunkAck { to, ack } => format!("{id} -> {}: snapshot {:?}", to.0, ack.receiver_state),
        Send::Reply { ticket, reply } => format!("{id}: request {} {}", ticket.0, answer(reply)),
        Send::ReplicaRemovedNotice { to, removal } => format!("{id} tells {}: {} is removed", to.0, removal.replica),
        Send::RequestSplitIds { shard, .. } => format!("{id} asks for ids to split {shard}"),
        Send::ShardHeartbeats(heartbeats) => {
            let down = heartbeats.iter().flat_map(|heartbeat| &heartbeat.down_replicas);
            let lines =
                down.map(|(replica, silent)| format!("{id} tells Prophet: {replica} has been silent for {silent:?}"));
            return lines.collect();
        }
        Send::OverdueLocks(overdue) => format!("{id} reports holds of {}", overdue.owner.id),
        Send::ConsistentSnapshotResponse { ticket, reply } => format!("{id}: cut {} {}", ticket.0, cut(reply)),
        Send::AbsorbRequest { shard, is_status_check: true, .. } => format!("{id} asks whether {shard} may go"),
        Send::AbsorbRequest { shard, right, .. } => format!("{id} offers {shard} with {} rows", right.rows.len()),
        Send::WatchPollResponse { ticket, polled } => {
            let news = polled.as_ref().map_or_else(String::clone, |polled| show::list(polled.iter().map(news)));
            format!("{id}: poll {} has {news}", ticket.0)
        }
        Send::HealthReport { report, .. } => {
            let verb = |is_heard| if is_heard { "hears" } else { "misses" };
            let neighbours = report.neighbour_reachability.iter();
            return neighbours.map(|(store, is_heard)| format!("{id} {} {}", verb(*is_heard), store.0)).collect();
        }
        _ => return Vec::new(),
    };
    vec![line]
}

fn news(SpanUpdate { range, outcome, .. }: &SpanUpdate) -> String {
    let change = |ChangeEvent { revision, key, kind }: &ChangeEvent| match kind {
        ChangeKind::Put { value, .. } => format!("{}={}@{revision} ", key.escape_ascii(), value.escape_ascii()),
        other => format!("{}:{other:?}@{revision} ", key.escape_ascii()),
    };
    match outcome {
        PollOutcome::Changes(changes, last) => {
            format!("{range:?} {}up to {last}", changes.iter().map(change).collect::<String>())
        }
        PollOutcome::Compacted => format!("{range:?} forgotten"),
        PollOutcome::NotServedHere(_) => format!("{range:?} elsewhere"),
    }
}

fn describe(message: &RaftMessage) -> String {
    let Message { msg_type, term, index, commit, entries, reject, .. } =
        Message::parse_from_bytes(&message.message).unwrap();
    let entries = if entries.is_empty() { String::new() } else { format!(" entries {}", entries.len()) };
    let rejected = if reject { " rejected" } else { "" };
    format!("{msg_type:?} term {term} index {index} commit {commit}{entries}{rejected}")
}

/// Returns the output line for a trace event of store `id`, if stories show that kind of event.
pub(super) fn of_event(id: u64, event: &TraceEvent) -> Option<String> {
    Some(match event {
        TraceEvent::ReplicaOpened { index, .. } => format!("{id} opened at {index}"),
        TraceEvent::BecameLeader { term, .. } => format!("{id} leads term {term}"),
        TraceEvent::EntryApplied { index, term, .. } => format!("{id} applied {index} of term {term}"),
        TraceEvent::SnapshotInstalled { index, .. } => format!("{id} installed a snapshot at {index}"),
        TraceEvent::Split { left, right, .. } => {
            format!("{id} splits {} {:?} from {} {:?}", right.id, right.range, left.id, left.range)
        }
        TraceEvent::ShardFrozen { shard, .. } => format!("{id} freezes {}", shard.id),
        TraceEvent::Merged { left: Shard { id: left, range, epoch, .. }, right, .. } => {
            format!("{id} merges {} into {left} {range:?} of epoch {epoch:?}", right.id)
        }
        TraceEvent::ReplicaDestroyed { replica, .. } => format!("{id} destroys {replica}"),
        TraceEvent::Quarantined { replica, reason, .. } => format!("{id} quarantines {replica}: {reason}"),
        _ => return None,
    })
}

/// Formats rows as `a=1 b=2 `.
fn pairs<'a>(rows: impl Iterator<Item = (&'a Bytes, &'a Bytes)>) -> String {
    rows.map(|(key, value)| format!("{}={} ", key.escape_ascii(), value.escape_ascii())).collect()
}

fn answer(reply: &DataReply) -> String {
    match reply {
        DataReply::Done(OpResult::Found(None, _)) => "found nothing".into(),
        DataReply::Done(OpResult::Found(Some(value), detail)) => found(value, *detail),
        DataReply::Done(OpResult::Written(result)) => written(result),
        DataReply::Done(OpResult::Rows { rows, next: Some(_) }) => format!("read {} rows, and has more", rows.len()),
        DataReply::Done(OpResult::Rows { rows, .. }) => format!("read {} rows", rows.len()),
        DataReply::Done(OpResult::Counted { keys, .. }) => format!("counted {keys} keys"),
        DataReply::Done(OpResult::Exported(ExportedPage { rows, next_page_cursor: next, .. })) => {
            let more = if next.is_some() { "and has more" } else { "to the end" };
            format!("exported {}{more}", pairs(rows.iter().map(|(key, value)| (key, value))))
        }
        DataReply::Done(OpResult::Txn(answer)) => transacted(answer),
        DataReply::Done(OpResult::Range(RangeReply::ListedRows { rows, next, revision })) => {
            let rows = pairs(rows.iter().map(|(key, found)| (key, &found.value)));
            let more = next.as_ref().map_or(String::new(), |next| format!(", and goes on at {}", next.escape_ascii()));
            format!("listed {rows}at revision {revision}{more}")
        }
        DataReply::Done(OpResult::Range(answer)) => format!("{answer:?}"),
        DataReply::Refused(Refusal { cause: RefusalCause::NotLeader(route), .. }) => {
            format!("refused: not the leader; {:?} is", route.leader)
        }
        DataReply::Refused(refusal) => format!("refused: {refusal}"),
        DataReply::OutcomeUnknown(why) => format!("unknown: {why}"),
    }
}

fn transacted(answer: &TxnReply) -> String {
    match answer {
        TxnReply::ProgramEvaluated(ProgramResult { results, .. }) => {
            let result = |result: &StepResult| match result {
                StepResult::Found(Some(found)) => format!("read {}", show::bytes(&found.value)),
                StepResult::Found(None) => "read nothing".into(),
                StepResult::Written { .. } => "wrote".into(),
            };
            show::list(results.iter().flatten().map(result))
        }
        TxnReply::ObservedKeys(seen) => {
            let one = |ObservedKey { found_value, revision, last_removal_revision, may_be_stale, .. }: &ObservedKey| {
                let found = match found_value {
                    Some(found) => show::bytes(&found.value),
                    None => format!("nothing (not removed after {last_removal_revision})"),
                };
                format!("{found} at revision {revision}{}", if *may_be_stale { " in doubt" } else { "" })
            };
            format!("saw {}", show::list(seen.iter().map(one)))
        }
        TxnReply::Committed(effects) => format!("is committed, with {} effects", effects.len()),
        other => format!("{other:?}"),
    }
}

fn cut(reply: &ConsistentSnapshotReply) -> String {
    match reply {
        ConsistentSnapshotReply::ShardViewRanges(ranges) if ranges.is_empty() => "has no pieces".into(),
        ConsistentSnapshotReply::ShardViewRanges(ranges) => {
            format!("has the pieces {}", show::list(ranges.iter().map(show::range)))
        }
        ConsistentSnapshotReply::Page(page) | ConsistentSnapshotReply::PageWithTimestamp(page, _) => {
            let row = |ConsistentSnapshotRow { key, value_and_ttl_millis, write_lock }: &ConsistentSnapshotRow| {
                let value = value_and_ttl_millis.as_ref().map_or("nothing".into(), |(value, _)| show::bytes(value));
                format!("{}={value}{}", key.escape_ascii(), if write_lock.is_some() { " (held)" } else { "" })
            };
            format!("has {}", show::list(page.rows.iter().map(row)))
        }
        other => format!("{other:?}"),
    }
}

fn found(FoundValue { value, version, remaining_ttl_millis: millis_left }: &FoundValue, detail: ReadDetail) -> String {
    let value = value.escape_ascii();
    match detail {
        ReadDetail::ValueOnly => format!("read {value}"),
        ReadDetail::Version => format!("read {value} of version {version}"),
        ReadDetail::VersionAndTtl => {
            let left = millis_left.map_or("for ever".into(), |millis| format!("for {millis} ms"));
            format!("read {value} of version {version}, which stays {left}")
        }
    }
}

fn written(WriteResult { condition_result, numeric_result, old_value, detail_level }: &WriteResult) -> String {
    let ConditionalWriteResult { is_applied, version } = condition_result;
    match detail_level {
        WriteReplyDetail::AppliedOnly => "is written".into(),
        WriteReplyDetail::Version => {
            let now = version.map_or("is missing".into(), |version| format!("has version {version}"));
            format!("{}; the key {now}", if *is_applied { "is done" } else { "changes nothing" })
        }
        WriteReplyDetail::NumericResult | WriteReplyDetail::OldValue => {
            let old = old_value.as_ref().map_or("nothing".into(), |old| old.escape_ascii().to_string());
            let version = version.unwrap_or_default();
            format!("wrote version {version} in place of {old}, with the number {numeric_result}")
        }
    }
}
