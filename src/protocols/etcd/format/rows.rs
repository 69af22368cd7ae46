//! The rows that store etcd keyspaces. Data directories and backups contain them, so their keys and field numbers must
//! never change.
//!
//! Every row key begins with [`RESERVED_RANGE_START`]. For a keyspace, this is followed by `s`, the keyspace's name, a
//! zero byte and one of these suffixes:
//!
//! | suffix | row | value |
//! |---|---|---|
//! | `j` lease key | attachment | empty; records that the key is attached to the lease, and may lag behind the log |
//! | `k` key | current | a [`KeyValue`] without its key; may lag behind the log |
//! | `l` revision | log | the [`LogRow`] that ends at this revision |
//! | `m` | head | the [`Head`]; sorts right after the log, so both are usually in one shard and one scan |
//! | `n` lease | lease | a [`LeaseRow`], with the TTL and an optional checkpoint |
//! | `o` | applier | the id of the sequencer that may write or remove rows other than the head and leases |
//! | `p` revision commits number | part | a [`LogRow`] with some of the events of a large revision |
//! | `q` | legacy fence | the applier's fencing token, from before there were lanes |
//! | `q` lane | lane | the applier's fencing token; one row per lane lets many writes run concurrently |

use bytes::{BufMut, Bytes};
use matrixkv_base::types::KeyRange;
pub use matrixkv_base::types::reserved::{
    RESERVED_RANGE_MARKER_VALUE, RESERVED_RANGE_START, default_keyspace_owner_key, is_reserved_key, keyspaces_range,
};
use prost::Message;

use super::{
    error::{Error, ErrorCause},
    proto::{Event, KeyValue},
};

/// The number of fence rows per keyspace, and thus the number of transactions that can copy the log to the per-key rows
/// concurrently. Each such transaction is conditional on the fencing token in a fence row of its own.
const FENCE_ROWS_PER_KEYSPACE: u8 = 32;

/// The amount by which a restore raises a keyspace's revision, so that no client mistakes data that it cached before
/// the restore for up to date.
pub const RESTORE_REVISION_BUMP: i64 = 1_000_000_000;

/// Returns the key of the row that records whether the keyspaces have been repaired after a restore from volume
/// snapshots. It holds the number of the last restore whose repair is complete. During a repair it holds a zero
/// followed by a random number that identifies the attempt. The row is absent if the cluster was never restored.
pub fn repair_status_key() -> Bytes {
    [RESERVED_RANGE_START, b"r"].concat().into()
}

/// Returns whether `key` and `value` form a valid row of some keyspace. Such a row proves that the etcd layer's key
/// range is reserved, even if a recovery or a rescue has lost the row at [`RESERVED_RANGE_START`] that records the
/// reservation.
pub fn is_keyspace_row(key: &[u8], value: &[u8]) -> bool {
    let Some(name) = RowKeyBuilder::keyspace_of(key) else { return false };
    let Some((kind, rest)) = key[RowKeyBuilder::for_keyspace(name).prefix.len()..].split_first() else { return false };
    match (kind, rest.len()) {
        (b'j', 9..) => value.is_empty(),
        (b'k', 1..) => KeyValue::decode(value).is_ok_and(|kv| (2..=kv.mod_revision).contains(&kv.create_revision)),
        (b'l', 8) => LogRow::decode(value).is_ok_and(|row| rest == row.last.to_be_bytes()),
        (b'm', 0) => Head::decode_row(Some(&Bytes::copy_from_slice(value))).is_ok(),
        (b'n', 8) => LeaseRow::decode(value).is_ok_and(|lease| rest == lease.id.to_be_bytes()),
        (b'o' | b'q', 0) | (b'q', 1) => value.len() == size_of::<u64>(),
        (b'p', 24) => LogRow::decode(value).is_ok_and(|part| !part.events.is_empty()),
        _ => false,
    }
}

