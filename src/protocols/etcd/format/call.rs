//! The messages between the etcd layers of different nodes. Field numbers must never change, because different builds
//! run side by side during a rolling upgrade.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::{Message, Oneof};

use super::{
    error::Error,
    proto::{Empty, LeaseGrantRequest, LeaseTimeToLiveRequest, Op, TxnRequest, TxnResponse},
    rows::Head,
    status::{Code, Status},
};

/// A request from one node to another, usually to the write sequencer of a keyspace.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Call {
    #[prost(string, tag = 1)]
    pub keyspace: String,
    /// The caller's remaining timeout, in milliseconds. No write starts after it has expired.
    #[prost(uint64, tag = 2)]
    pub timeout: u64,
    #[prost(oneof = "Command", tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18")]
    pub command: Option<Command>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum Command {
    #[prost(message, tag = 3)]
    Txn(TxnRequest),
    #[prost(int64, tag = 4)]
    Compact(i64),
    #[prost(message, tag = 5)]
    GrantLease(LeaseGrantRequest),
    #[prost(int64, tag = 6)]
    RevokeLease(i64),
    #[prost(int64, tag = 7)]
    KeepLeaseAlive(i64),
    #[prost(message, tag = 8)]
    LeaseTimeToLive(LeaseTimeToLiveRequest),
    #[prost(message, tag = 9)]
    ListLeases(Empty),
    /// Ensures that a sequencer (the task that orders a keyspace's writes) is running, and long-polls for a revision
    /// after the given one.
    #[prost(int64, tag = 10)]
    PollForRevisionAfter(i64),
    /// Requests the URL at which a node serves etcd clients. Any node can respond.
    #[prost(message, tag = 11)]
    GetClientUrl(Empty),
    /// A single put, wrapped in a transaction. It differs from `Txn` in which error takes precedence: if both the lease
    /// and the key are missing, it reports the missing lease, as etcd's `Put` does.
    #[prost(message, tag = 12)]
    Put(TxnRequest),
    /// Tells the sequencer (the task that orders a keyspace's writes) with this id to stop and hand over its lease
    /// timers. Sent by the node that is taking over from it.
    #[prost(uint64, tag = 13)]
    ResignSequencer(u64),
    /// Requests a node's number of watchers per keyspace. Any node can respond.
    #[prost(message, tag = 14)]
    CountWatchers(Empty),
    /// A batch of client writes that another node has forwarded.
    #[prost(message, tag = 15)]
    ForwardedWrites(Writes),
    /// Tells a node to start [repairing the keyspaces](crate::mvcc::restore) after a restore from volume snapshots.
    #[prost(message, tag = 16)]
    RepairKeyspaces(Empty),
    /// Revokes a lease for a user who is limited to key prefixes. Requires
    /// [`matrixkv_base::types::ClusterVersion::RELEASE_0_2_0`].
    #[prost(message, tag = 17)]
    RevokeLeaseWithinPrefixes(LimitedRevoke),
    /// Requires [`matrixkv_base::types::ClusterVersion::RELEASE_0_2_0`].
    #[prost(message, tag = 18)]
    GuardedWrite(GuardedWrite),
}

/// Puts and deletions that an admin tool has derived from a read at `revision`. Each one is skipped if its key was
/// written after that revision. The command fails as compacted if the log no longer shows which keys those are.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct GuardedWrite {
    /// The [`Head::generation`] to which `revision` belongs.
    #[prost(uint64, tag = 1)]
    pub generation: u64,
    #[prost(int64, tag = 2)]
    pub revision: i64,
    /// A transaction without compares, whose operations each put or delete a different single key.
    #[prost(message, required, tag = 3)]
    pub txn: TxnRequest,
}

/// A request to revoke a lease, which fails if any attached key lies outside all of the prefixes.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct LimitedRevoke {
    #[prost(int64, tag = 1)]
    pub id: i64,
    #[prost(bytes = "bytes", repeated, tag = 2)]
    pub prefixes: Vec<Bytes>,
}

