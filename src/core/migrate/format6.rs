//! Converts the rows and commands of data format 6, which release 0.1.0 wrote.
//!
//! Replicas migrate at different applied indexes, and must be equal when they have applied the same entries:
//! - each key gets the version [`KEY_VERSION`], and each shard has that as its revision;
//! - raft logs keep their bytes, so that the rolling hashes agree. A machine recognises such an entry by its first byte
//!   ([`wrote`]) and applies it with the result that a migration after it would have had (`Machine::apply_format6`);
//! - format 6 had the settings of the cluster in each node's file. Each member of Prophet begins with those of its own
//!   file, and the row [`OWN_SETTINGS`] makes the first leader propose its settings to all.
//!
//! postcard writes a struct as its fields in their order, so a tuple stands for a type of a higher module here. Stored
//! types keep their fields, so the tuples stay right.
//!
//! A row that cannot be decoded is copied as it is. It has the same effect in both builds: most often a quarantine.

use std::{collections::BTreeMap, path::Path};

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::Message;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::{
    config::{ClusterSettings, MERGE_AFTER_IF_MISSING, SPLIT_LOAD_IF_MISSING},
    engine::{
        EngineError, Table, View, group_key,
        old_layout::{self, Convert, Part, Rows},
        stage_key,
    },
    env::Disk,
    types::{
        ClusterId, ClusterVersion, FolderVersion, Incarnation, KeyRange, NodeToken, ReplicaId, Shard, ShardId,
        ShardRoute, StoreId, User,
    },
    wire::{self, CodecError, MemberInfo, RaftMessage, SnapshotId, StoreInfo, StoreState, encode},
};

/// The first byte of each encoded row and command.
const CODEC_VERSION: u8 = 5;

/// The version of each key that format 6 wrote. All later writes get a higher one.
pub(crate) const KEY_VERSION: u64 = 1;

/// The head of such a key's row: a plain one, with the version.
const ROW_HEAD: [u8; 2] = [0, KEY_VERSION as u8];

/// The kind of Prophet's row that is there while the members may have different settings.
pub(crate) const OWN_SETTINGS: u8 = b'f';

/// The version of a migrated cluster. It is fixed, since members that different builds migrate must be equal.
pub const CLUSTER_VERSION: ClusterVersion = ClusterVersion(7);

/// The default interval between heartbeats. It stands for a store's own until its next heartbeat.
const HEARTBEAT_MS: u64 = 10_000;

type Row = (Vec<u8>, Vec<u8>);

/// The content of a file of a data directory.
#[derive(Clone, Debug)]
pub enum Content {
    /// The replicas of a store, and the node's record.
    Store,
    /// The metadata of a member of Prophet, which begins with these settings.
    Prophet(ClusterSettings),
}

impl Content {
    /// The file of a member of Prophet. Format 6 had no row for the settings, so they are those of the node's
    /// configuration. Later keys get the values of a row that lacks them.
    pub fn prophet(configured: &ClusterSettings) -> Content {
        let mut settings = configured.clone();
        settings.merge_after = MERGE_AFTER_IF_MISSING;
        settings.split_load = SPLIT_LOAD_IF_MISSING;
        settings.avoid_leaders = Default::default();
        settings.prefer_leaders = Default::default();
        Content::Prophet(settings)
    }
}

/// A file to migrate.
#[derive(Clone, Debug)]
pub struct DataFile {
    /// The file's name in the data directory.
    pub name: &'static str,
    /// What the file holds.
    pub content: Content,
    /// The size of a segment of the file's journal after the migration.
    pub segment_bytes: usize,
}

/// Whether opening a file has failed only because it has format 6.
pub fn needs_migration(error: &EngineError) -> bool {
    matches!(error, EngineError::Format { found: old_layout::FORMAT, .. })
}

