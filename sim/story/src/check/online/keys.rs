//! Checks versions, TTLs and locks whenever a replica applies a change to a key. The changes of a key form one chain,
//! across splits, merges, snapshots and restarts.
//!
//! - Each replica finds the row that the previous change left. Otherwise it has diverged, and is reported as the "odd
//!   replica".
//! - A new version is higher than all earlier versions of its key, even after a delete or a quorum loss.
//! - A change that keeps the version keeps the length of the value.
//! - The clock of a key's shard never goes back, and a value expires only after its expiry time.
//! - A merge moves a key to another shard's clock. It keeps the version, and extends no TTL. A frozen shard changes no
//!   key.
//! - A value that a range deletion covered is never found again, and the sweep removes no other value.
//! - A write with an id is applied at most once in ten minutes of shard time.
//! - While a key is locked, only the lock owner changes its content.

use std::collections::BTreeMap;

use bytes::Bytes;
use matrixkv::types::{ReplicaId, RowChange, RowChangeCause, ShardId, TraceEvent, TracedRowSummary};

use super::{Check, Found, Invariant, Seen};
use crate::{
    check::cluster::{Place, Rows},
    show,
};

/// How long a key remembers the id of a write, as promised in docs/reference/limits.md.
const REMEMBERED_MILLIS: u64 = 10 * 60_000;

/// The bytes that precede the transaction id in the key of a primary lock.
pub(crate) const PRIMARY_LOCK_MARK: &[u8] = b"!txn.";

/// One change of a key, as applied by the first replica that reported it.
#[derive(Clone)]
struct Link {
    shard: ShardId,
    losses: u64,
    time: u64,
    after: TracedRowSummary,
    is_locked: bool,
    /// The hash of the resulting row on each replica.
    reports: Vec<(ReplicaId, u64)>,
}

/// The changes of one key.
#[derive(Clone, Default)]
struct Chain {
    links: BTreeMap<Place, Link>,
    highest_version: u64,
    was_lost: bool,
    /// The change that wrote the current value, unless the shard has lost its quorum since.
    written: Option<Place>,
    /// The shard time at which each write id was last applied.
    ids: BTreeMap<[u8; 16], u64>,
}

/// The changes of all keys.
#[derive(Clone, Default)]
pub struct Keys {
    chains: BTreeMap<Bytes, Chain>,
}

impl Check for Keys {
    fn on_event(&mut self, Seen { node, event, model, .. }: Seen) -> Found {
        match *event {
            TraceEvent::RowChanged { shard, replica, index, command, step, ref change } => {
                let place = Place::of_change(index, command, step, change);
                if model.rows.precedes_recovery(change) {
                    return None;
                }
                let chain = self.chains.entry(change.key.clone()).or_default();
                // No replica can read the row of a lost key, so its next change may find no row.
                if model.intents.damage.lost_keys.contains(&change.key[..])
                    && !std::mem::replace(&mut chain.was_lost, true)
                {
                    chain.links.clear();
                }
                // The report of a freeze follows all changes of its shard, so no new change may appear.
                let is_late = model.rows.is_frozen(shard, place) && !chain.links.contains_key(&place);
                let (invariant, what) = match is_late {
                    true => (Invariant::Keys, "changes it although its shard is frozen".into()),
                    false => chain.add(shard, replica, place, change, &model.rows)?,
                };
                let key = show::bytes(&change.key);
                Some((invariant, format!("{shard}, key {key}, index {index}: {replica} on node{node} {what}")))
            }
            TraceEvent::RangeDeleted { shard, index, command, epoch, ref range, .. } => {
                let place = Place::of_command(epoch, index, command);
                if model.rows.has_deletion(shard, place) {
                    return None;
                }
                let key =
                    model.rows.locked_before(shard, place).find(|key| range.contains(key) && !is_primary_lock(key))?;
                let message = format!("{shard}, index {index}: node{node} deletes the held key {}", show::bytes(key));
                Some((Invariant::Transactions, message))
            }
            _ => None,
        }
    }
}