/// Encoded writes that are [forwarded](crate::write::forward) to the sequencer (the task that orders a keyspace's
/// writes) in one call.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Writes {
    #[prost(bytes = "bytes", repeated, tag = 1)]
    pub encoded: Vec<Bytes>,
}

impl Command {
    /// Returns whether the command is safe to retry if its response is lost.
    pub fn is_idempotent(&self) -> bool {
        !self.may_append_events() && !matches!(self, Command::Compact(_) | Command::GrantLease(_))
    }

    /// Returns whether the command may add keys or leases, and must therefore be rejected when the disk is full.
    pub fn needs_disk_space(&self) -> bool {
        self.may_append_events() && !self.only_deletes() || matches!(self, Command::GrantLease(_))
    }

    /// Returns whether the command can only delete keys, so that it stores nothing but their deletion events.
    pub fn only_deletes(&self) -> bool {
        match self {
            Command::Txn(txn) | Command::GuardedWrite(GuardedWrite { txn, .. }) => {
                !txn.any_op(|op| matches!(op, Op::Put(_)))
            }
            command => matches!(command, Command::RevokeLease(_) | Command::RevokeLeaseWithinPrefixes(_)),
        }
    }

    /// Returns whether the command may append events to the log.
    pub fn may_append_events(&self) -> bool {
        matches!(
            self,
            Command::Txn(_)
                | Command::Put(_)
                | Command::RevokeLease(_)
                | Command::RevokeLeaseWithinPrefixes(_)
                | Command::ForwardedWrites(_)
                | Command::GuardedWrite(_)
        )
    }
}

/// The response to any [`Command`]. Only the fields that apply to the command are set.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Reply {
    /// The gRPC status code of the error, or zero on success.
    #[prost(uint32, tag = 1)]
    pub code: u32,
    /// The error message, or the URL in response to [`Command::GetClientUrl`].
    #[prost(string, tag = 2)]
    pub text: String,
    #[prost(int64, tag = 3)]
    pub revision: i64,
    #[prost(message, optional, tag = 4)]
    pub txn: Option<TxnResponse>,
    /// The new lease's id in response to a grant. In response to a listing or a handover, the ids of all leases.
    #[prost(int64, repeated, tag = 5)]
    pub leases: Vec<i64>,
    /// The remaining TTL of the lease, in seconds.
    #[prost(int64, tag = 6)]
    pub ttl: i64,
    #[prost(int64, tag = 7)]
    pub granted_ttl: i64,
    /// The keys of a lease, or the keys that a [`Command::GuardedWrite`] has skipped.
    #[prost(bytes = "bytes", repeated, tag = 8)]
    pub keys: Vec<Bytes>,
    #[prost(message, optional, boxed, tag = 9)]
    pub head: Option<Box<Head>>,
    /// The remaining time of each lease in `leases`, in milliseconds.
    #[prost(uint64, repeated, tag = 10)]
    pub remaining_millis: Vec<u64>,
    /// The node's number of watchers, by keyspace name.
    #[prost(btree_map = "string, uint64", tag = 11)]
    pub watchers: BTreeMap<String, u64>,
    /// The encoded result of each write of a [`Command::ForwardedWrites`], in order. Results at the end are missing if
    /// the call timed out.
    #[prost(bytes = "bytes", repeated, tag = 12)]
    pub outcomes: Vec<Bytes>,
}

impl Reply {
    pub fn encode_outcome(outcome: Result<Reply, Error>) -> Bytes {
        let failed =
            |status: Status| Reply { code: status.code.0.into(), text: status.message.into(), ..Reply::default() };
        outcome.map_err(Status::from).unwrap_or_else(failed).encode_to_vec().into()
    }

    pub fn decode_outcome(message: Bytes) -> Result<Reply, Error> {
        let reply = Reply::decode(message).map_err(|_| Error::UNKNOWN)?;
        if reply.code == 0 {
            Ok(reply)
        } else {
            Err(Error::from_status(Status::new(Code(reply.code as u8), reply.text)))
        }
    }
}
