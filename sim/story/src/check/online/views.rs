//! Checks that whenever a replica reads its rows, they match the model at its applied index.
//!
//! - A read finds exactly the values and locks that the changes up to that index produced. This covers local reads,
//!   scans, exports and consistent snapshots.
//! - A leader's TTL scan finds every key that has a TTL or a lock from its first step to its last.
//!
//! A key's changes before a quorum loss may be lost, so checking of that key resumes at its next change.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use matrixkv::{
    read_trace::{ObservedKeyState, ReadTraceEvent, ShardHistoryPosition},
    types::{KeyRange, ShardId},
};

use super::{Check, ClusterModel, Found, Invariant, Past};
use crate::{
    check::cluster::{Place, RowState},
    show,
};

/// The TTL scans in progress.
#[derive(Clone, Default)]
pub struct Views {
    scans: BTreeMap<(usize, ShardId), TtlScan>,
    /// The keys found by the scan step that is about to be reported.
    found: Vec<Bytes>,
}

#[derive(Clone)]
struct TtlScan {
    term: u64,
    began: Place,
    /// The start key of the first step. `reached` is the start key of the latest step.
    start: Vec<u8>,
    reached: Vec<u8>,
    found: BTreeSet<Bytes>,
}

impl Check for Views {
    fn claim(&mut self, node: usize, claim: &ReadTraceEvent, model: &ClusterModel) -> Found {
        let (as_of, wrong) = match claim {
            ReadTraceEvent::Read(as_of, range, rows) => (as_of, check_read(model, *as_of, range, rows)?),
            ReadTraceEvent::TtlScanStep { as_of, term, remaining, is_done } => {
                let scan = self.step(node, *as_of, *term, remaining, *is_done)?;
                (as_of, check_ttl_scan(model, &scan, *as_of, &remaining.end)?)
            }
            ReadTraceEvent::TtlOrLockFound(key) => {
                self.found.push(key.clone());
                return None;
            }
            ReadTraceEvent::OrphanedRangeDropped(_) => return None,
        };
        let (ShardHistoryPosition { shard, applied_index: applied, .. }, damage) = (as_of, &model.intents.damage);
        let is_corrupt = damage.destroys_values || damage.replicas.contains(&(node, *shard));
        (!is_corrupt).then(|| (Invariant::Linearizable, format!("{shard}, index {applied}: node{node} {wrong}")))
    }

    fn started(&mut self, node: usize) {
        self.scans.retain(|(home, _), _| *home != node);
    }
}

impl Views {
    /// Records one step of a TTL scan, and returns the scan if that was its last step.
    fn step(
        &mut self,
        node: usize,
        as_of: ShardHistoryPosition,
        term: u64,
        rest: &KeyRange,
        is_done: bool,
    ) -> Option<TtlScan> {
        let earlier = self.scans.remove(&(node, as_of.shard));
        let mut scan =
            earlier.filter(|scan| scan.term == term && scan.reached <= rest.start).unwrap_or_else(|| TtlScan {
                term,
                began: Place::behind(as_of),
                start: rest.start.clone(),
                reached: Vec::new(),
                found: BTreeSet::new(),
            });
        scan.reached.clone_from(&rest.start);
        scan.found.extend(self.found.drain(..));
        if is_done {
            return Some(scan);
        }
        self.scans.insert((node, as_of.shard), scan);
        None
    }
}