impl Keys {
    /// Returns the first key for which the two replicas produced different rows when they applied the entry at `index`.
    pub(super) fn first_difference(&self, shard: ShardId, index: u64, replicas: [ReplicaId; 2]) -> Option<&Bytes> {
        let differs = |(place, link): (&Place, &Link)| {
            let [first, second] = replicas.map(|replica| link.reports.iter().rfind(|(by, _)| *by == replica));
            let hash = |report: Option<&(ReplicaId, u64)>| report.map(|(_, hash)| *hash);
            (link.shard, place.index) == (shard, index) && hash(first) != hash(second)
        };
        self.chains.iter().find(|(_, chain)| chain.links.iter().any(differs)).map(|(key, _)| key)
    }
}

impl Chain {
    /// Checks a change and adds it to the chain. The change of a diverged replica is not added, so that the other
    /// replicas are not compared with it.
    fn add(&mut self, shard: ShardId, replica: ReplicaId, place: Place, change: &RowChange, rows: &Rows) -> Found {
        let (losses, time, after) = (change.epoch.quorum_loss_count(), change.shard_time_millis, change.after);
        // The last changes before a quorum loss may be lost, so do not compare across one.
        let before = self.links.range(..place).next_back().filter(|(_, link)| link.losses == losses);
        if let Some((earlier, link)) = before.filter(|(_, link)| link.after != change.before) {
            let (found, left) = (describe(change.before), describe(link.after));
            let (index, shard) = (earlier.index, link.shard);
            let what = format!("is the odd replica: it finds {found}, but index {index} of {shard} has left {left}");
            return Some((Invariant::Applied, what));
        }
        let time_before = before.map(|(_, link)| link.time);
        let has_moved = before.is_some_and(|(earlier, _)| rows.has_moved(&change.key, *earlier, place));
        let (was_locked, is_locked) = (before.is_some_and(|(_, link)| link.is_locked), change.is_locked);
        let is_new = self.links.last_key_value().is_none_or(|(last, _)| *last < place);
        let link =
            self.links.entry(place).or_insert(Link { shard, losses, time, after, is_locked, reports: Vec::new() });
        link.reports.push((replica, after.hash));
        if !is_new {
            return None;
        }
        match time_before {
            None => (self.ids, self.written) = (BTreeMap::new(), None),
            Some(earlier) if has_moved => self.ids.values_mut().for_each(|at| *at = time.saturating_sub(earlier - *at)),
            Some(_) => {}
        }
        if let Some(what) = check_lock(change).filter(|_| was_locked) {
            return Some((Invariant::Transactions, what));
        }
        let broken = [
            check_time(change, time_before.filter(|_| !has_moved)),
            check_merge(change, time_before, was_locked),
            self.check_deleted(place, change, rows),
            self.check_id(change),
            self.check_version(change),
        ];
        broken.into_iter().flatten().next().map(|what| (Invariant::Keys, what))
    }

    fn check_deleted(&mut self, place: Place, change: &RowChange, rows: &Rows) -> Option<String> {
        let RowChange { key, epoch, cause, before, after, .. } = change;
        let written = self.written;
        if before.version != after.version {
            self.written = after.version.map(|_| place);
        }
        let mut deletions = rows.deletions(key, written?, Place { is_own: true, ..place });
        match cause {
            RowChangeCause::Merge => None,
            RowChangeCause::RangeTombstoneSweep => {
                deletions.next().is_none().then(|| format!("sweeps {}, which no client deleted", describe(*before)))
            }
            // A deletion from before a quorum loss may have been lost.
            _ => deletions
                .any(|deletion| deletion.losses == epoch.quorum_loss_count())
                .then(|| format!("finds {} after its range was deleted", describe(*before))),
        }
    }

