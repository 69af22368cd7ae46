//! Converts the rows and commands of data format 6, which release 0.1.0 wrote.
//!
//! Replicas are migrated at different applied indexes, but must be identical once they have applied the same entries:
//! - every key gets the version [`MIGRATED_KEY_VERSION`], which also becomes the revision of every shard;
//! - raft logs are not rewritten, so that the rolling hashes still match. A state machine recognizes an old entry by
//!   its first byte ([`is_format6`]), and applies it as if the migration had run after that entry
//!   (`Machine::apply_format6`);
//! - format 6 kept the cluster settings in each node's configuration file. Each Prophet member starts with the settings
//!   from its own file, and the row [`UNSYNCED_SETTINGS_MARKER_PREFIX`] makes the first leader replicate its settings
//!   to the others.
//!
//! postcard encodes a struct as its fields in order, so tuples stand in for the types of higher modules here. The
//! tuples stay valid because the fields of stored types never change.
//!
//! A row that cannot be decoded is copied unchanged. It has the same effect as in the old build, which is usually to
//! quarantine the replica.

use std::{collections::BTreeMap, path::Path};

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::Message;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::{
    config::{ClusterSettings, MERGE_AFTER_IF_MISSING, SPLIT_LOAD_IF_MISSING},
    engine::{
        EngineError, OLD_LAYOUT_FORMAT, Table, View, group_key,
        old_layout::{self, FileToMigrate, RowConverter, Rows},
        staged_row_key,
    },
    env::Disk,
    types::{
        ClusterId, ClusterVersion, DataDirVersion, Incarnation, KeyRange, NodeToken, ReplicaId, Shard, ShardId,
        ShardRoute, StoreId, User,
    },
    wire::{self, CodecError, MemberInfo, RaftMessage, SnapshotId, StoreInfo, StoreState, encode},
};

/// The first byte of every row and command that format 6 encoded.
const FORMAT6_CODEC_VERSION: u8 = 5;

/// The version assigned to every key that format 6 wrote. All later writes get a higher version.
pub(crate) const MIGRATED_KEY_VERSION: u64 = 1;

/// The header prepended to each migrated value: the tag of a plain row, followed by [`MIGRATED_KEY_VERSION`].
const ROW_HEADER: [u8; 2] = [0, MIGRATED_KEY_VERSION as u8];

/// The key prefix of a marker row in Prophet's metadata, which exists while the members' cluster settings may differ.
pub(crate) const UNSYNCED_SETTINGS_MARKER_PREFIX: u8 = b'f';

/// The cluster version after converting from format 6. It is a fixed value, since Prophet members that are migrated by
/// different builds must end up identical.
pub const CLUSTER_VERSION_AFTER_MIGRATION: ClusterVersion = ClusterVersion(7);

/// The default heartbeat interval in milliseconds, assumed for a migrated store until its next heartbeat.
const DEFAULT_HEARTBEAT_INTERVAL_MS: u64 = 10_000;

type Row = (Vec<u8>, Vec<u8>);

/// The kind of data that an engine file in a data directory holds.
#[derive(Clone, Debug)]
pub enum FileKind {
    /// The file holds a store's shard replicas, and the record of the node's identity.
    Store,
    /// The file holds a Prophet member's metadata. The field has the cluster settings that the migration writes into
    /// it.
    Prophet(ClusterSettings),
}

impl FileKind {
    /// Returns the `FileKind` of a Prophet member's file, with the cluster settings to write into it. Storage format 6
    /// did not store these settings, so they are taken from the node's configuration, `configured`. Settings introduced
    /// after format 6 get the defaults that apply when a stored row omits them.
    pub fn for_prophet_member(configured: &ClusterSettings) -> FileKind {
        let mut settings = configured.clone();
        settings.merge_after = MERGE_AFTER_IF_MISSING;
        settings.split_load = SPLIT_LOAD_IF_MISSING;
        settings.avoid_leaders = Default::default();
        settings.prefer_leaders = Default::default();
        FileKind::Prophet(settings)
    }
}