/// The metadata row of a keyspace, with its latest, applied and compacted revisions. Each commit replaces this row with
/// a compare-and-swap.
#[derive(Clone, PartialEq, Message)]
pub struct Head {
    /// The latest committed revision.
    #[prost(int64, tag = 1)]
    pub revision: i64,
    /// The compacted revision. Earlier revisions cannot be read.
    #[prost(int64, tag = 2)]
    pub compacted: i64,
    /// The revision up to which the event log has been applied to the per-key rows, which hold each key's contents and
    /// lease attachment. A key's rows are up to date unless it has an event after this revision.
    #[prost(int64, tag = 3)]
    pub applied: i64,
    /// The random id of the current sequencer (the task that orders a keyspace's writes), or zero if there is none.
    #[prost(uint64, tag = 4)]
    pub sequencer: u64,
    /// The number of commits so far, including those that added no revision.
    #[prost(uint64, tag = 5)]
    pub commits: u64,
    /// The revision up to which the next automatic compaction will compact.
    #[prost(int64, tag = 6)]
    pub next_compaction: i64,
    /// The time in milliseconds since `next_compaction` was set to the keyspace's latest revision. Each commit adds the
    /// time elapsed, and the compaction is due when this reaches the retention period.
    #[prost(uint64, tag = 7)]
    pub next_compaction_age_ms: u64,
    /// Whether a restore, an import or a deletion of the keyspace is in progress. A closed keyspace serves no requests.
    #[prost(bool, tag = 8)]
    pub is_closed: bool,
    /// Identifies the keyspace's contents. An admin tool that replaces them picks a new generation, which makes nodes
    /// drop their caches. After a restore from volume snapshots, the generation is the number of that restore.
    #[prost(uint64, tag = 9)]
    pub generation: u64,
    /// The id of the node that runs the sequencer, or zero if there is none.
    #[prost(uint64, tag = 10)]
    pub node: u64,
    /// The highest revision that the keyspace had before an admin tool last replaced its contents. Clients may have
    /// seen it, so a restore must continue above it.
    #[prost(int64, tag = 11)]
    pub former_revision: i64,
    /// The random id of the keyspace's lease clock, which advances only while lease timers are running. Stored lease
    /// expiry times (checkpoints) are readings of that clock, so they are valid only while this id is unchanged. Admin
    /// tools, the repair after a restore, and nodes with checkpoints disabled all write zero here, which invalidates
    /// the checkpoints.
    #[prost(uint64, tag = 12)]
    pub lease_clock: u64,
    /// The reading of the keyspace's lease clock, in milliseconds. The clock advances only while lease timers are
    /// running, and restarts at zero whenever [`Self::lease_clock`] gets a new id.
    #[prost(uint64, tag = 13)]
    pub lease_time: u64,
}

impl Head {
    /// Returns the metadata of a keyspace that has never been written.
    pub fn empty() -> Head {
        Head { revision: 1, applied: 1, ..Head::default() }
    }

    /// Decodes and validates a head (metadata) row. A missing row yields the head of an empty keyspace.
    pub fn decode_row(row: Option<&Bytes>) -> Result<Head, Error> {
        let Some(row) = row else { return Ok(Head::empty()) };
        let head = Head::decode(row.clone()).ok();
        let is_valid = |head: &Head| (1..=head.revision).contains(&head.applied) && head.compacted <= head.revision;
        head.filter(is_valid).ok_or_else(|| Error::corrupt("the head row is malformed"))
    }

    /// Returns whether no key was ever written to the keyspace, and no admin tool has closed it.
    pub fn is_open_and_never_written(&self) -> bool {
        self.revision == 1 && !self.is_closed
    }

    /// Returns `self`, or fails with [`ErrorCause::KeyspaceClosed`] if an admin tool has closed the keyspace.
    pub(crate) fn ensure_keyspace_open(self) -> Result<Head, Error> {
        if self.is_closed { Err(ErrorCause::KeyspaceClosed.into()) } else { Ok(self) }
    }

    /// Returns whether these two versions of a keyspace's metadata row cannot belong to the same commit history,
    /// because one has a higher revision without having more commits.
    pub(crate) fn has_diverged_from(&self, other: &Head) -> bool {
        self.revision != other.revision && self.revision.cmp(&other.revision) != self.commits.cmp(&other.commits)
    }

    /// Returns the highest revision that the keyspace has ever had, including before its contents were last replaced.
    pub fn highest_revision(&self) -> i64 {
        self.revision.max(self.former_revision)
    }

    /// Returns the keyspace's metadata after a restore, and a log row without events that covers the skipped revisions.
    /// The revision jumps far ahead, so that no client mistakes its cache for up to date. `replaced` is the highest
    /// revision of the keyspace being overwritten, which may itself come from a restore of the same backup.
    pub fn after_restore_revision_bump(&self, replaced: i64) -> (Head, LogRow) {
        let revision = self.highest_revision().max(replaced) + RESTORE_REVISION_BUMP;
        let applied = self.applied;
        let commits = self.commits + 1;
        let head = Head { revision, compacted: revision, applied, commits, ..Head::default() };
        (head, LogRow { after: self.revision, last: revision, ..LogRow::default() })
    }
}