    fn check_version(&mut self, RowChange { cause, before, after, .. }: &RowChange) -> Option<String> {
        if *cause == RowChangeCause::Lock && (before.version, before.expiry) != (after.version, after.expiry) {
            return Some(format!("leaves {} without a write", describe(*after)));
        }
        let (version, highest) = (after.version?, self.highest_version);
        if before.version == after.version && before.bytes != after.bytes {
            let (had, has) = (before.bytes, after.bytes);
            return Some(format!("leaves {has} of the {had} bytes of version {version} without a write: {cause:?}"));
        }
        self.highest_version = highest.max(version);
        match cause {
            RowChangeCause::Write { is_done: true, .. } | RowChangeCause::Transaction { .. } => {
                (version <= highest).then(|| format!("writes version {version} after version {highest}"))
            }
            _ => (before.version != after.version).then(|| format!("sets version {version} without a write")),
        }
    }

    fn check_id(&mut self, RowChange { cause, shard_time_millis: time, .. }: &RowChange) -> Option<String> {
        let (RowChangeCause::Write { id: Some(id), .. } | RowChangeCause::Transaction { id: Some(id) }) = cause else {
            return None;
        };
        let millis = time.saturating_sub(self.ids.insert(*id, *time)?);
        (millis <= REMEMBERED_MILLIS)
            .then(|| format!("applies a write with an id again, {millis} ms after its first try"))
    }
}

/// Returns whether `key` is the row that holds a transaction's decision. That row is locked, and has no value to
/// delete.
pub(super) fn is_primary_lock(key: &[u8]) -> bool {
    key.windows(PRIMARY_LOCK_MARK.len()).any(|part| part == PRIMARY_LOCK_MARK)
}

/// Checks that the content of a locked key changes only when its transaction releases the lock.
fn check_lock(RowChange { cause, before, after, is_locked, .. }: &RowChange) -> Option<String> {
    let is_changed = (before.version, before.expiry) != (after.version, after.expiry);
    let is_settled = matches!(cause, RowChangeCause::Transaction { .. }) && !is_locked;
    (is_changed && !is_settled && *cause != RowChangeCause::Merge)
        .then(|| format!("changes a held key to {}: {cause:?}", describe(*after)))
}

/// Checks that a merge keeps a value and its lock, and leaves no more TTL than remained at the key's last change. A TTL
/// that became shorter is left for the clients to detect.
fn check_merge(change: &RowChange, time_before: Option<u64>, was_locked: bool) -> Option<String> {
    let RowChange { cause, shard_time_millis: time, before, after, is_locked, .. } = change;
    let earlier = time_before.filter(|_| *cause == RowChangeCause::Merge)?;
    let had = before.expiry.map(|expiry| expiry.saturating_sub(earlier));
    let has = after.expiry.map(|expiry| expiry.saturating_sub(*time));
    let is_kept =
        before.version == after.version && was_locked == *is_locked && had.is_some() == has.is_some() && has <= had;
    let (before, after) = (describe(*before), describe(*after));
    (!is_kept).then(|| format!("makes {after} at {time} ms by a merge, of {before} at {earlier} ms or later"))
}

fn check_time(
    RowChange { cause, shard_time_millis: time, before, after, .. }: &RowChange,
    time_before: Option<u64>,
) -> Option<String> {
    if let Some(earlier) = time_before.filter(|earlier| earlier > time) {
        return Some(format!("goes back from the shard's time {earlier} ms to {time} ms"));
    }
    let is_removed = *cause == RowChangeCause::Expiry && before.version.is_some() && after.version.is_none();
    let is_early = before.expiry.is_none_or(|expiry| expiry >= *time);
    (is_removed && is_early).then(|| format!("removes {} as expired at {time} ms", describe(*before)))
}

fn describe(TracedRowSummary { hash, version, expiry, .. }: TracedRowSummary) -> String {
    let until = expiry.map_or(String::new(), |expiry| format!(" until {expiry} ms"));
    match version {
        Some(version) => format!("version {version}{until} (row {hash:016x})"),
        None if hash == 0 => "no row".into(),
        None => format!("no value (row {hash:016x})"),
    }
}