/// A file to migrate.
#[derive(Clone, Debug)]
pub struct MigrationSourceFile {
    /// The file's name in the data directory.
    pub name: &'static str,
    /// The kind of data in the file.
    pub kind: FileKind,
    /// The WAL segment size in bytes that the file has after the migration.
    pub segment_bytes: usize,
}

/// Returns whether `error` means that a file could not be opened only because it is in format 6.
pub fn needs_migration(error: &EngineError) -> bool {
    matches!(error, EngineError::UnsupportedFormat { found: OLD_LAYOUT_FORMAT, .. })
}

/// Migrates each of `files` in `data_dir` that exists and is in format 6. The caller must hold the data directory's
/// lock. This function blocks, so call it through `Platform::offload`.
pub fn migrate(disk: &dyn Disk, data_dir: &Path, files: &[MigrationSourceFile]) -> Result<(), EngineError> {
    let parts = files.iter().map(|file| FileToMigrate {
        name: file.name,
        converter: &file.kind,
        wal_segment_bytes: file.segment_bytes,
    });
    old_layout::copy_files(disk, data_dir, &parts.collect::<Vec<_>>())
}

/// Returns whether `bytes` is a row, log entry or command encoded by format 6.
pub(crate) fn is_format6(bytes: &[u8]) -> bool {
    bytes.first() == Some(&FORMAT6_CODEC_VERSION)
}

/// Decodes `bytes` in either the current format ([`wire::decode`]) or format 6. The layout of `T` must be the same in
/// both.
pub(crate) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, CodecError> {
    if !is_format6(bytes) {
        return wire::decode(bytes);
    }
    match postcard::take_from_bytes(&bytes[1..]) {
        Ok((value, [])) => Ok(value),
        _ => Err(CodecError::Malformed("a row or command of data format 6".into())),
    }
}

#[derive(Deserialize)]
struct OldStore {
    id: StoreId,
    node: NodeToken,
    incarnation: Incarnation,
    raft_address: String,
    client_address: String,
    labels: Vec<(String, String)>,
    disk_capacity_bytes: u64,
    available_disk_bytes: u64,
    shard_count: u64,
    leader_count: u64,
    state: OldStoreState,
    heartbeat_age_ms: Option<u64>,
}

#[derive(Deserialize)]
enum OldStoreState {
    Up,
    Down,
    Draining,
    Removed,
}

#[derive(Deserialize)]
enum OldProphetCommand {
    Register(OldStore, Vec<Vec<u8>>),
    PutStores(Vec<OldStore>),
    PutShards(Vec<Shard>),
    SetStoreState(StoreId, OldStoreState),
    TakeIds(u64),
    PutMember(MemberInfo),
}

/// A shard's stats in format 6: its size in bytes, and the sum of its row hashes.
type OldShardStats = (u64, u64);

#[derive(Serialize, Deserialize)]
struct OldShard {
    shard: Shard,
    stats: OldShardStats,
    /// A prepared split: the split key, the id of the new shard, and the stats of the changes to keys before the split
    /// key.
    prepared_split: Option<(Bytes, ShardId, OldShardStats)>,
}

/// The node record in format 6. The last two fields are the node's name and its replica id in Prophet's raft group.
type OldNodeRecord = (NodeToken, Incarnation, ClusterId, StoreId, Option<String>, Option<ReplicaId>);

/// A raft group's row in format 6: seven integer fields, the voters, the learners, and the encoded state machine.
type OldGroupRow = ([u64; 7], Vec<u64>, Vec<u64>, Vec<u8>);

/// A raft snapshot that is being installed: its raft message, its id, its staging number, and whether the replica's old
/// rows have been deleted.
type OldSnapshotInstallRecord = (RaftMessage, SnapshotId, u64, bool);

