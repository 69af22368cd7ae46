//! Checks the disks of stopped nodes, using the same code as `matrixkv inspect`. The shard stats (size and checksum)
//! that a replica maintains across applied entries, splits and snapshots must match its stored rows. No two replicas of
//! a store may overlap, and every row must belong to a replica.

use std::{collections::BTreeMap, path::Path};

use matrixkv::{
    engine::{Engine, EngineError, Table, View, group_key},
    raft::ApplyState,
    shard::{KvMachine, Row, ShardStats},
    store::{RescuedItem, inspect, rescue},
    types::{ReplicaId, Shard},
    wire::decode,
};

use super::{Invariant, matching::StoredLogs, prophet_rows::Members};
use crate::{env::SimDisk, show};

/// The database file that holds a simulated node's replicas.
pub const STORE: &str = "/data/matrixkv/store.redb";

/// The store's WAL, which holds the batches since the last checkpoint.
pub const WAL: &str = "/data/matrixkv/store.journal";

/// The file that holds the store's large values.
pub const VALUES: &str = "/data/matrixkv/store.values";

/// Marker file: the node has detected corruption, and has not verified its files since.
pub const CORRUPTION_MARKER: &str = "/data/matrixkv/store.damaged";

/// Marker file: the node will quarantine its files at the next start.
pub const GIVEN_UP: &str = "/data/matrixkv/store.given-up";

/// The database file of a Prophet member.
pub const PROPHET: &str = "/data/matrixkv/prophet.redb";

/// The WAL of Prophet's database file.
pub const PROPHET_WAL: &str = "/data/matrixkv/prophet.journal";

/// The rows of a replica on a stopped node.
struct Rows {
    node: usize,
    replica: ReplicaId,
    machine: KvMachine,
    by_key: BTreeMap<Vec<u8>, ShardStats>,
}

/// The contents of the disks that have been read so far, for comparison with each other.
#[derive(Default)]
struct Disks {
    logs: StoredLogs,
    replicas: Vec<Rows>,
    members: Members,
}

/// Checks each node's disk, compares the disks with each other, and describes all inconsistencies.
pub fn recount_all(disks: impl IntoIterator<Item = (usize, SimDisk)>) -> Vec<(Invariant, String)> {
    let (mut all, mut found) = (Disks::default(), Vec::new());
    for (node, disk) in disks {
        let own = all.add(node, &disk);
        found.extend(own.into_iter().map(|(invariant, why)| (invariant, format!("node{node}: {why}"))));
    }
    let odd = all.replicas.iter().filter_map(|rows| rows.blame(&all.replicas)).map(|why| (Invariant::Applied, why));
    odd.chain(found).chain(all.logs.check().into_iter().map(|why| (Invariant::LogMatching, why))).collect()
}

/// Describes the inconsistencies in a `view` of a store's file.
pub fn inspect_store(node: usize, view: &View) -> Result<Vec<(Invariant, String)>, EngineError> {
    StoredLogs::default().read(node, view)?;
    check(node, view, &mut Vec::new())
}

/// Returns the key of a corrupt value in any replica on `disk`. No node may be running on the disk.
pub fn corrupt_value(disk: &SimDisk) -> Option<String> {
    let rows = Engine::open(&disk.mount(), Path::new(STORE)).and_then(|engine| read(0, &engine.view()));
    if let Err(EngineError::CorruptValue(key)) = rows { Some(show::bytes(&key)) } else { None }
}

impl Disks {
    /// Reads the disk of `node`, and describes the inconsistencies within it.
    fn add(&mut self, node: usize, disk: &SimDisk) -> Vec<(Invariant, String)> {
        disk.revive();
        let (mount, mut found) = (disk.mount(), Vec::new());
        for file in [STORE, PROPHET].into_iter().filter(|file| disk.has_file(file)) {
            let looked = Engine::open(&mount, Path::new(file)).and_then(|engine| {
                let view = engine.view();
                self.logs.read(node, &view)?;
                if file == STORE { check(node, &view, &mut self.replicas) } else { self.members.check(node, &view) }
            });
            let unread = |error| vec![(Invariant::Applied, format!("{file} cannot be read: {error}"))];
            found.extend(looked.unwrap_or_else(unread));
        }
        disk.fence();
        found
    }
}