/// Migrates those `files` of `folder` that exist and have format 6. The caller holds the folder's lock. This blocks:
/// call it through [`Disk::offload`].
pub fn migrate<D: Disk>(disk: &D, folder: &Path, files: &[DataFile]) -> Result<(), EngineError> {
    let parts =
        files.iter().map(|file| Part { name: file.name, converter: &file.content, segment_bytes: file.segment_bytes });
    old_layout::copy_files(disk, folder, &parts.collect::<Vec<_>>())
}

/// Whether format 6 wrote this row, log entry or command.
pub(crate) fn wrote(bytes: &[u8]) -> bool {
    bytes.first() == Some(&CODEC_VERSION)
}

/// As [`wire::decode`], also for format 6 where the type has not changed since.
pub(crate) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, CodecError> {
    if !wrote(bytes) {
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
    capacity: u64,
    available: u64,
    shard_count: u64,
    leader_count: u64,
    state: OldState,
    heard_ms_ago: Option<u64>,
}

#[derive(Deserialize)]
enum OldState {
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
    SetStoreState(StoreId, OldState),
    TakeIds(u64),
    PutMember(MemberInfo),
}

/// Bytes, and the sum over the hashes of rows.
type Sums = (u64, u64);

#[derive(Serialize, Deserialize)]
struct OldShard {
    shard: Shard,
    sums: Sums,
    /// The key of a prepared split, its new shard, and the changes left of the key.
    preparation: Option<(Bytes, ShardId, Sums)>,
}

/// The node's record, with its name and its id in Prophet's group at the end.
type Record = (NodeToken, Incarnation, ClusterId, StoreId, Option<String>, Option<ReplicaId>);

/// A group's row: seven numbers, voters, learners, and the machine's row.
type Group = ([u64; 7], Vec<u64>, Vec<u64>, Vec<u8>);

/// A snapshot's message, its id, its stage, and whether the old rows are gone.
type Installation = (RaftMessage, SnapshotId, u64, bool);

impl From<OldState> for StoreState {
    fn from(old: OldState) -> StoreState {
        match old {
            OldState::Up => StoreState::Up,
            OldState::Down => StoreState::Down,
            OldState::Draining => StoreState::Draining,
            OldState::Removed => StoreState::Removed,
        }
    }
}

impl From<OldStore> for StoreInfo {
    fn from(old: OldStore) -> StoreInfo {
        StoreInfo {
            id: old.id,
            node: old.node,
            incarnation: old.incarnation,
            // Its first heartbeat brings the name. Until then an administrator knows it by its address.
            name: old.raft_address.clone(),
            raft_address: old.raft_address,
            client_address: old.client_address,
            build: CLUSTER_VERSION,
            folder: CLUSTER_VERSION,
            labels: old.labels,
            capacity: old.capacity,
            available: old.available,
            shard_count: old.shard_count,
            leader_count: old.leader_count,
            heartbeat_ms: HEARTBEAT_MS,
            state: old.state.into(),
            heard_ms_ago: old.heard_ms_ago,
            ..StoreInfo::default()
        }
    }
}

/// Today's encoding of a command of Prophet's group. The numbers are positions in `prophet::Command`.
pub(crate) fn prophet_command(old: &[u8]) -> Result<Vec<u8>, CodecError> {
    Ok(match decode(old)? {
        OldProphetCommand::Register(store, cuts) => encode(&(0u32, StoreInfo::from(store), cuts)),
        OldProphetCommand::PutStores(all) => encode(&(1u32, all.into_iter().map(StoreInfo::from).collect::<Vec<_>>())),
        OldProphetCommand::PutShards(shards) => encode(&(2u32, shards)),
        OldProphetCommand::SetStoreState(store, state) => encode(&(3u32, store, StoreState::from(state))),
        OldProphetCommand::TakeIds(count) => encode(&(7u32, count)),
        OldProphetCommand::PutMember(member) => encode(&(8u32, member)),
    })
}

impl Convert for Content {
    fn rows<'a>(&'a self, old: &'a View, table: Table) -> Result<Rows<'a>, EngineError> {
        Converter { old, content: self }.rows(table)
    }
}

/// Converts the rows of one file.
#[derive(Clone, Copy)]
struct Converter<'a> {
    old: &'a View,
    content: &'a Content,
}