impl From<OldStoreState> for StoreState {
    fn from(old: OldStoreState) -> StoreState {
        match old {
            OldStoreState::Up => StoreState::Up,
            OldStoreState::Down => StoreState::Down,
            OldStoreState::Draining => StoreState::Draining,
            OldStoreState::Removed => StoreState::Removed,
        }
    }
}

impl From<OldStore> for StoreInfo {
    fn from(old: OldStore) -> StoreInfo {
        StoreInfo {
            id: old.id,
            node: old.node,
            incarnation: old.incarnation,
            // Use the address as the store's name until its first heartbeat reports the real one.
            name: old.raft_address.clone(),
            raft_address: old.raft_address,
            client_address: old.client_address,
            supported_cluster_version: CLUSTER_VERSION_AFTER_MIGRATION,
            data_dir_version: CLUSTER_VERSION_AFTER_MIGRATION,
            labels: old.labels,
            disk_capacity_bytes: old.disk_capacity_bytes,
            available_disk_bytes: old.available_disk_bytes,
            shard_count: old.shard_count,
            leader_count: old.leader_count,
            heartbeat_interval_ms: DEFAULT_HEARTBEAT_INTERVAL_MS,
            state: old.state.into(),
            heartbeat_age_ms: old.heartbeat_age_ms,
            ..StoreInfo::default()
        }
    }
}

/// Re-encodes a Prophet command from format 6 in the current format. The integer tags are variant indexes of
/// `prophet::Command`.
pub(crate) fn convert_prophet_command(old: &[u8]) -> Result<Vec<u8>, CodecError> {
    Ok(match decode(old)? {
        OldProphetCommand::Register(store, split_keys) => encode(&(0u32, StoreInfo::from(store), split_keys)),
        OldProphetCommand::PutStores(all) => encode(&(1u32, all.into_iter().map(StoreInfo::from).collect::<Vec<_>>())),
        OldProphetCommand::PutShards(shards) => encode(&(2u32, shards)),
        OldProphetCommand::SetStoreState(store, state) => encode(&(3u32, store, StoreState::from(state))),
        OldProphetCommand::TakeIds(count) => encode(&(7u32, count)),
        OldProphetCommand::PutMember(member) => encode(&(8u32, member)),
    })
}

impl RowConverter for FileKind {
    fn converted_rows<'a>(&'a self, old: &'a View, table: Table) -> Result<Rows<'a>, EngineError> {
        Format6RowConverter { old_file_view: old, file_kind: self }.rows(table)
    }
}

/// Converts the rows of one data file from format 6 to the current format.
#[derive(Clone, Copy)]
struct Format6RowConverter<'a> {
    /// A view of the file in format 6.
    old_file_view: &'a View,
    file_kind: &'a FileKind,
}

