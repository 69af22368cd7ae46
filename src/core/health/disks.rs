//! Disk problems: corrupt values and files, and stores that are too full to replicate.

use std::collections::BTreeSet;

use super::{HealthPoll, format_list};
use crate::{
    types::{ShardId, StoreId, abbreviate_key},
    wire::{DiskReport, Problem, ProblemCode, RepairState, Severity},
};

const DELETE_LOST_COMMAND: &str = "`matrixkv ctl verify --delete-lost`";

fn new_problem(code: ProblemCode, severity: Severity, what: String, under_way: &str, remedy: String) -> Problem {
    Problem { code, severity, what, since_ms: None, under_way: under_way.into(), remedy }
}

fn format_keys<'a>(keys: impl IntoIterator<Item = &'a [u8]>) -> String {
    format_list(&keys.into_iter().map(|key| format!("\"{}\"", abbreviate_key(key))).collect::<Vec<_>>())
}

impl HealthPoll {
    /// Whether the disk of `store` allows its replica of `shard` to append and apply entries. The disk report is needed
    /// because the shard's leader does not notice a stalled follower while there are no writes.
    pub(super) fn disk_allows_replication(&self, store: StoreId, shard: ShardId) -> bool {
        let is_stalled = |disk: &DiskReport| disk.stalled_shards.iter().any(|(stalled, _)| *stalled == shard);
        self.disk_reports.get(&store).is_none_or(|disk| !disk.is_dropping_raft_entries && !is_stalled(disk))
    }

    pub(super) fn disk_problems(&self) -> Vec<Problem> {
        let named =
            self.disk_reports.values().filter_map(|disk| Some((self.stores.get(&disk.store)?.0.full_name(), disk)));
        let store_problems = named.flat_map(|(name, disk)| {
            [corrupt_values_problem, corrupt_file_problem, dropped_entries_problem, past_corruption_problem]
                .map(|check| check(&name, disk))
        });
        self.lost_value_problems().into_iter().chain(store_problems.flatten()).collect()
    }

    /// Reports the values that are corrupt on all replicas, and the shards that have stalled on such a value.
    fn lost_value_problems(&self) -> Vec<Problem> {
        let keys = self.disk_reports.values().flat_map(|disk| &disk.corrupt_keys);
        let lost: BTreeSet<&[u8]> =
            keys.filter(|(_, repair_state)| *repair_state >= RepairState::Lost).map(|(key, _)| &key[..]).collect();
        let stalls = self.disk_reports.values().flat_map(|disk| &disk.stalled_shards);
        let stopped: BTreeSet<_> = stalls.filter(|(_, key)| lost.contains(&key[..])).collect();
        let mut problems = Vec::new();
        // If a node has quarantined files, advise searching them by hand. The automatic repair does not read the WAL of
        // those files, so the lost values may still be there.
        let search_advice = if self.disk_reports.values().any(|disk| disk.has_quarantined_files) {
            "; first look for them in the files that were set aside, with `matrixkv inspect --rows`"
        } else {
            ""
        };
        for (shard, key) in stopped {
            let what =
                format!("{shard} has stopped: a write needs the value of {}, which is lost", format_keys([&key[..]]));
            let remedy = format!("{DELETE_LOST_COMMAND} lets it go on as if the lost keys were missing{search_advice}");
            problems.push(new_problem(
                ProblemCode::ValuesLost,
                Severity::Outage,
                what,
                "nothing, since no replica has a copy",
                remedy,
            ));
        }
        if !lost.is_empty() {
            let what = format!("the values of {} are damaged on all their replicas", format_keys(lost));
            let remedy =
                format!("overwrite these keys, from a backup if you have one, or {DELETE_LOST_COMMAND}{search_advice}");
            problems.push(new_problem(
                ProblemCode::ValuesLost,
                Severity::Outage,
                what,
                "requests that need these values fail",
                remedy,
            ));
        }
        problems
    }
}

/// Reports a store's corrupt values that another replica may still be able to repair.
fn corrupt_values_problem(name: &str, disk: &DiskReport) -> Option<Problem> {
    let repairable: Vec<_> = disk
        .corrupt_keys
        .iter()
        .filter(|(_, repair_state)| *repair_state < RepairState::Lost)
        .map(|(key, _)| &key[..])
        .collect();
    (!repairable.is_empty()).then(|| {
        let what = format!(
            "{name} has {} damaged values, such as those of {}",
            disk.corrupt_value_count,
            format_keys(repairable)
        );
        let remedy = "if it lasts, start the nodes with the other replicas, repair their connections, or look for read \
                      errors of their disks";
        new_problem(
            ProblemCode::ValuesDamaged,
            Severity::Risk,
            what,
            "it fetches them from other replicas",
            remedy.into(),
        )
    })
}

fn corrupt_file_problem(name: &str, disk: &DiskReport) -> Option<Problem> {
    let blocker_text = disk
        .quarantine_refusal_reason
        .as_ref()
        .map(|blocker| format!("; it keeps it for now: {blocker}"))
        .unwrap_or_default();
    let what = format!("{name} has a damaged file: {}{blocker_text}", disk.corrupt_file.as_ref()?);
    let under_way = "it reads the file again, and rewrites it if it can. Otherwise it sets its files aside and is \
                     refilled, once the other nodes have verified a majority without it";
    let remedy = "bring all other nodes into service, and overwrite or delete the keys that are reported as lost; \
                  if several nodes have damaged files, follow \"Take files back\" in docs/disasters.md";
    Some(new_problem(ProblemCode::FileDamaged, Severity::Risk, what, under_way, remedy.into()))
}

fn dropped_entries_problem(name: &str, disk: &DiskReport) -> Option<Problem> {
    let under_way = "it takes a snapshot of each shard that has become smaller, if three times that shard and a \
                     quarter of its reserve are free";
    let remedy = "give its disk more space; deleting keys helps only while a majority takes entries, and once that \
                  much is free";
    disk.is_dropping_raft_entries.then(|| {
        let what = format!("{name} drops the entries of its leaders: less than half of its disk-reserve is free");
        new_problem(ProblemCode::DiskFull, Severity::Risk, what, under_way, remedy.into())
    })
}

/// Reports past corruption: repaired values and quarantined files. Recurring corruption indicates a failing disk.
fn past_corruption_problem(name: &str, disk: &DiskReport) -> Option<Problem> {
    if let (true, Some(reason), None) =
        (disk.has_quarantined_files, &disk.quarantine_refusal_reason, &disk.corrupt_file)
    {
        let what = format!("{name} keeps files that it has set aside, since {reason}");
        let remedy = "`matrixkv inspect DIR/damaged-N.store.redb --rows` prints their rows; move `damaged-*` out of its \
                      data folder, and keep them until you know that no write is missing";
        return Some(new_problem(ProblemCode::DamageRepaired, Severity::Notice, what, "", remedy.into()));
    }
    let code = if disk.has_quarantined_files { ProblemCode::FilesAside } else { ProblemCode::DamageRepaired };
    let (what, under_way) = if disk.has_quarantined_files {
        (format!("{name} has set damaged files aside"), "they are removed when the cluster is healthy and verified")
    } else if disk.repaired_value_count > 0 {
        (format!("{name} has repaired {} damaged values since its start", disk.repaired_value_count), "")
    } else {
        return None;
    };
    let remedy = format!("if damage keeps coming, its disk is failing: `matrixkv ctl drain {}`", disk.store.0);
    Some(new_problem(code, Severity::Notice, what, under_way, remedy))
}