impl<'a> Converter<'a> {
    /// Today's rows of a table.
    fn rows(self, table: Table) -> Result<Rows<'a>, EngineError> {
        let converted = self.old.scan(table, &[], &[])?.map(move |row| {
            let (key, old) = row?;
            match self.convert(table, &key, &old) {
                Err(EngineError::Damaged(_)) => Ok((key, old.to_vec())),
                new => Ok((key, new?)),
            }
        });
        let added = match (table, self.content) {
            (Table::Data, Content::Prophet(_)) if self.has_metadata()? => Some(own_settings()),
            // With this row a node serves before Prophet has answered: it knows that there are no users.
            (Table::Meta, Content::Store) if self.is_registered()? => {
                Some((b"users".to_vec(), encode(&Vec::<User>::new())))
            }
            _ => None,
        };
        Ok(Box::new(converted.chain(added.map(Ok))))
    }

    /// A node that has not registered may yet join a cluster with users.
    fn is_registered(&self) -> Result<bool, EngineError> {
        let row = self.old.get(Table::Meta, b"node")?;
        Ok(row.is_some_and(|row| decode(&row).is_ok_and(|(_, _, _, store, ..): Record| !store.is_none())))
    }

    /// False for a member that waits for its first snapshot.
    fn has_metadata(&self) -> Result<bool, EngineError> {
        let row = self.old.get(Table::Group, &group_key(ShardId::METADATA))?;
        Ok(row.is_some_and(|row| decode(&row).is_ok_and(|(.., machine): Group| !machine.is_empty())))
    }

    fn convert(&self, table: Table, key: &[u8], old: &[u8]) -> Result<Vec<u8>, EngineError> {
        Ok(match (table, self.content) {
            (Table::Log | Table::Hard | Table::Tombstone | Table::Heads, _) => old.to_vec(),
            (Table::Data | Table::Stage, Content::Store) => [&ROW_HEAD, old].concat(),
            (Table::Data | Table::Stage, Content::Prophet(_)) => match key.first() {
                Some(b's') => encode(&StoreInfo::from(decode::<OldStore>(old)?)),
                Some(b'm') => encode(&decode::<MemberInfo>(old)?),
                _ => encode(&decode::<Shard>(old)?),
            },
            // An empty row stands for an unknown range, and stays empty.
            (Table::Garbage, _) => encode(&decode::<KeyRange>(old)?),
            (Table::Group, _) => self.group(decode(old)?)?,
            (Table::Install, _) => self.installation(decode(old)?)?,
            (Table::Meta, _) => match key {
                b"node" => record(old)?,
                b"book" => address_book(old)?,
                _ => old.to_vec(),
            },
        })
    }

    fn group(&self, (numbers, voters, learners, old): Group) -> Result<Vec<u8>, EngineError> {
        let machine = match self.content {
            Content::Store => self.shard(&old, |range| self.growth(Table::Data, &range.start, &range.end, 0)),
            Content::Prophet(settings) => self.metadata(&old, settings),
        };
        let machine = match machine {
            // A replica without data has an empty row. A damaged one keeps its id for its removal.
            Err(EngineError::Damaged(_)) => old,
            new => new?,
        };
        Ok(encode(&(numbers, voters, learners, machine)))
    }

    /// A shard's row, with its revision. A split of format 6 counts its rows when it is applied, and needs no changes.
    fn shard(
        &self,
        old: &[u8],
        growth: impl FnOnce(&KeyRange) -> Result<u64, EngineError>,
    ) -> Result<Vec<u8>, EngineError> {
        let mut row: OldShard = decode(old)?;
        row.sums.1 = row.sums.1.wrapping_add(growth(&row.shard.range)?);
        row.preparation = row.preparation.map(|(key, shard, _)| (key, shard, Sums::default()));
        Ok(encode(&(row, KEY_VERSION)))
    }

    fn metadata(&self, old: &[u8], settings: &ClusterSettings) -> Result<Vec<u8>, EngineError> {
        let (cluster, next_id, content): (ClusterId, u64, u64) = decode(old)?;
        let (key, row) = own_settings();
        let content = content.wrapping_add(self.growth(Table::Data, &[], &[], 0)?).wrapping_add(hash(&key, &row));
        Ok(encode(&(cluster, next_id, CLUSTER_VERSION, settings, content)))
    }

    /// The rows of the snapshot are staged, and some may be in their place once the old ones are gone.
    fn installation(&self, (mut head, id, stage, is_cleared): Installation) -> Result<Vec<u8>, EngineError> {
        let damaged = |error: protobuf::ProtobufError| EngineError::Damaged(error.to_string());
        let mut message = Message::parse_from_bytes(&head.message).map_err(damaged)?;
        let (rolling, old): (u64, Vec<u8>) = decode(&message.get_snapshot().data)?;
        let machine = self.shard(&old, |range| {
            let start = stage_key(stage, &[]);
            let staged = self.growth(Table::Stage, &start, &stage_key(stage + 1, &[]), start.len())?;
            let moved = if is_cleared { self.growth(Table::Data, &range.start, &range.end, 0)? } else { 0 };
            Ok(staged.wrapping_add(moved))
        })?;
        message.mut_snapshot().data = encode(&(rolling, machine)).into();
        head.message = message.write_to_bytes().map_err(damaged)?.into();
        Ok(encode(&(head, id, stage, is_cleared)))
    }

    /// The change of the sum over the hashes of these rows, whose keys begin at byte `key_at`. A new count in place of
    /// a change would hide rows that contradict their replica's sums.
    fn growth(&self, table: Table, start: &[u8], end: &[u8], key_at: usize) -> Result<u64, EngineError> {
        self.old.scan(table, start, end)?.try_fold(0u64, |sum, row| {
            let (key, old) = row?;
            let (new, key) = (self.convert(table, &key, &old)?, &key[key_at..]);
            Ok(sum.wrapping_add(hash(key, &new)).wrapping_sub(hash(key, &old)))
        })
    }
}