#[cfg(test)]
mod tests {
    use matrixkv::types::{Epoch, KeyRange};

    use super::*;
    use crate::check::{fixtures::*, online::tests::Rig};

    fn apply(keys: &mut Rig<Keys>, replica: u64, index: u64, change: RowChange) -> Found {
        keys.on_event(0, &changed(SHARD, replica, index, change))
    }

    /// Applies `changes` on one replica, and returns the first violation.
    fn check<const N: usize>(changes: [RowChange; N]) -> Option<String> {
        let mut keys = Rig::<Keys>::default();
        (6..).zip(changes).find_map(|(index, change)| apply(&mut keys, 1, index, change)).map(|(_, why)| why)
    }

    #[test]
    fn a_version_rises_over_a_delete_and_a_split() {
        let after_split = |version| {
            let again =
                RowChange { epoch: Epoch { conf_ver: 1, version: 2 }, ..change(WRITE, 0, NO_ROW, value(version)) };
            check([change(WRITE, 0, NO_ROW, value(7)), change(WRITE, 0, value(7), NO_ROW), again])
        };
        assert_eq!(after_split(8), None);
        assert!(after_split(7).unwrap().ends_with("writes version 7 after version 7"));
    }

    #[test]
    fn each_step_of_a_command_finds_the_row_of_the_step_before() {
        let second_finds = |version| {
            let mut keys = Rig::<Keys>::default();
            let changes = [change(WRITE, 0, NO_ROW, value(1)), change(WRITE, 0, value(version), value(2))];
            assert_eq!(apply(&mut keys, 1, 5, change(WRITE, 0, NO_ROW, NO_ROW)), None);
            let (shard, replica) = (SHARD, ReplicaId(1));
            (0..).zip(changes).find_map(|(step, change)| {
                keys.on_event(0, &TraceEvent::RowChanged { shard, replica, index: 6, command: 0, step, change })
            })
        };
        assert_eq!(second_finds(1), None);
        assert!(second_finds(9).unwrap().1.contains("is the odd replica"));
    }

    #[test]
    fn time_goes_on_and_a_value_stays_until_its_expiry() {
        let removed_at = |time| {
            check([change(WRITE, 100, NO_ROW, value(1)), change(RowChangeCause::Expiry, time, value(1), NO_ROW)])
        };
        assert_eq!(removed_at(501), None);
        assert!(removed_at(500).unwrap().contains("as expired"));
        assert!(removed_at(99).unwrap().contains("goes back"));
    }

    #[test]
    fn a_value_keeps_its_length_while_it_keeps_its_version() {
        let rewritten = |bytes| {
            let after = TracedRowSummary { hash: 9, bytes, ..value(1) };
            check([change(WRITE, 0, NO_ROW, value(1)), change(RowChangeCause::Expiry, 0, value(1), after)])
        };
        assert_eq!(rewritten(1), None);
        assert!(rewritten(0).unwrap().contains("0 of the 1 bytes"));
    }

    #[test]
    fn a_merge_moves_a_ttl_to_another_clock() {
        let right = shard(SHARD.0, "", "", 1, Epoch::FIRST.version, &[]);
        let then = |change| {
            let mut keys = Rig::<Keys>::default();
            apply(&mut keys, 1, 6, self::change(WRITE, 400, NO_ROW, value(1)));
            keys.on_event(0, &TraceEvent::ShardFrozen { replica: ReplicaId(1), shard: right.clone() });
            apply(&mut keys, 1, 7, change).map(|(_, why)| why)
        };
        let merge = |expiry| {
            let after = TracedRowSummary { expiry: Some(expiry), ..value(1) };
            RowChange { epoch: Epoch { conf_ver: 1, version: 9 }, ..change(RowChangeCause::Merge, 30, value(1), after) }
        };
        assert_eq!(then(merge(130)), None);
        assert!(then(merge(500)).unwrap().contains("by a merge"));
        assert!(then(change(WRITE, 400, value(1), value(2))).unwrap().contains("is frozen"));
    }

