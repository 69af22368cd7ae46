//! The rows of the keyspaces. Data folders and backups hold them, so keys and field numbers never change.
//!
//! All begin with [`RESERVED`]. A keyspace continues with `s`, its name, a zero byte and one of these:
//!
//! | | row | contents |
//! |---|---|---|
//! | `j` lease key | attachment | nothing: the key belongs to the lease; it may lag behind the log |
//! | `k` key | current | a [`KeyValue`] without its key; it may lag behind the log |
//! | `l` revision | log | a [`LogRow`] that ends at this revision |
//! | `m` | head | the [`Head`]. It follows the log, so a commit usually has one shard, and one scan reads both |
//! | `n` lease | lease | its TTL and perhaps a checkpoint, as a [`LeaseRow`] |
//! | `o` | applier | the name of the sequencer that may write or remove any row but head and lease |
//! | `p` revision commits number | part | events of a large revision, as a [`LogRow`] |
//! | `q` | step | a number that the applier's writes of current rows demand, together with its name |
//! | `q` lane | lane | the same without the name, so that many such writes can run at once |

use bytes::{BufMut, Bytes};
use matrixkv_base::types::KeyRange;
use prost::Message;

use super::{
    error::{Cause, Error},
    proto::{Event, KeyValue},
};

/// The first key of the reserved range, which reaches to the end of all keys. So the other protocols only have to end
/// their ranges here. It is one byte longer than the highest UUID.
pub const RESERVED: &[u8] = &[0xff; 17];

/// The value of the row [`RESERVED`] itself, once the range is reserved.
pub const RESERVATION: &[u8] = b"reserved for the etcd layer, format 1";

/// The shards that an applier writes at once.
const LANES: u8 = 32;

/// A restore raises the revision by so much, so that no client takes its cache for current.
pub const RESTORE_RAISE: i64 = 1_000_000_000;

/// Whether `key` lies in the range from [`RESERVED`] on.
#[inline]
pub fn is_reserved_key(key: &[u8]) -> bool {
    key.first() == Some(&0xff) && key.starts_with(RESERVED)
}

/// The row with the name of the user who has inherited the keyspace of the time without users. It is written once.
pub fn default_owner() -> Bytes {
    [RESERVED, b"o"].concat().into()
}

/// The row with the number of the last restore from snapshots after which all keyspaces were repaired. During a repair
/// it has a zero and a random claim instead. A cluster that was never restored lacks it.
pub fn restored() -> Bytes {
    [RESERVED, b"r"].concat().into()
}

/// The rows of all keyspaces.
pub fn keyspaces() -> KeyRange {
    KeyRange::of_prefix(&[RESERVED, b"s"].concat())
}

/// Whether this key and this value fit together as a row of a keyspace. Such a row shows that the range is reserved,
/// also where a recovery or a rescue has lost the row that says so.
pub fn is_of_keyspace(key: &[u8], value: &[u8]) -> bool {
    let Some(name) = Rows::name_in(key) else { return false };
    let Some((kind, rest)) = key[Rows::of(name).prefix.len()..].split_first() else { return false };
    match (kind, rest.len()) {
        (b'j', 9..) => value.is_empty(),
        (b'k', 1..) => KeyValue::decode(value).is_ok_and(|kv| (2..=kv.mod_revision).contains(&kv.create_revision)),
        (b'l', 8) => LogRow::decode(value).is_ok_and(|row| rest == row.last.to_be_bytes()),
        (b'm', 0) => Head::read(Some(&Bytes::copy_from_slice(value))).is_ok(),
        (b'n', 8) => LeaseRow::decode(value).is_ok_and(|lease| rest == lease.id.to_be_bytes()),
        (b'o' | b'q', 0) | (b'q', 1) => value.len() == size_of::<u64>(),
        (b'p', 24) => LogRow::decode(value).is_ok_and(|part| !part.events.is_empty()),
        _ => false,
    }
}