/// The hash of a row, in the sums of a shard and in those of Prophet.
fn hash(key: &[u8], row: &[u8]) -> u64 {
    xxh3_64_with_seed(row, xxh3_64(key))
}

fn own_settings() -> Row {
    ([&[OWN_SETTINGS][..], &0u64.to_be_bytes()].concat(), encode(&()))
}

/// The node's record. Its membership is encoded as an `Option`. No other node has heard of a version of this folder.
fn record(old: &[u8]) -> Result<Vec<u8>, CodecError> {
    let (node, incarnation, cluster, store, name, member): Record = decode(old)?;
    let (versions, prophet_batches) = (Vec::<FolderVersion>::new(), 0u64);
    Ok(encode(&(node, incarnation, versions, cluster, store, name, member, prophet_batches, CLUSTER_VERSION)))
}

fn address_book(old: &[u8]) -> Result<Vec<u8>, CodecError> {
    let (stores, members, routes): (BTreeMap<StoreId, OldStore>, Vec<MemberInfo>, Vec<ShardRoute>) = decode(old)?;
    let stores: BTreeMap<_, _> = stores.into_iter().map(|(id, store)| (id, StoreInfo::from(store))).collect();
    let versions = BTreeMap::<NodeToken, FolderVersion>::new();
    Ok(encode(&(stores, members, routes, None::<ClusterSettings>, CLUSTER_VERSION, versions)))
}
