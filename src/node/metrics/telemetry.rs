//! The recent history of a cluster: an hour of load samples from each node, and the events of the timeline.
//!
//! A node numbers the records of its own *run* (from one start to the exit), and copies the records of other runs from
//! its peers. A node's history thus survives its crash or restart, although nothing is written to disk or to Prophet's
//! log.
//!
//! Invariants:
//! - a node has all records of a run up to the last one that it received, except those dropped for their age or number
//!   (test `relayed_records_are_deduplicated_and_keep_their_age`);
//! - all times, including those of copied records, are milliseconds on this node's monotonic clock (test
//!   `relayed_records_are_deduplicated_and_keep_their_age`);
//! - memory is bounded by [`SAMPLES_MAX`], [`EVENTS_PER_KIND_MAX`] and [`EVENT_TEXT_BYTES_MAX`] (test
//!   `event_flood_is_bounded_and_evicts_no_other_kind`).

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use matrixkv_base::{
    types::{DecisionKind, Instant, ShardId, StoreId, TraceEvent},
    wire::{
        EventKind, LoadSample, NodeRunInfo, ProcessRunId, RecordContent, TelemetryCursor, TelemetryPage,
        TelemetryRecord,
    },
};

/// Interval between two load samples of a node.
pub(crate) const LOAD_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// How long load samples are kept. Events have no age limit, so an otherwise idle cluster still shows what happened
/// last night.
const SAMPLE_AGE_MAX_MS: i64 = 3_600_000;
/// Maximum number of load samples from all nodes together: one hour for 100 nodes.
const SAMPLES_MAX: usize = 72_000;
/// Maximum number of events of each kind, from all nodes together.
const EVENTS_PER_KIND_MAX: usize = 200;
const EVENT_TEXT_BYTES_MAX: usize = 300;
/// Maximum number of records in one page. A page of maximum-length events still fits into the smallest frame limit.
const RECORDS_PER_PAGE_MAX: usize = 4000;
/// A shift between the wall clock and the monotonic clock of more than this means that the wall clock was set.
const CLOCK_JUMP_THRESHOLD_MS: u64 = 1000;
/// An administrator's command counts as a retry if an unfinished command with the same text was attempted within this
/// time.
const COMMAND_RETRY_WINDOW_MS: i64 = 60_000;
const UNFINISHED_ADMIN_COMMANDS_MAX: usize = 64;

/// Returns how many timeline events of `kind` a node records between two load samples. Further ones are only counted.
fn events_per_sample_max(kind: EventKind) -> u64 {
    match kind {
        // Record only a few events of these kinds. Prophet's operators (scheduled changes to shards) that start
        // together usually have the same reason, so a few examples are enough.
        EventKind::Repair | EventKind::ReplicaOrLeaderMove | EventKind::Split | EventKind::Merge => 3,
        EventKind::Node
        | EventKind::Election
        | EventKind::ProphetDecision
        | EventKind::AdminCommand
        | EventKind::Outage => 20,
    }
}

/// A class of events that is counted between two samples and summarized in one event, since a node may see thousands
/// per second.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EventClass {
    Elections,
    OperatorsFinished { kind: &'static str, is_done: bool },
    RateLimitedByKind(EventKind),
}

/// The load samples and events that a node recorded between one start and its exit.
struct ProcessRunTelemetry {
    info: NodeRunInfo,
    /// Sequence number of the last record that was added. That record may have been dropped since.
    last_record_number: u64,
    records: VecDeque<TelemetryRecord>,
}

#[derive(Default)]
struct TelemetryState {
    /// The id of this node's current run (process lifetime). `None` until the node has started.
    own_run_id: Option<ProcessRunId>,
    telemetry_by_run: BTreeMap<ProcessRunId, ProcessRunTelemetry>,
    /// For each class of counted events, the time of its latest event and its count since the last load sample.
    event_times_and_counts: BTreeMap<EventClass, (i64, u64)>,
    /// Shards that splits created on this node since the last sample. Their first election is not reported separately.
    shards_created_by_splits: BTreeSet<ShardId>,
    /// The administrators' commands that have not finished and may still be retried, oldest first. Each has its
    /// description and the time of its latest attempt.
    retryable_admin_commands: VecDeque<(String, i64)>,
    /// The Unix time in milliseconds at which the monotonic clock was zero.
    unix_time_offset_ms: i64,
}

