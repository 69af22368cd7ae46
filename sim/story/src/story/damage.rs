//! The commands that corrupt the rows of a store, and those that print them.

use bytes::Bytes;
use matrixkv::{
    engine::{Batch, Table, group_key, log_key, row_hash},
    raft::ApplyState,
    store::{
        CorruptionStatus, Input, LogSearchResult, RescuedItem, StoredReplica, find_row_in_log, rescue,
        stored_orphaned_ranges,
    },
    types::ShardId,
    wire::{RaftMessage, RepairState, SnapshotId, decode, encode},
};
use protobuf::Message as _;

use super::{Cluster, RIGHT, SHARD};

impl Cluster {
    pub(super) fn damage(&mut self, id: u64, what: &str) {
        let node = self.node(id);
        let mut batch = Batch::new(node.disk.view());
        let row = ApplyState::read(batch.view(), SHARD).unwrap().unwrap();
        let last = batch.scan(Table::Log, &log_key(SHARD, 0), &log_key(RIGHT, 0)).unwrap().last();
        let rubbish = Bytes::from_static(b"rubbish");
        match what {
            "row" => batch.put(Table::Group, group_key(SHARD), rubbish),
            "entry" => batch.put(Table::Log, last.expect("there is an entry").unwrap().0, rubbish),
            "applied" => {
                let row = ApplyState { applied: row.truncated_index - 1, ..row };
                batch.put(Table::Group, group_key(SHARD), encode(&row).into());
            }
            "machine" => {
                // Append a truncated varint: 0x80 announces a further byte.
                let row = ApplyState { machine_metadata: [&row.machine_metadata[..], &[0x80]].concat().into(), ..row };
                batch.put(Table::Group, group_key(SHARD), encode(&row).into());
            }
            "value" => {
                node.is_corrupt = true;
                batch.put(Table::Data, b"z".to_vec(), rubbish);
            }
            "install" => batch.put(Table::Install, group_key(SHARD), rubbish),
            "snapshot" => {
                let row = batch.get(Table::Install, &group_key(SHARD)).unwrap().expect("it is being installed");
                // The row holds the Raft message, the snapshot's id, where its rows are staged, and the install's
                // progress.
                let (mut head, id, stage, is_cleared): (RaftMessage, SnapshotId, u64, bool) = decode(&row).unwrap();
                let mut inner = raft::eraftpb::Message::parse_from_bytes(&head.message).unwrap();
                inner.mut_snapshot().data = rubbish;
                head.message = inner.write_to_bytes().unwrap().into();
                batch.put(Table::Install, group_key(SHARD), encode(&(head, id, stage, is_cleared)).into());
            }
            other => panic!("no such damage: {other}"),
        }
        node.disk.commit(batch);
    }

    pub(super) fn rot(&mut self, id: u64, key: &str) {
        let node = self.node(id);
        node.is_corrupt = true;
        node.disk.rot(key.as_bytes());
    }

    /// Tells store `id` the repair state that its node has determined for its only corrupt value.
    pub(super) fn set_repair_state(&mut self, id: u64, key: &str, fate: &str) {
        let repair_state = match fate {
            "superseded" => RepairState::Superseded,
            "lost" => RepairState::Lost,
            "discarded" => RepairState::Discarded,
            other => panic!("no such fate: {other}"),
        };
        self.input(
            id,
            Input::CorruptValues(
                [(key.to_owned().into(), CorruptionStatus { repair_state, can_overwrite_value: true })].into(),
            ),
        );
    }

    pub(super) fn show_disk(&mut self, id: u64) {
        let view = self.node(id).disk.view();
        let count = |table| view.scan(table, &[], &[]).unwrap().count();
        let [replicas, log, installs, stages, data] =
            [Table::Group, Table::Log, Table::Install, Table::Stage, Table::Data].map(count);
        self.write_line(|| format!("{id} has {replicas} replicas, {log} entries, {installs} installations"));
        self.write_line(|| format!("{id} has {data} rows, and {stages} put aside"));
        for remnant in stored_orphaned_ranges(&view).unwrap() {
            self.write_line(|| format!("{id} keeps the rows of {:?}", remnant.shard.range));
        }
    }

    /// Searches the log of store `id` for the row that store `other` has at `key`, as a repair of that row would.
    pub(super) fn show_copy_in_log(&mut self, id: u64, key: &str, other: u64) {
        let row =
            self.node(other).disk.view().get(Table::Data, key.as_bytes()).unwrap().expect("the store has the key");
        let hash = row_hash(key.as_bytes(), &row);
        let copy = find_row_in_log(&self.node(id).disk.view(), SHARD, key.as_bytes(), hash, &[]).unwrap();
        let found = if copy == LogSearchResult::Found(row) { "a" } else { "no" };
        self.write_line(|| format!("{id} finds {found} copy of {key} in its log"));
    }

    /// Prints the progress that store `id` would report to a replica of `shard` when it cannot supply a copy of `key`.
    pub(super) fn show_progress(&mut self, id: u64, shard: u64, key: &str) {
        let view = self.node(id).disk.view();
        let progress = match StoredReplica::applied_index(&view, ShardId(shard), key.as_bytes()).unwrap() {
            u64::MAX => "past its end".to_owned(),
            index => format!("up to {index}"),
        };
        self.write_line(|| format!("{id} has followed shard-{shard} {progress}"));
    }

    pub(super) fn show_rows(&mut self, id: u64) {
        for shard in self.store(id).status().routes.into_iter().map(|route| route.shard) {
            self.write_line(|| format!("{id} has {} {:?} with {:?}", shard.id, shard.range, shard.peers));
        }
        let view = self.node(id).disk.view();
        let write_row = |row| match row {
            RescuedItem::Row(key, value, _) => {
                self.write_line(|| format!("{id} has {}={}", key.escape_ascii(), value.escape_ascii()));
            }
            other => panic!("{other:?}"),
        };
        rescue(&view, write_row).unwrap();
    }
}