/// The stored state of a lease.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct LeaseRow {
    /// The granted TTL, in seconds.
    #[prost(int64, tag = 1)]
    pub ttl: i64,
    /// The lease id.
    #[prost(int64, tag = 2)]
    pub id: i64,
    /// The stored expiry time, if any. A keep-alive extends the lease beyond it, and so must remove it before being
    /// acknowledged.
    #[prost(message, optional, tag = 3)]
    pub checkpoint: Option<LeaseCheckpoint>,
}

/// The stored time at which a lease expires unless it is renewed. A checkpoint keeps a failover from resetting the TTL.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct LeaseCheckpoint {
    /// The id of the clock against which this checkpoint's expiry time is measured. The checkpoint is valid only while
    /// this equals the id of the keyspace's current clock, [`Head::lease_clock`].
    #[prost(uint64, tag = 1)]
    pub clock: u64,
    /// The time at which the lease expires, in milliseconds on the keyspace's lease clock, [`Head::lease_time`].
    #[prost(uint64, tag = 2)]
    pub deadline: u64,
    /// The number of rollbacks (restores and recoveries) that the shards of the lease and of its keyspace's metadata
    /// had undergone when this checkpoint (the lease's persisted expiry time) was written. The checkpoint is valid only
    /// while that number is unchanged, because a rollback may bring back a checkpoint that a keep-alive had removed.
    #[prost(uint64, tag = 3)]
    pub rollbacks: u64,
}

/// One stored entry of a keyspace's event log. It holds the events of the revisions that one commit has added.
#[derive(Clone, PartialEq, Message)]
pub struct LogRow {
    /// The keyspace's revision before this commit. The first revision that the commit adds is `after + 1`.
    #[prost(int64, tag = 1)]
    pub after: i64,
    /// The last revision whose events this row of the event log covers.
    #[prost(int64, tag = 2)]
    pub last: i64,
    /// The events in order, each with the previous contents of its key. They come after any events that were stored in
    /// separate rows, see [`Self::parts`].
    #[prost(message, repeated, tag = 3)]
    pub events: Vec<Event>,
    /// If a commit has too many events for this row, some are written to separate rows beforehand. This list has one
    /// element for each such row, with a key range that contains all keys of its events.
    #[prost(message, repeated, tag = 4)]
    pub parts: Vec<PartBounds>,
    /// The value of [`Head::commits`] before this commit. If a large commit stores events in separate rows
    /// ([`Self::parts`]), their keys include this number as well as `after`. `after` alone would not tell commits
    /// apart, because a commit may add no revision.
    #[prost(uint64, tag = 5)]
    pub commits: u64,
}

/// A key range that contains all keys of a *staged part*: a separate row with some of the events of a commit that is
/// too large for one log row.
#[derive(Clone, PartialEq, Message)]
pub struct PartBounds {
    /// The inclusive start of the key range that contains the keys of all events in this row.
    #[prost(bytes = "vec", tag = 1)]
    pub start: Vec<u8>,
    /// The exclusive end of the range, or empty if it is unbounded.
    #[prost(bytes = "vec", tag = 2)]
    pub end: Vec<u8>,
}

/// Builds the row keys of one keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowKeyBuilder {
    prefix: Bytes,
}

impl RowKeyBuilder {
    /// Returns the key builder for the keyspace of the user `name`. The default keyspace has the empty name.
    pub fn for_keyspace(name: &str) -> RowKeyBuilder {
        assert!(!name.contains('\0'), "a keyspace name must not contain a zero byte");
        RowKeyBuilder { prefix: [RESERVED_RANGE_START, b"s", name.as_bytes(), b"\0"].concat().into() }
    }

    /// Returns the name of the keyspace that the row `key` belongs to.
    pub fn keyspace_of(key: &[u8]) -> Option<&str> {
        let rest = key.strip_prefix(RESERVED_RANGE_START)?.strip_prefix(b"s")?;
        str::from_utf8(&rest[..rest.iter().position(|byte| *byte == 0)?]).ok()
    }

    /// Returns the key range that contains all rows of the keyspace.
    pub fn keyspace_range(&self) -> KeyRange {
        KeyRange::of_prefix(&self.prefix)
    }

    /// Returns the maximum number of bytes that a row key adds to the client's key.
    pub fn key_overhead(&self) -> usize {
        self.prefix.len() + 1 + size_of::<i64>()
    }