impl<'a> Format6RowConverter<'a> {
    /// Returns the rows of `table`, converted to the current format.
    fn rows(self, table: Table) -> Result<Rows<'a>, EngineError> {
        let converted = self.old_file_view.scan(table, &[], &[])?.map(move |row| {
            let (key, old) = row?;
            match self.convert(table, &key, &old) {
                Err(EngineError::CorruptRow(_)) => Ok((key, old.to_vec())),
                new => Ok((key, new?)),
            }
        });
        let added = match (table, self.file_kind) {
            (Table::Data, FileKind::Prophet(_)) if self.has_prophet_metadata()? => Some(unsynced_settings_marker_row()),
            // Add a row with an empty user list to the migrated file. It tells the node that its cluster has no users,
            // so the node can serve clients before it has fetched the list from Prophet.
            (Table::Meta, FileKind::Store) if self.is_registered_as_store()? => {
                Some((b"users".to_vec(), encode(&Vec::<User>::new())))
            }
            _ => None,
        };
        Ok(Box::new(converted.chain(added.map(Ok))))
    }

    /// Returns whether the node has registered as a store. Only a registered node can assume that its cluster has no
    /// users: an unregistered one may still join a cluster that has some.
    fn is_registered_as_store(&self) -> Result<bool, EngineError> {
        let row = self.old_file_view.get(Table::Meta, b"node")?;
        Ok(row.is_some_and(|row| decode(&row).is_ok_and(|(_, _, _, store, ..): OldNodeRecord| !store.is_none())))
    }

    /// Returns whether this Prophet member has metadata. It has none while it waits for its first raft snapshot.
    fn has_prophet_metadata(&self) -> Result<bool, EngineError> {
        let row = self.old_file_view.get(Table::Group, &group_key(ShardId::METADATA))?;
        Ok(row.is_some_and(|row| decode(&row).is_ok_and(|(.., machine): OldGroupRow| !machine.is_empty())))
    }

    fn convert(&self, table: Table, key: &[u8], old: &[u8]) -> Result<Vec<u8>, EngineError> {
        Ok(match (table, self.file_kind) {
            (Table::Log | Table::Hard | Table::Tombstone | Table::Headers, _) => old.to_vec(),
            (Table::Data | Table::Stage, FileKind::Store) => [&ROW_HEADER, old].concat(),
            (Table::Data | Table::Stage, FileKind::Prophet(_)) => match key.first() {
                Some(b's') => encode(&StoreInfo::from(decode::<OldStore>(old)?)),
                Some(b'm') => encode(&decode::<MemberInfo>(old)?),
                _ => encode(&decode::<Shard>(old)?),
            },
            // A row in [`Table::Garbage`] holds a key range to delete, or is empty if the range is unknown. An empty
            // row needs no special case: it fails to decode here, and such rows are copied unchanged.
            (Table::Garbage, _) => encode(&decode::<KeyRange>(old)?),
            (Table::Group, _) => self.convert_group(decode(old)?)?,
            (Table::Install, _) => self.convert_snapshot_install(decode(old)?)?,
            (Table::Meta, _) => match key {
                b"node" => convert_node_record(old)?,
                b"book" => convert_address_book(old)?,
                _ => old.to_vec(),
            },
        })
    }

    fn convert_group(&self, (numbers, voters, learners, old): OldGroupRow) -> Result<Vec<u8>, EngineError> {
        let machine = match self.file_kind {
            FileKind::Store => {
                self.convert_shard(&old, |range| self.checksum_delta(Table::Data, &range.start, &range.end, 0))
            }
            FileKind::Prophet(settings) => self.convert_metadata(&old, settings),
        };
        let machine = match machine {
            // If the state machine does not decode, keep its bytes and still convert the rest of the row. The bytes are
            // empty for a replica without data. For a corrupt replica, the rest of the row holds the replica id that is
            // needed to remove it.
            Err(EngineError::CorruptRow(_)) => old,
            new => new?,
        };
        Ok(encode(&(numbers, voters, learners, machine)))
    }

    /// Converts a shard's metadata row from format 6, and appends the shard's revision to it. If the shard has prepared
    /// a split, this resets the stats of the writes made since the preparation. They are not needed, since a format 6
    /// split counts its rows when it is applied.
    fn convert_shard(
        &self,
        old: &[u8],
        checksum_delta: impl FnOnce(&KeyRange) -> Result<u64, EngineError>,
    ) -> Result<Vec<u8>, EngineError> {
        let mut row: OldShard = decode(old)?;
        row.stats.1 = row.stats.1.wrapping_add(checksum_delta(&row.shard.range)?);
        row.prepared_split = row.prepared_split.map(|(key, shard, _)| (key, shard, OldShardStats::default()));
        Ok(encode(&(row, MIGRATED_KEY_VERSION)))
    }

    fn convert_metadata(&self, old: &[u8], settings: &ClusterSettings) -> Result<Vec<u8>, EngineError> {
        let (cluster, next_id, content): (ClusterId, u64, u64) = decode(old)?;
        let (key, row) = unsynced_settings_marker_row();
        let content =
            content.wrapping_add(self.checksum_delta(Table::Data, &[], &[], 0)?).wrapping_add(row_hash(&key, &row));
        Ok(encode(&(cluster, next_id, CLUSTER_VERSION_AFTER_MIGRATION, settings, content)))
    }

    /// Converts the record of a partly installed raft snapshot from data format 6 to the current format. The snapshot's
    /// rows are in the staging table. If the replica's old rows have been deleted, some of the snapshot's rows may
    /// already have moved to the data table.
    fn convert_snapshot_install(
        &self,
        (mut raft_message, id, staging_number, is_cleared): OldSnapshotInstallRecord,
    ) -> Result<Vec<u8>, EngineError> {
        let corrupt_row = |error: protobuf::ProtobufError| EngineError::CorruptRow(error.to_string());
        let mut message = Message::parse_from_bytes(&raft_message.message).map_err(corrupt_row)?;
        let (rolling, old): (u64, Vec<u8>) = decode(&message.get_snapshot().data)?;
        let machine = self.convert_shard(&old, |range| {
            let start = staged_row_key(staging_number, &[]);
            let staged =
                self.checksum_delta(Table::Stage, &start, &staged_row_key(staging_number + 1, &[]), start.len())?;
            let moved = if is_cleared { self.checksum_delta(Table::Data, &range.start, &range.end, 0)? } else { 0 };
            Ok(staged.wrapping_add(moved))
        })?;
        message.mut_snapshot().data = encode(&(rolling, machine)).into();
        raft_message.message = message.write_to_bytes().map_err(corrupt_row)?.into();
        Ok(encode(&(raft_message, id, staging_number, is_cleared)))
    }

    /// Returns how much the conversion changes the sum of row hashes in a key range. The hashed part of each key starts
    /// at byte `key_offset`. Recomputing the sum instead of adjusting it would hide an existing mismatch between a
    /// replica's rows and its stats.
    fn checksum_delta(&self, table: Table, start: &[u8], end: &[u8], key_offset: usize) -> Result<u64, EngineError> {
        self.old_file_view.scan(table, start, end)?.try_fold(0u64, |sum, row| {
            let (key, old) = row?;
            let new = self.convert(table, &key, &old)?;
            let key = &key[key_offset..];
            Ok(sum.wrapping_add(row_hash(key, &new)).wrapping_sub(row_hash(key, &old)))
        })
    }
}

