//! The output of a story: messages, trace events and responses as text.

use std::fmt::Write;

use matrixkv::{
    store::Send,
    types::{Shard, TraceEvent},
    wire::{
        ChangeEvent, ChangeKind, ConditionalWriteResult, ConsistentSnapshotReply, ConsistentSnapshotRow, DataReply,
        ExportedPage, FoundValue, LeadershipCheckMessage, ObservedKey, OpResult, PollOutcome, ProgramResult,
        RaftMessage, RangeReply, ReadDetail, Refusal, RefusalCause, SpanUpdate, StepResult, TxnReply, WriteReplyDetail,
        WriteResult,
    },
};
use protobuf::Message as _;

use crate::show;

pub(super) fn write_send(id: u64, send: &Send, out: &mut String) {
    match send {
        Send::Raft { to, message, .. } => writeln!(out, "  {id} -> {}: {}", to.0, describe(message)).unwrap(),
        Send::LeadershipConfirmations { to, confirmations } => {
            for LeadershipCheckMessage { kind: step, term, .. } in confirmations {
                writeln!(out, "  {id} -> {}: {step:?} in term {term}", to.0).unwrap();
            }
        }
        Send::SnapshotChunk { to, chunk } => {
            let last = if chunk.is_last { ", the last one" } else { "" };
            writeln!(out, "  {id} -> {}: chunk {}{last}", to.0, chunk.number).unwrap();
        }
        Send::SnapshotChunkAck { to, ack } => {
            writeln!(out, "  {id} -> {}: snapshot {:?}", to.0, ack.receiver_state).unwrap()
        }
        Send::Reply { ticket, reply } => writeln!(out, "  {id}: request {} {}", ticket.0, answer(reply)).unwrap(),
        Send::ReplicaRemovedNotice { to, removal } => {
            writeln!(out, "  {id} tells {}: {} is removed", to.0, removal.replica).unwrap()
        }
        Send::RequestSplitIds { shard, .. } => writeln!(out, "  {id} asks for ids to split {shard}").unwrap(),
        Send::ShardHeartbeats(heartbeats) => {
            for (replica, silent) in heartbeats.iter().flat_map(|heartbeat| &heartbeat.down_replicas) {
                writeln!(out, "  {id} tells Prophet: {replica} has been silent for {silent:?}").unwrap();
            }
        }
        Send::StoreHeartbeat(_) | Send::CheckMembership(_) | Send::ReplicaStatusChanges(_) => {}
        Send::StoreAlive { .. } | Send::DiskFullness { .. } => {}
        Send::OverdueLocks(overdue) => writeln!(out, "  {id} reports holds of {}", overdue.owner.id).unwrap(),
        Send::ConsistentSnapshotResponse { ticket, reply } => {
            writeln!(out, "  {id}: cut {} {}", ticket.0, cut(reply)).unwrap()
        }
        Send::AbsorbRequest { shard, is_status_check: true, .. } => {
            writeln!(out, "  {id} asks whether {shard} may go").unwrap()
        }
        Send::AbsorbRequest { shard, right, .. } => {
            writeln!(out, "  {id} offers {shard} with {} rows", right.rows.len()).unwrap()
        }
        Send::WatchPollResponse { ticket, polled } => {
            let news = polled.as_ref().map_or_else(String::clone, |polled| show::list(polled.iter().map(news)));
            writeln!(out, "  {id}: poll {} has {news}", ticket.0).unwrap();
        }
        Send::HealthReport { report, .. } => {
            for (store, is_heard) in &report.neighbour_reachability {
                writeln!(out, "  {id} {} {}", if *is_heard { "hears" } else { "misses" }, store.0).unwrap();
            }
        }
        Send::RunReadJob(_) | Send::RunOffloadedScan(_) | Send::LoadReport(_) | Send::DiskResponse { .. } => {}
    }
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
    let inner = raft::eraftpb::Message::parse_from_bytes(&message.message).unwrap();
    let mut text =
        format!("{:?} term {} index {} commit {}", inner.get_msg_type(), inner.term, inner.index, inner.commit);
    if !inner.entries.is_empty() {
        write!(text, " entries {}", inner.entries.len()).unwrap();
    }
    if inner.reject {
        text.push_str(" rejected");
    }
    text
}