fn check_read(
    model: &ClusterModel,
    as_of: ShardHistoryPosition,
    range: &KeyRange,
    rows: &[(Bytes, ObservedKeyState)],
) -> Option<String> {
    let mut rows = BTreeMap::from_iter(rows.iter().cloned());
    let place = Place::behind(as_of);
    let mut compared = Vec::new();
    for (key, chain) in model.rows.within(range) {
        let found = rows.remove(key).unwrap_or_default();
        let mut changes = chain.range(..=place).rev().peekable();
        let Some(&(_, last)) = changes.peek() else {
            rows.insert(key.clone(), found);
            continue;
        };
        if last.losses == as_of.epoch.quorum_loss_count() {
            let (written, _) = changes.take_while(|(_, left)| left.version == last.version).last()?;
            let version = last.version.filter(|_| model.rows.deletions(key, *written, place).next().is_none());
            compared.push((key.clone(), found, ObservedKeyState { version, is_locked: last.is_locked }));
        }
    }
    // No change created the remaining rows. Ignore those outside the range: a scan also reports the row at which it
    // stops.
    rows.retain(|key, _| model.intents.past == Past::Known && range.contains(key));
    compared.extend(rows.into_iter().map(|(key, found)| (key, found, ObservedKeyState::default())));
    let (key, found, left) = compared.into_iter().find(|(_, found, left)| found != left)?;
    Some(format!("reads {} at key {}, where the log has left {}", words(found), show::bytes(&key), words(left)))
}

fn words(ObservedKeyState { version, is_locked }: ObservedKeyState) -> String {
    let value = version.map_or("no value".into(), |version| format!("version {version}"));
    if is_locked { value + " with a lock" } else { value }
}

fn check_ttl_scan(model: &ClusterModel, scan: &TtlScan, as_of: ShardHistoryPosition, end: &[u8]) -> Option<String> {
    let is_flagged =
        |left: &RowState| left.losses == as_of.epoch.quorum_loss_count() && (left.is_locked || left.ttl_left.is_some());
    let range = KeyRange { start: scan.start.clone(), end: end.into() };
    let (missed, _) = model.rows.within(&range).find(|(key, chain)| {
        let first = chain.range(..=scan.began).next_back();
        let stays =
            |(first, _): (&Place, _)| chain.range(*first..=Place::behind(as_of)).all(|(_, left)| is_flagged(left));
        first.is_some_and(stays) && !scan.found.contains(*key)
    })?;
    Some(format!("ends its walk without the TTL or lock of key {}", show::bytes(missed)))
}

#[cfg(test)]
mod tests {
    use matrixkv::types::Epoch;

    use super::*;
    use crate::check::{fixtures::*, online::tests::Rig};

    /// Checks `claims` against a history in which `k` gets version 1 with a TTL at index 6, and a range deletion
    /// removes it at index 8.
    fn check(claims: &[ReadTraceEvent]) -> Option<String> {
        let mut views = Rig::<Views>::default();
        views.on_event(0, &changed(SHARD, 1, 6, change(WRITE, 0, NO_ROW, value(1))));
        views.on_event(0, &all_deleted(8));
        claims.iter().find_map(|claim| views.check.claim(1, claim, &views.model)).map(|(_, why)| why)
    }

    fn at(applied: u64) -> ShardHistoryPosition {
        ShardHistoryPosition { shard: SHARD, epoch: Epoch::FIRST, applied_index: applied }
    }

    #[test]
    fn a_read_has_the_rows_of_its_applied_index() {
        let row = vec![("k".into(), ObservedKeyState { version: Some(1), is_locked: false })];
        for (applied, has_row) in [(5, false), (6, true), (7, true), (8, false)] {
            let read = |has_row| {
                check(&[ReadTraceEvent::Read(at(applied), KeyRange::all(), if has_row { row.clone() } else { vec![] })])
            };
            assert!(read(has_row).is_none() && read(!has_row).is_some(), "index {applied}");
        }
    }

    #[test]
    fn a_walk_finds_the_ttls_from_before_its_first_step() {
        let step = |applied, is_done| ReadTraceEvent::TtlScanStep {
            as_of: at(applied),
            term: 1,
            remaining: KeyRange::all(),
            is_done,
        };
        assert!(check(&[step(6, false), step(7, true)]).is_some());
        assert_eq!(check(&[ReadTraceEvent::TtlOrLockFound("k".into()), step(6, false), step(7, true)]), None);
        assert_eq!(check(&[step(5, false), step(7, true)]), None);
    }
}