/// The state of a keyspace. Each commit replaces it, on the condition that it is unchanged.
#[derive(Clone, PartialEq, Message)]
pub struct Head {
    /// The last revision.
    #[prost(int64, tag = 1)]
    pub revision: i64,
    /// Earlier revisions cannot be read.
    #[prost(int64, tag = 2)]
    pub compacted: i64,
    /// The mark: a key without later events has its current row and its attachment.
    #[prost(int64, tag = 3)]
    pub applied: i64,
    /// The random name of the sequencer; zero if there is none.
    #[prost(uint64, tag = 4)]
    pub sequencer: u64,
    /// Rises with each commit, also with one that adds no revision.
    #[prost(uint64, tag = 5)]
    pub commits: u64,
    /// The revision up to which the next automatic compaction goes.
    #[prost(int64, tag = 6)]
    pub checkpoint: i64,
    /// Milliseconds that sequencers have seen pass since `checkpoint` was the last revision.
    #[prost(uint64, tag = 7)]
    pub checkpoint_age: u64,
    /// Whether a tool is filling or deleting the keyspace, which serves nothing meanwhile.
    #[prost(bool, tag = 8)]
    pub is_closed: bool,
    /// A tool that has replaced the contents draws a new one, so that nodes drop what they have cached. After a
    /// restore from snapshots it is the number of that restore.
    #[prost(uint64, tag = 9)]
    pub generation: u64,
    /// The node of the sequencer; zero if there is none.
    #[prost(uint64, tag = 10)]
    pub node: u64,
    /// The highest revision of earlier generations, which clients may have seen.
    #[prost(int64, tag = 11)]
    pub former_revision: i64,
    /// The random name of the clock for checkpoints; zero if there is none. A tool, a repair and a sequencer that keeps no
    /// checkpoints all write a head without it, and so void those that are stored.
    #[prost(uint64, tag = 12)]
    pub lease_clock: u64,
    /// The milliseconds in which leases have run under that clock.
    #[prost(uint64, tag = 13)]
    pub lease_time: u64,
}

impl Head {
    /// The state of a keyspace that has no head row.
    pub fn empty() -> Head {
        Head { revision: 1, applied: 1, ..Head::default() }
    }

    /// The head with this row.
    pub fn read(row: Option<&Bytes>) -> Result<Head, Error> {
        let Some(row) = row else { return Ok(Head::empty()) };
        let head = Head::decode(row.clone()).ok();
        let is_sound = |head: &Head| (1..=head.revision).contains(&head.applied) && head.compacted <= head.revision;
        head.filter(is_sound).ok_or_else(|| Error::torn("the head row is malformed"))
    }

    /// Whether no key was ever written.
    pub fn is_unused(&self) -> bool {
        self.revision == 1 && !self.is_closed
    }

    /// This head, unless a tool has closed its keyspace.
    pub(crate) fn if_open(self) -> Result<Head, Error> {
        if self.is_closed { Err(Cause::Closed.into()) } else { Ok(self) }
    }

    /// Whether no sequence of commits has both heads, since one has a higher revision without more commits.
    pub(crate) fn contradicts(&self, other: &Head) -> bool {
        self.revision != other.revision && self.revision.cmp(&other.revision) != self.commits.cmp(&other.commits)
    }

    /// The highest revision that the keyspace has ever had.
    pub fn highest_revision(&self) -> i64 {
        self.revision.max(self.former_revision)
    }

    /// The head that a restored keyspace with this one gets, and the log row that leads to it. `replaced` is the
    /// highest revision of the keyspace whose place it takes, which may stem from a restore of the same backup.
    pub fn raised(&self, replaced: i64) -> (Head, LogRow) {
        let revision = self.highest_revision().max(replaced) + RESTORE_RAISE;
        let (applied, commits) = (self.applied, self.commits + 1);
        let head = Head { revision, compacted: revision, applied, commits, ..Head::default() };
        (head, LogRow { after: self.revision, last: revision, ..LogRow::default() })
    }
}

/// The row of a lease.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct LeaseRow {
    /// Seconds.
    #[prost(int64, tag = 1)]
    pub ttl: i64,
    /// Its id.
    #[prost(int64, tag = 2)]
    pub id: i64,
    /// A keep-alive removes it before it is confirmed.
    #[prost(message, optional, tag = 3)]
    pub checkpoint: Option<Checkpoint>,
}

/// The end of a lease that is not renewed.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Checkpoint {
    /// It counts only under this [`Head::lease_clock`].
    #[prost(uint64, tag = 1)]
    pub clock: u64,
    /// By [`Head::lease_time`].
    #[prost(uint64, tag = 2)]
    pub deadline: u64,
    /// It counts only while its rows have been taken back so often, since a restore or a recovery may have lost its removal.
    #[prost(uint64, tag = 3)]
    pub rollbacks: u64,
}

/// The revisions that one commit has added.
#[derive(Clone, PartialEq, Message)]
pub struct LogRow {
    /// The revision before them.
    #[prost(int64, tag = 1)]
    pub after: i64,
    /// The last of them.
    #[prost(int64, tag = 2)]
    pub last: i64,
    /// Their events in order, each with the contents before it. They follow those of the parts.
    #[prost(message, repeated, tag = 3)]
    pub events: Vec<Event>,
    /// The bounds of each part that was staged, since the events did not fit one row.
    #[prost(message, repeated, tag = 4)]
    pub parts: Vec<PartBounds>,
    /// [`Head::commits`] before this commit. The keys of the parts have it, so no other attempt shares them.
    #[prost(uint64, tag = 5)]
    pub commits: u64,
}