/// A timeline event, with the name of the node that recorded it.
pub struct NodeEvent {
    /// Milliseconds since the Unix epoch, by this node's clock.
    pub unix_ms: i64,
    /// The category of the event.
    pub kind: EventKind,
    /// A description for administrators.
    pub text: String,
    /// The name of the node that recorded the event.
    pub node: String,
}

/// This node's copy of the load samples and timeline events of all nodes.
#[derive(Default)]
pub struct Telemetry(Mutex<TelemetryState>);

/// Converts `time` to milliseconds on the monotonic clock, the unit that records use.
pub fn monotonic_millis(time: Instant) -> i64 {
    time.since(Instant::default()).as_millis() as i64
}

impl Telemetry {
    fn lock(&self) -> MutexGuard<'_, TelemetryState> {
        self.0.lock().expect("lock poisoned")
    }

    /// Starts recording for this run of the node, and records its start as an event.
    pub fn start_recording(&self, info: NodeRunInfo, unix_time: Duration) {
        let mut state = self.lock();
        let started = info.started_at_ms;
        let text = format!("{} has started, with version {}", info.node_name, info.version);
        state.unix_time_offset_ms = unix_time.as_millis() as i64 - started;
        state.own_run_id = Some(info.id);
        state
            .telemetry_by_run
            .insert(info.id, ProcessRunTelemetry { info, last_record_number: 0, records: VecDeque::new() });
        state.record_event(started, EventKind::Node, text);
    }

    /// Adds an event of this node to the cluster's timeline. If too many events of this kind have occurred since the
    /// last load sample, the event is only counted.
    pub fn record_event(&self, at: Instant, kind: EventKind, text: String) {
        let mut state = self.lock();
        if state.count_event(monotonic_millis(at), EventClass::RateLimitedByKind(kind)) <= events_per_sample_max(kind) {
            state.record_event(monotonic_millis(at), kind, text);
        }
    }

    /// Records an administrator's command on the timeline, unless it is a retry of one that is not yet [marked as
    /// finished](Self::mark_admin_command_finished). A tool retries a command until the cluster can execute it, and
    /// those retries would displace all other commands.
    pub fn record_admin_command_start(&self, at: Instant, text: &str) {
        let mut state = self.lock();
        let retryable = &mut state.retryable_admin_commands;
        retryable.retain(|(_, last)| monotonic_millis(at) - last <= COMMAND_RETRY_WINDOW_MS);
        let earlier = retryable.iter().position(|(other, _)| other == text).and_then(|index| retryable.remove(index));
        if retryable.len() == UNFINISHED_ADMIN_COMMANDS_MAX {
            retryable.pop_front();
        }
        retryable.push_back((text.to_owned(), monotonic_millis(at)));
        drop(state);
        if earlier.is_none() {
            self.record_event(at, EventKind::AdminCommand, text.to_owned());
        }
    }

    /// Marks the admin command with the description `text` as finished. A later command with the same description is
    /// then recorded as a new event, instead of being treated as a retry.
    pub fn mark_admin_command_finished(&self, text: &str) {
        self.lock().retryable_admin_commands.retain(|(other, _)| other != text);
    }

    /// Records a trace event if it belongs on the timeline. Other events, such as those of requests, take no lock and
    /// do not read the clock.
    #[inline]
    pub fn record_trace_event(&self, event: &TraceEvent, now: impl FnOnce() -> Instant) {
        if matches!(
            event,
            TraceEvent::BecameLeader { .. }
                | TraceEvent::Quarantined { .. }
                | TraceEvent::OperatorEnded { .. }
                | TraceEvent::Decision(..)
                | TraceEvent::Split { is_leader: true, .. }
                | TraceEvent::Merged { is_leader: true, .. }
        ) {
            self.record_timeline_trace_event(event, now());
        }
    }

    fn record_timeline_trace_event(&self, event: &TraceEvent, now: Instant) {
        let name = self.lock().own_name();
        match event {
            TraceEvent::BecameLeader { shard: ShardId::METADATA, term, .. } => {
                self.record_event(now, EventKind::Election, format!("{name} leads Prophet, in term {term}"));
            }
            TraceEvent::BecameLeader { shard, .. } => {
                let mut state = self.lock();
                if !state.shards_created_by_splits.remove(shard) {
                    state.count_event(monotonic_millis(now), EventClass::Elections);
                }
            }
            // Split and merge events omit the boundary key, which a viewer may not be allowed to read.
            TraceEvent::Split { left, right, .. } => {
                self.lock().shards_created_by_splits.insert(right.id);
                self.record_event(now, EventKind::Split, format!("{name} has split {} off {}", right.id, left.id));
            }
            TraceEvent::Merged { left, right, .. } => {
                self.record_event(now, EventKind::Merge, format!("{name} has merged {} into {}", right.id, left.id));
            }
            &TraceEvent::OperatorEnded { kind, is_done } => {
                self.lock().count_event(monotonic_millis(now), EventClass::OperatorsFinished { kind, is_done });
            }
            // Omit the reason: it may contain a key, which a viewer may not be allowed to read.
            TraceEvent::Quarantined { shard, .. } => {
                self.record_event(now, EventKind::Repair, format!("{name} has quarantined its replica of {shard}"));
            }
            TraceEvent::Decision(kind, text) => match kind {
                DecisionKind::RepairOperatorStart => self.record_event(now, EventKind::Repair, text.clone()),
                DecisionKind::Move => self.record_event(now, EventKind::ReplicaOrLeaderMove, text.clone()),
                DecisionKind::Other => self.record_event(now, EventKind::ProphetDecision, text.clone()),
                // Record no timeline event for a finished operator. These are counted under
                // `EventClass::OperatorsFinished`, and reported as one summary.
                DecisionKind::OperatorEnd => {}
            },
            _ => {}
        }
    }

    /// Records a load sample of this node and summaries of the events counted since the previous one, and then drops
    /// old records.
    pub fn record_sample(&self, now: Instant, unix_time: Duration, store: StoreId, sample: LoadSample) {
        let mut state = self.lock();
        let now = monotonic_millis(now);
        let offset_ms = unix_time.as_millis() as i64 - now;
        // Ignore small differences, which arise because the two clocks are never read at the same instant. Otherwise an
        // event's time would vary between responses.
        if offset_ms.abs_diff(state.unix_time_offset_ms) > CLOCK_JUMP_THRESHOLD_MS {
            state.unix_time_offset_ms = offset_ms;
        }
        if let Some(run) = state.current_process_telemetry() {
            run.info.store = store;
        }
        state.shards_created_by_splits.clear();
        let name = state.own_name();
        for (class, (at, count)) in std::mem::take(&mut state.event_times_and_counts) {
            if let Some((kind, text)) = summarize_event_count(class, count, &name) {
                state.record_event(at, kind, text);
            }
        }
        state.append_record(now, RecordContent::LoadSample(sample));
        state.drop_oldest_records(now);
    }

    /// Returns, for each run (process lifetime) of each node, the sequence number of the last record that this node
    /// has.
    pub fn cursor(&self) -> TelemetryCursor {
        self.lock().telemetry_by_run.iter().map(|(id, run)| (*id, run.last_record_number)).collect()
    }

    /// Returns the first page of records after `cursor`, to be sent to a peer.
    pub fn page_after_cursor(&self, now: Instant, store: StoreId, cursor: &TelemetryCursor) -> TelemetryPage {
        TelemetryPage {
            store,
            sender_clock_ms: monotonic_millis(now),
            records_by_node_run: self.records_after(cursor, RECORDS_PER_PAGE_MAX),
        }
    }

    /// Returns at most `limit` records after `cursor`, grouped by the run (process lifetime) of the node that made
    /// them.
    pub fn records_after(
        &self,
        cursor: &TelemetryCursor,
        mut limit: usize,
    ) -> Vec<(NodeRunInfo, Vec<TelemetryRecord>)> {
        let mut runs = Vec::new();
        for (id, run) in &self.lock().telemetry_by_run {
            let known = cursor.get(id).copied().unwrap_or_default();
            let first = run.records.partition_point(|record| record.sequence_number <= known);
            let records: Vec<_> = run.records.range(first..).take(limit).cloned().collect();
            limit -= records.len();
            if !records.is_empty() {
                runs.push((run.info.clone(), records));
            }
        }
        runs
    }

    /// Adds the load samples and events in `page`, received from another node, that this node does not have yet.
    /// Converts their timestamps from the sender's clock to this node's.
    pub fn merge(&self, now: Instant, page: TelemetryPage) {
        let mut state = self.lock();
        let shift = monotonic_millis(now).saturating_sub(page.sender_clock_ms);
        for (info, records) in page.records_by_node_run {
            if state.own_run_id == Some(info.id) {
                continue;
            }
            let store = info.store;
            let info = NodeRunInfo { started_at_ms: info.started_at_ms.saturating_add(shift), ..info };
            let run = state.telemetry_by_run.entry(info.id).or_insert(ProcessRunTelemetry {
                info,
                last_record_number: 0,
                records: VecDeque::new(),
            });
            run.info.store = run.info.store.max(store);
            for record in records {
                if record.sequence_number > run.last_record_number {
                    run.last_record_number = record.sequence_number;
                    run.records.push_back(TelemetryRecord {
                        timestamp_ms: record.timestamp_ms.saturating_add(shift),
                        ..record
                    });
                }
            }
        }
    }

    /// Returns the offset that converts the monotonic timestamp of a telemetry record to Unix time, in milliseconds.
    pub fn unix_time_offset_ms(&self) -> i64 {
        self.lock().unix_time_offset_ms
    }

    /// Returns the events of all nodes, oldest first.
    pub fn events(&self) -> Vec<NodeEvent> {
        let state = self.lock();
        let mut events = Vec::new();
        for run in state.telemetry_by_run.values() {
            for record in &run.records {
                if let RecordContent::Event(kind, text) = &record.content {
                    let unix_ms = record.timestamp_ms.saturating_add(state.unix_time_offset_ms);
                    events.push(NodeEvent {
                        unix_ms,
                        kind: *kind,
                        text: text.clone(),
                        node: run.info.node_name.clone(),
                    });
                }
            }
        }
        events.sort_by_key(|event| event.unix_ms);
        events
    }
}