/// Returns the hash of a row, as it is summed in the checksums of shards and of Prophet's metadata.
fn row_hash(key: &[u8], row: &[u8]) -> u64 {
    xxh3_64_with_seed(row, xxh3_64(key))
}

fn unsynced_settings_marker_row() -> Row {
    ([&[UNSYNCED_SETTINGS_MARKER_PREFIX][..], &0u64.to_be_bytes()].concat(), encode(&()))
}

/// Converts the record of the node's identity from format 6. The Prophet membership is encoded as an `Option`. The list
/// of data directory versions starts empty, since no other node has recorded a version of this directory yet.
fn convert_node_record(old: &[u8]) -> Result<Vec<u8>, CodecError> {
    let (node, incarnation, cluster, store, name, member): OldNodeRecord = decode(old)?;
    let versions = Vec::<DataDirVersion>::new();
    let prophet_batches = 0u64;
    Ok(encode(&(
        node,
        incarnation,
        versions,
        cluster,
        store,
        name,
        member,
        prophet_batches,
        CLUSTER_VERSION_AFTER_MIGRATION,
    )))
}

fn convert_address_book(old: &[u8]) -> Result<Vec<u8>, CodecError> {
    let (stores, members, routes): (BTreeMap<StoreId, OldStore>, Vec<MemberInfo>, Vec<ShardRoute>) = decode(old)?;
    let stores: BTreeMap<_, _> = stores.into_iter().map(|(id, store)| (id, StoreInfo::from(store))).collect();
    let versions = BTreeMap::<NodeToken, DataDirVersion>::new();
    Ok(encode(&(stores, members, routes, None::<ClusterSettings>, CLUSTER_VERSION_AFTER_MIGRATION, versions)))
}