pub(super) fn write_fact(id: u64, fact: &TraceEvent, out: &mut String) {
    match fact {
        TraceEvent::ReplicaOpened { index, .. } => writeln!(out, "  {id} opened at {index}").unwrap(),
        TraceEvent::BecameLeader { term, .. } => writeln!(out, "  {id} leads term {term}").unwrap(),
        TraceEvent::EntryApplied { index, term, .. } => writeln!(out, "  {id} applied {index} of term {term}").unwrap(),
        TraceEvent::SnapshotInstalled { index, .. } => writeln!(out, "  {id} installed a snapshot at {index}").unwrap(),
        TraceEvent::Split { left, right, .. } => {
            writeln!(out, "  {id} splits {} {:?} from {} {:?}", right.id, right.range, left.id, left.range).unwrap()
        }
        TraceEvent::ShardFrozen { shard, .. } => writeln!(out, "  {id} freezes {}", shard.id).unwrap(),
        TraceEvent::Merged { left: Shard { id: left, range, epoch, .. }, right, .. } => {
            writeln!(out, "  {id} merges {} into {left} {range:?} of epoch {epoch:?}", right.id).unwrap()
        }
        TraceEvent::ReplicaDestroyed { replica, .. } => writeln!(out, "  {id} destroys {replica}").unwrap(),
        TraceEvent::Quarantined { replica, reason, .. } => {
            writeln!(out, "  {id} quarantines {replica}: {reason}").unwrap()
        }
        _ => {}
    }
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
            let rows = rows.iter().map(|(key, value)| format!("{}={} ", key.escape_ascii(), value.escape_ascii()));
            format!(
                "exported {}{}",
                rows.collect::<String>(),
                if next.is_some() { "and has more" } else { "to the end" }
            )
        }
        DataReply::Done(OpResult::Txn(answer)) => transacted(answer),
        DataReply::Done(OpResult::Range(RangeReply::ListedRows { rows, next, revision })) => {
            let rows =
                rows.iter().map(|(key, found)| format!("{}={} ", key.escape_ascii(), found.value.escape_ascii()));
            let more = next.as_ref().map_or(String::new(), |next| format!(", and goes on at {}", next.escape_ascii()));
            format!("listed {}at revision {revision}{more}", rows.collect::<String>())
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
    let value = |found: &Option<FoundValue>| found.as_ref().map_or("nothing".into(), |found| show::bytes(&found.value));
    match answer {
        TxnReply::ProgramEvaluated(ProgramResult { results, .. }) => {
            let result = |result: &StepResult| match result {
                StepResult::Found(found) => format!("read {}", value(found)),
                StepResult::Written { .. } => "wrote".into(),
            };
            show::list(results.iter().flatten().map(result))
        }
        TxnReply::ObservedKeys(seen) => {
            let one = |ObservedKey {
                           found_value: found,
                           revision,
                           last_removal_revision: last_removal,
                           may_be_stale: is_in_doubt,
                           ..
                       }: &ObservedKey| {
                let removed =
                    if found.is_none() { format!(" (not removed after {last_removal})") } else { String::new() };
                format!(
                    "{}{removed} at revision {revision}{}",
                    value(found),
                    if *is_in_doubt { " in doubt" } else { "" }
                )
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
            let row = |ConsistentSnapshotRow { key, value_and_ttl_millis: content, write_lock: writer }: &ConsistentSnapshotRow| {
                let value = content.as_ref().map_or("nothing".into(), |(value, _)| show::bytes(value));
                format!("{}={value}{}", key.escape_ascii(), if writer.is_some() { " (held)" } else { "" })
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

fn written(
    WriteResult {
        condition_result: ConditionalWriteResult { is_applied: is_done, version },
        numeric_result: number,
        old_value: old,
        detail_level: detail,
    }: &WriteResult,
) -> String {
    match detail {
        WriteReplyDetail::AppliedOnly => "is written".into(),
        WriteReplyDetail::Version => {
            let now = version.map_or("is missing".into(), |version| format!("has version {version}"));
            format!("{}; the key {now}", if *is_done { "is done" } else { "changes nothing" })
        }
        WriteReplyDetail::NumericResult | WriteReplyDetail::OldValue => {
            let old = old.as_ref().map_or("nothing".into(), |old| old.escape_ascii().to_string());
            let version = version.unwrap_or_default();
            format!("wrote version {version} in place of {old}, with the number {number}")
        }
    }
}