impl TelemetryState {
    fn current_process_telemetry(&mut self) -> Option<&mut ProcessRunTelemetry> {
        self.telemetry_by_run.get_mut(&self.own_run_id?)
    }

    fn own_name(&mut self) -> String {
        self.current_process_telemetry().map(|run| run.info.node_name.clone()).unwrap_or_default()
    }

    /// Increments the counter of timeline events in `class`, records `at_ms` as the time of the latest one, and returns
    /// the new count.
    fn count_event(&mut self, at_ms: i64, class: EventClass) -> u64 {
        let (last, count) = self.event_times_and_counts.entry(class).or_default();
        *last = at_ms;
        *count += 1;
        *count
    }

    fn record_event(&mut self, at_ms: i64, kind: EventKind, mut text: String) {
        if text.len() > EVENT_TEXT_BYTES_MAX {
            text = format!("{}…", &text[..text.floor_char_boundary(EVENT_TEXT_BYTES_MAX)]);
        }
        self.append_record(at_ms, RecordContent::Event(kind, text));
    }

    fn append_record(&mut self, at_ms: i64, content: RecordContent) {
        if let Some(run) = self.current_process_telemetry() {
            run.last_record_number += 1;
            run.records.push_back(TelemetryRecord {
                sequence_number: run.last_record_number,
                timestamp_ms: at_ms,
                content,
            });
        }
    }