    #[test]
    fn only_values_from_before_a_range_deletion_are_swept() {
        let then = |deleted_at, cause| {
            let mut keys = Rig::<Keys>::default();
            keys.on_event(0, &all_deleted(deleted_at));
            apply(&mut keys, 1, 7, change(WRITE, 0, NO_ROW, value(1)));
            apply(&mut keys, 1, 9, change(cause, 0, value(1), NO_ROW)).map(|(_, why)| why)
        };
        assert_eq!((then(8, RowChangeCause::RangeTombstoneSweep), then(6, WRITE)), (None, None));
        assert_eq!(then(9, RowChangeCause::RangeTombstoneSweep), None, "the deletion itself sweeps the first rows");
        assert!(then(6, RowChangeCause::RangeTombstoneSweep).unwrap().contains("no client deleted"));
        assert!(then(8, WRITE).unwrap().contains("after its range was deleted"));
    }

    #[test]
    fn a_locked_key_changes_only_at_its_release() {
        let locked = || RowChange { is_locked: true, ..change(RowChangeCause::Lock, 0, value(1), value(1)) };
        let then =
            |cause, is_locked| check([locked(), RowChange { is_locked, ..change(cause, 501, value(1), NO_ROW) }]);
        assert_eq!(then(RowChangeCause::Transaction { id: None }, false), None);
        for (cause, is_locked) in
            [(WRITE, false), (RowChangeCause::Expiry, false), (RowChangeCause::Transaction { id: None }, true)]
        {
            assert!(then(cause, is_locked).unwrap().contains("changes a held key"));
        }
        let mut keys = Rig::<Keys>::default();
        apply(&mut keys, 1, 6, locked());
        assert!(keys.model.rows.locked().is_some());
        apply(&mut keys, 1, 7, change(RowChangeCause::Lock, 0, value(1), value(1)));
        assert_eq!(keys.model.rows.locked(), None);
    }

    #[test]
    fn an_id_is_applied_once_in_ten_minutes() {
        let once = RowChangeCause::Write { id: Some([1; 16]), is_done: true };
        let again_at = |time| check([change(once, 1, NO_ROW, value(1)), change(once, time, value(1), value(2))]);
        assert_eq!(again_at(600_002), None);
        assert!(again_at(600_001).unwrap().contains("with an id again"));
    }

    #[test]
    fn the_replica_that_finds_another_row_is_blamed_even_if_it_reports_first() {
        let mut keys = Rig::<Keys>::default();
        apply(&mut keys, 1, 6, change(WRITE, 0, value(1), NO_ROW));
        let (invariant, why) = apply(&mut keys, 2, 7, change(WRITE, 0, value(1), value(3))).unwrap();
        assert!(invariant == Invariant::Applied && why.contains("replica-2 on node0 is the odd replica"), "{why}");
        assert_eq!(apply(&mut keys, 1, 7, change(WRITE, 0, NO_ROW, value(2))), None);
        assert_eq!(keys.check.first_difference(SHARD, 7, [1, 2].map(ReplicaId)), Some(&"k".into()));
    }

    #[test]
    fn a_lost_majority_may_lose_writes_but_repeats_no_version() {
        let after_loss = |version| {
            let mut keys = Rig::<Keys>::default();
            apply(&mut keys, 1, 6, change(WRITE, 9, NO_ROW, value(7)));
            keys.on_event(0, &TraceEvent::RecoveryForced { range: KeyRange::all(), epoch: Epoch::FIRST });
            assert_eq!(apply(&mut keys, 2, 7, change(WRITE, 0, NO_ROW, value(1))), None);
            let epoch = Epoch::FIRST.after_quorum_loss();
            apply(&mut keys, 3, 8, RowChange { epoch, ..change(WRITE, 0, value(1), value(version)) })
        };
        assert_eq!(after_loss(8), None);
        assert!(after_loss(2).is_some());
    }
}
