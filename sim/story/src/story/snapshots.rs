//! The command `moment`, which runs the steps of a consistent snapshot (a "cut"), and records its pages as reads.
//!
//! The snapshot is consistent because each store's part is current from the time the store pauses writes until the
//! coordinator resumes them. So a page counts as a scan in that interval. A key that a transaction may write is left
//! out, since the primary lock decides its value.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use matrixkv::{
    store::{Input, Ticket},
    types::KeyRange,
    wire::{
        ConsistentSnapshotId, ConsistentSnapshotPage, ConsistentSnapshotReply, ConsistentSnapshotRow,
        ConsistentSnapshotStep, DataReply, Op, OpResult,
    },
};

use super::{Cluster, answers::Request, commands::Words, settings::SELDOM};

/// The consistent snapshots of a story.
#[derive(Default)]
pub(super) struct ConsistentSnapshots {
    /// The store, snapshot and step of each ticket.
    steps: Vec<(u64, ConsistentSnapshotId, ConsistentSnapshotStep)>,
    /// When a store reported its pause, and when it first got a request to resume after that.
    pauses: BTreeMap<(u64, ConsistentSnapshotId), (u64, Option<u64>)>,
    /// The pages so far, as scans.
    pub scans: Vec<Request>,
}

impl ConsistentSnapshots {
    /// Records a store's reply, and returns the snapshot that it belongs to.
    pub fn take_reply(
        &mut self,
        Ticket(ticket): Ticket,
        reply: &ConsistentSnapshotReply,
        now: u64,
    ) -> ConsistentSnapshotId {
        let (store, snapshot, step) = self.steps[ticket as usize].clone();
        match (step, reply, self.pauses.get(&(store, snapshot))) {
            (_, ConsistentSnapshotReply::WritesPaused, _) => drop(self.pauses.insert((store, snapshot), (now, None))),
            (
                ConsistentSnapshotStep::ReadPage { range, .. },
                ConsistentSnapshotReply::Page(page) | ConsistentSnapshotReply::PageWithTimestamp(page, _),
                Some((paused, Some(resumed))),
            ) => {
                let (at, until) = (*paused, *resumed);
                self.scans.extend(scans(range.start, page).into_iter().map(|(op, answer)| Request {
                    store,
                    op,
                    at,
                    answer: Some((until, DataReply::Done(answer))),
                    is_open: false,
                    is_local: false,
                }));
            }
            _ => {}
        }
        snapshot
    }
}

/// Splits a page into scans of the ranges between the keys that transactions may write.
fn scans(mut start: Vec<u8>, page: &ConsistentSnapshotPage) -> Vec<(Op, OpResult)> {
    let (mut scans, mut rows) = (Vec::new(), Vec::new());
    let mut finish = |range: KeyRange, rows| {
        scans.push((Op::scan(range, u32::MAX, u32::MAX), OpResult::Rows { rows, next: None }));
    };
    for ConsistentSnapshotRow { key, value_and_ttl_millis: content, write_lock: writer } in &page.rows {
        if writer.is_some() {
            let start = std::mem::replace(&mut start, KeyRange::of_key(key).end);
            finish(KeyRange { start, end: key.to_vec() }, std::mem::take(&mut rows));
        } else {
            rows.extend(content.as_ref().map(|(value, _): &(Bytes, _)| (key.clone(), value.clone())));
        }
    }
    finish(KeyRange { start, end: page.next_page_cursor.as_ref().unwrap_or(&page.end).to_vec() }, rows);
    scans
}

impl Cluster {
    /// Executes `moment STORE STEP CUT [KEY|scan]`.
    pub(super) fn step_snapshot(&mut self, words: &Words) {
        let (store, snapshot) = (words.number(1), ConsistentSnapshotId(words.number(3)));
        match words.word(2) {
            "page" => words.allow(5, &[]),
            "pause" => words.allow(4, &["scan"]),
            _ => words.allow(4, &[]),
        }
        let step = match words.word(2) {
            time @ ("hurry" | "lapse") => {
                return self.input(store, Input::WritePauseTimerFired { snapshot, has_expired: time == "lapse" });
            }
            "pause" => ConsistentSnapshotStep::PauseWrites(SELDOM, words.get(4) != Some("scan")),
            "resume" => ConsistentSnapshotStep::ResumeWrites,
            "page" => {
                let range = KeyRange { start: words.word(4).into(), end: Vec::new() };
                ConsistentSnapshotStep::ReadPage { range, rows_max: u32::MAX, bytes_max: u32::MAX }
            }
            "end" => ConsistentSnapshotStep::Release,
            other => panic!("no such step of a cut: {other}"),
        };
        self.send_snapshot_step(store, snapshot, step);
    }

    fn send_snapshot_step(&mut self, store: u64, snapshot: ConsistentSnapshotId, step: ConsistentSnapshotStep) {
        let snapshots = &mut self.requests.snapshots;
        if let (ConsistentSnapshotStep::ResumeWrites, Some((_, resumed))) =
            (&step, snapshots.pauses.get_mut(&(store, snapshot)))
        {
            resumed.get_or_insert(self.now + 1);
        }
        let ticket = Ticket(snapshots.steps.len() as u64);
        snapshots.steps.push((store, snapshot, step.clone()));
        self.input(store, Input::ConsistentSnapshot(ticket, snapshot, Box::new(step)));
    }

    /// Makes every write pause time out. The snapshots' views stay open, and the stores must release them by
    /// themselves.
    pub(super) fn lapse_pauses(&mut self) {
        let snapshots: BTreeSet<_> =
            self.requests.snapshots.steps.iter().map(|(store, snapshot, _)| (*store, *snapshot)).collect();
        snapshots.into_iter().for_each(|(store, snapshot)| {
            self.input(store, Input::WritePauseTimerFired { snapshot, has_expired: true })
        });
    }
}