    /// Drops the oldest samples, and the oldest events of each kind, until all limits are met.
    fn drop_oldest_records(&mut self, now_ms: i64) {
        let kind_of = |record: &TelemetryRecord| match record.content {
            RecordContent::LoadSample(_) => None,
            RecordContent::Event(kind, _) => Some(kind),
        };
        let mut times: BTreeMap<Option<EventKind>, Vec<i64>> = BTreeMap::new();
        for record in self.telemetry_by_run.values().flat_map(|run| &run.records) {
            times.entry(kind_of(record)).or_default().push(record.timestamp_ms);
        }
        // Compute a cutoff time for each kind of event, and one for the load samples under the key `None`. Records at
        // or before their cutoff are dropped.
        let mut cutoffs = BTreeMap::from([(None, now_ms - SAMPLE_AGE_MAX_MS)]);
        for (kind, mut times) in times {
            let limit = if kind.is_some() { EVENTS_PER_KIND_MAX } else { SAMPLES_MAX };
            if let Some(index) = times.len().checked_sub(limit + 1) {
                let until = cutoffs.entry(kind).or_insert(i64::MIN);
                *until = (*until).max(*times.select_nth_unstable(index).1);
            }
        }
        let own = self.own_run_id;
        self.telemetry_by_run.retain(|id, run| {
            run.records.retain(|record| cutoffs.get(&kind_of(record)).is_none_or(|until| record.timestamp_ms > *until));
            // Release the spare capacity of the record buffer. Once a node's process has exited, its buffer receives no
            // more records, but is kept for as long as even one event remains in it.
            run.records.shrink_to(2 * run.records.len());
            !run.records.is_empty() || own == Some(*id)
        });
    }
}