    fn key(&self, kind: u8, numbers: &[u64], rest: &[u8]) -> Bytes {
        let mut key = Vec::with_capacity(self.prefix.len() + 1 + size_of_val(numbers) + rest.len());
        key.put_slice(&self.prefix);
        key.put_u8(kind);
        numbers.iter().for_each(|number| key.put_u64(*number));
        key.put_slice(rest);
        key.into()
    }

    /// Returns the key of the row that attaches `key` to `lease`.
    pub fn lease_attachment_key(&self, lease: i64, key: &[u8]) -> Bytes {
        self.key(b'j', &[lease as u64], key)
    }

    /// Returns the key of the row that holds the current contents of `key`.
    pub fn current_value_key(&self, key: &[u8]) -> Bytes {
        self.key(b'k', &[], key)
    }

    /// Maps `range`, a range of etcd keys, to the range of the storage rows that hold the current values of those keys.
    pub fn current_value_range(&self, range: &KeyRange) -> KeyRange {
        let end = if range.end.is_empty() {
            KeyRange::of_prefix(&self.current_value_key(&[])).end
        } else {
            self.current_value_key(&range.end).into()
        };
        KeyRange { start: self.current_value_key(&range.start).into(), end }
    }

    /// Returns the key of the row of the keyspace's event log whose last revision is `revision`.
    pub fn log_row_key(&self, revision: i64) -> Bytes {
        self.key(b'l', &[revision as u64], &[])
    }

    /// Returns the key of the keyspace's metadata row, the [`Head`].
    pub fn head_row_key(&self) -> Bytes {
        self.key(b'm', &[], &[])
    }

    /// Returns the key of the row of the lease `id`.
    pub fn lease_key(&self, id: i64) -> Bytes {
        self.key(b'n', &[id as u64], &[])
    }

    /// Returns the key range that holds the keyspace's current data: the row of each etcd key, and the rows that attach
    /// keys to leases.
    pub(crate) fn current_data_key_range(&self) -> KeyRange {
        KeyRange { start: self.prefix.to_vec(), end: self.log_row_key(0).into() }
    }

    /// Returns the key ranges of the log rows and of the [staged parts](LogRow::parts) of large commits.
    pub(crate) fn history_ranges(&self) -> [KeyRange; 2] {
        b"lp".map(|kind| KeyRange::of_prefix(&self.key(kind, &[], &[])))
    }

    /// Returns the key range of all lease rows.
    pub fn lease_key_range(&self) -> KeyRange {
        KeyRange::of_prefix(&self.key(b'n', &[], &[]))
    }

    /// Returns the key of the *applier row*. It holds the id of the only sequencer (the task that orders a keyspace's
    /// writes) that may apply the keyspace's log of committed events to the rows that store the keys' current values.
    pub fn applier_id_key(&self) -> Bytes {
        self.key(b'o', &[], &[])
    }

    /// Returns the key of the single row in which older releases stored the fencing token for applying the log. It is
    /// also the prefix of the keys of [`Self::fencing_token_keys`], which replace it.
    pub fn legacy_fencing_token_key(&self) -> Bytes {
        self.key(b'q', &[], &[])
    }

    /// Returns the keys of the *fence rows*. They hold the fencing token that a transaction must match in order to
    /// apply the keyspace's log to the stored values. There is one such row for each transaction that may run
    /// concurrently.
    pub fn fencing_token_keys(&self) -> impl Iterator<Item = Bytes> {
        (0..FENCE_ROWS_PER_KEYSPACE).map(|lane| self.key(b'q', &[], &[lane]))
    }

    /// Returns the key of row `part_index` among the [extra rows](LogRow::parts) that hold the events of a large
    /// commit. `revision` and `commits` (the number of commits so far) identify the commit attempt. They come from the
    /// keyspace's metadata row on which the attempt is based.
    pub fn commit_part_row_key(&self, revision: i64, commits: u64, part_index: usize) -> Bytes {
        self.key(b'p', &[revision as u64, commits, part_index as u64], &[])
    }
}

/// Encodes `kv` as the value of its per-key row.
pub fn encode_key_row_value(kv: &KeyValue) -> Bytes {
    KeyValue { key: Bytes::new(), ..kv.clone() }.encode_to_vec().into()
}

/// Encodes the value of the row that stores an etcd lease, with its id and TTL but without a checkpoint (a persisted
/// expiry time).
pub fn encode_lease_row_value(id: i64, ttl: i64) -> Bytes {
    LeaseRow { id, ttl, checkpoint: None }.encode_to_vec().into()
}

/// Encodes the value of a row that holds a single number, such as an id or a fencing token.
pub(crate) fn encode_number_row_value(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}