fn check(node: usize, view: &View, replicas: &mut Vec<Rows>) -> Result<Vec<(Invariant, String)>, EngineError> {
    let own = read(node, view)?;
    let miscounted: Vec<_> = own.iter().filter_map(Rows::miscount).map(|why| (Invariant::Applied, why)).collect();
    let machines: Vec<_> = own.iter().map(|rows| rows.machine.clone()).collect();
    replicas.extend(own);
    if !miscounted.is_empty() {
        return Ok(miscounted);
    }
    let mut faults = inspect(view)?.inconsistencies;
    if faults.is_empty() {
        faults.extend(check_rescue(view, &machines)?);
    }
    Ok(faults.into_iter().map(|why| (Invariant::Ranges, why)).collect())
}

/// Checks that `matrixkv inspect` rescues every value of these replicas, and reports all other rows as doubtful.
/// Replicas with range deletions may omit values, because their rows do not show which values a deletion covers.
fn check_rescue(view: &View, machines: &[KvMachine]) -> Result<Option<String>, EngineError> {
    let mut left = BTreeMap::new();
    for range in machines.iter().map(|machine| &machine.shard().range) {
        for row in view.scan(Table::Data, &range.start, &range.end)? {
            let (key, row) = row?;
            left.extend(Row::decode(&row)?.content.map(|content| (key, (content.value, content.expiry.is_some()))));
        }
    }
    let mut wrong = None;
    rescue(view, |rescued| {
        if let RescuedItem::Row(key, value, ttl) = rescued
            && left.remove(&key) != Some((value, ttl.is_some()))
        {
            wrong = Some(key);
        }
    })?;
    left.retain(|key, _| !machines.iter().any(|own| own.has_deleted_ranges() && own.shard().range.contains(key)));
    let wrong =
        wrong.map(|key| format!("a rescue gives a value or a TTL of {} that no replica has", show::bytes(&key)));
    Ok(wrong.or_else(|| left.keys().next().map(|key| format!("a rescue lacks the value of {}", show::bytes(key)))))
}

/// Reads the rows of all initialised replicas, except those that are installing a snapshot.
fn read(node: usize, view: &View) -> Result<Vec<Rows>, EngineError> {
    let mut replicas = Vec::new();
    for row in view.scan(Table::Group, &[], &[])? {
        let row: ApplyState = decode(&row?.1)?;
        if !row.is_initialised() {
            continue;
        }
        let machine = KvMachine::decode(&row.machine_metadata)?;
        let Shard { id, range, .. } = machine.shard();
        if view.get(Table::Install, &group_key(*id))?.is_some() {
            continue;
        }
        let rows = view.scan(Table::Data, &range.start, &range.end)?;
        let sums = rows.map(|row| row.map(|(key, value)| (key.clone(), ShardStats::from_row(&key, &value))));
        replicas.push(Rows { node, replica: row.replica, by_key: sums.collect::<Result<_, _>>()?, machine });
    }
    Ok(replicas)
}

impl Rows {
    /// Describes the mismatch between the replica's shard stats and its stored rows, if any.
    fn miscount(&self) -> Option<String> {
        let (counted, rows) =
            (self.machine.stats(), self.by_key.values().copied().fold(ShardStats::default(), ShardStats::plus));
        let (replica, shard) = (self.replica, self.machine.shard().id);
        (counted != rows)
            .then(|| format!("{replica} of {shard} has counted {counted:?}, but its rows add up to {rows:?}"))
    }

    /// Locates a mismatch between this replica's stats and its rows. Describes the first key that differs from a peer
    /// whose rows do match the same stats.
    fn blame(&self, all: &[Rows]) -> Option<String> {
        self.miscount()?;
        let shard = self.machine.shard().id;
        let is_peer =
            |other: &&Rows| other.machine.shard().id == shard && other.machine.stats() == self.machine.stats();
        let healthy = all.iter().filter(is_peer).find(|other| other.miscount().is_none())?;
        let keys = self.by_key.keys().chain(healthy.by_key.keys());
        let key = keys.filter(|key| self.by_key.get(*key) != healthy.by_key.get(*key)).min()?;
        let how = match (self.by_key.contains_key(key), healthy.by_key.contains_key(key)) {
            (false, _) => "lacks the row of",
            (_, false) => "has a row that is not on",
            _ => "has another row than",
        };
        let (key, odd, other) = (show::bytes(key), self.name(), healthy.name());
        Some(format!("{shard}, key {key}: {odd} is the odd replica: it {how} {other}"))
    }

    fn name(&self) -> String {
        format!("{} on node{}", self.replica, self.node)
    }
}