/// Returns the kind and text of one timeline event that summarizes `count` events of `class` on the node `name`, such
/// as its leader elections. Returns `None` if each of them is already on the timeline individually.
fn summarize_event_count(class: EventClass, count: u64, name: &str) -> Option<(EventKind, String)> {
    let counted = |count: u64, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
    match class {
        EventClass::Elections => {
            Some((EventKind::Election, format!("{name} has become the leader of {}", counted(count, "shard"))))
        }
        EventClass::OperatorsFinished { kind, is_done } => {
            let operators = counted(count, &format!("{kind} operator"));
            let text = format!("Prophet has {} {operators}", if is_done { "finished" } else { "cancelled" });
            Some((if kind == "repair" { EventKind::Repair } else { EventKind::ReplicaOrLeaderMove }, text))
        }
        EventClass::RateLimitedByKind(kind) if count > events_per_sample_max(kind) => {
            let more = counted(count - events_per_sample_max(kind), &format!("more {} event", kind.name()));
            Some((kind, format!("{name} had {more}, not listed here")))
        }
        EventClass::RateLimitedByKind(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use matrixkv_base::types::{Incarnation, NodeToken};

    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::default() + Duration::from_secs(seconds)
    }

    fn new_node_telemetry(number: u64, started: Instant) -> Telemetry {
        let telemetry = Telemetry::default();
        let info = NodeRunInfo {
            id: (NodeToken(number), Incarnation(1)),
            store: StoreId(number),
            node_name: format!("node{number}"),
            version: "1".into(),
            started_at_ms: monotonic_millis(started),
        };
        telemetry.start_recording(info, started.since(Instant::default()));
        telemetry
    }

    fn sample(telemetry: &Telemetry, seconds: u64) {
        telemetry.record_sample(at(seconds), Duration::from_secs(seconds), StoreId(1), LoadSample::default());
    }

    #[test]
    fn event_flood_is_bounded_and_evicts_no_other_kind() {
        let telemetry = new_node_telemetry(1, at(0));
        for round in 1..=1000 {
            (0..10)
                .for_each(|_| telemetry.record_event(at(round * 5), EventKind::ReplicaOrLeaderMove, "é".repeat(400)));
            sample(&telemetry, round * 5);
        }
        let events = telemetry.events();
        assert_eq!((events.len(), events[0].kind), (EVENTS_PER_KIND_MAX + 1, EventKind::Node));
        assert_eq!(events.last().unwrap().text, "node1 had 7 more move events, not listed here");
        assert!(events.iter().all(|event| event.text.len() <= EVENT_TEXT_BYTES_MAX + "…".len()));
        assert_eq!(telemetry.records_after(&TelemetryCursor::new(), usize::MAX)[0].1.len(), events.len() + 720);
    }

    #[test]
    fn relayed_records_are_deduplicated_and_keep_their_age() {
        let first = new_node_telemetry(1, at(9000));
        let second = new_node_telemetry(2, at(0));
        let third = new_node_telemetry(3, at(0));
        first.record_event(at(9010), EventKind::AdminCommand, "drain".into());
        for _ in 0..2 {
            second.merge(at(50), first.page_after_cursor(at(9020), StoreId(1), &TelemetryCursor::new()));
            third.merge(at(7), second.page_after_cursor(at(60), StoreId(2), &third.cursor()));
        }
        let commands = third.events().into_iter().filter(|event| event.kind == EventKind::AdminCommand);
        assert_eq!(commands.map(|event| event.unix_ms).collect::<Vec<_>>(), [-13_000]);
        assert!(second.page_after_cursor(at(60), StoreId(2), &third.cursor()).records_by_node_run.is_empty());
    }

    #[test]
    fn retries_of_an_admin_command_are_recorded_as_one_event() {
        let telemetry = new_node_telemetry(1, at(0));
        for second in 0..100 {
            ["recover", "give up"].iter().for_each(|text| telemetry.record_admin_command_start(at(second), text));
        }
        telemetry.mark_admin_command_finished("give up");
        ["recover", "give up"].iter().for_each(|text| telemetry.record_admin_command_start(at(100), text));
        telemetry.record_admin_command_start(at(161), "recover");
        let commands = telemetry.events().into_iter().filter(|event| event.kind == EventKind::AdminCommand);
        assert_eq!(commands.map(|event| event.text).collect::<Vec<_>>(), ["recover", "give up", "give up", "recover"]);
    }
}