/// A range that has all keys of a part.
#[derive(Clone, PartialEq, Message)]
pub struct PartBounds {
    /// Its start.
    #[prost(bytes = "vec", tag = 1)]
    pub start: Vec<u8>,
    /// Its end; empty if it has none.
    #[prost(bytes = "vec", tag = 2)]
    pub end: Vec<u8>,
}

/// Makes the keys of one keyspace's rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rows {
    prefix: Bytes,
}

impl Rows {
    /// The keyspace of a user. The one that is used without users has the empty name.
    pub fn of(name: &str) -> Rows {
        assert!(!name.contains('\0'), "the name of a user is checked when it is added");
        Rows { prefix: [RESERVED, b"s", name.as_bytes(), b"\0"].concat().into() }
    }

    /// The name of the keyspace that has the row `key`.
    pub fn name_in(key: &[u8]) -> Option<&str> {
        let rest = key.strip_prefix(RESERVED)?.strip_prefix(b"s")?;
        str::from_utf8(&rest[..rest.iter().position(|byte| *byte == 0)?]).ok()
    }

    /// All its rows.
    pub fn all(&self) -> KeyRange {
        KeyRange::of_prefix(&self.prefix)
    }

    /// Bytes by which the key of a row can be longer than the client's key.
    pub fn overhead(&self) -> usize {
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

    /// The row that attaches `key` to `lease`.
    pub fn attachment(&self, lease: i64, key: &[u8]) -> Bytes {
        self.key(b'j', &[lease as u64], key)
    }

    /// The current row of `key`.
    pub fn current(&self, key: &[u8]) -> Bytes {
        self.key(b'k', &[], key)
    }

    /// The current rows of the keys in `range`.
    pub(crate) fn current_range(&self, range: &KeyRange) -> KeyRange {
        let end = if range.end.is_empty() {
            KeyRange::of_prefix(&self.current(&[])).end
        } else {
            self.current(&range.end).into()
        };
        KeyRange { start: self.current(&range.start).into(), end }
    }

    /// The log row that ends at `revision`.
    pub fn log(&self, revision: i64) -> Bytes {
        self.key(b'l', &[revision as u64], &[])
    }

    /// The head row.
    pub fn head(&self) -> Bytes {
        self.key(b'm', &[], &[])
    }

    /// The row of a lease.
    pub fn lease(&self, id: i64) -> Bytes {
        self.key(b'n', &[id as u64], &[])
    }

    /// The attachments and the current rows.
    pub(crate) fn keys(&self) -> KeyRange {
        KeyRange { start: self.prefix.to_vec(), end: self.log(0).into() }
    }

    /// The rows of the log, and its parts.
    pub(crate) fn history(&self) -> [KeyRange; 2] {
        b"lp".map(|kind| KeyRange::of_prefix(&self.key(kind, &[], &[])))
    }

    /// The rows of all leases.
    pub fn leases(&self) -> KeyRange {
        KeyRange::of_prefix(&self.key(b'n', &[], &[]))
    }

    /// The row that names the applier.
    pub fn applier(&self) -> Bytes {
        self.key(b'o', &[], &[])
    }

    /// The row that the applier's transactions demand in a cluster without lanes.
    pub fn step(&self) -> Bytes {
        self.key(b'q', &[], &[])
    }

    /// The rows of the lanes.
    pub fn lanes(&self) -> impl Iterator<Item = Bytes> {
        (0..LANES).map(|lane| self.key(b'q', &[], &[lane]))
    }

    /// A part of the attempt to commit on the head with this revision and count of commits.
    pub fn part(&self, revision: i64, commits: u64, number: usize) -> Bytes {
        self.key(b'p', &[revision as u64, commits, number as u64], &[])
    }
}

/// The value of the current row of `kv`.
pub fn current_value(kv: &KeyValue) -> Bytes {
    KeyValue { key: Bytes::new(), ..kv.clone() }.encode_to_vec().into()
}

/// The value of the row of a lease.
pub fn lease_value(id: i64, ttl: i64) -> Bytes {
    LeaseRow { id, ttl, checkpoint: None }.encode_to_vec().into()
}

/// The value of a row that has one number, such as the applier row.
pub(crate) fn number_value(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}
