//! The messages between nodes. Their field numbers never change, since builds meet in a rolling upgrade.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::{Message, Oneof};

use super::{
    error::Error,
    proto::{Empty, LeaseGrantRequest, LeaseTimeToLiveRequest, Op, TxnRequest, TxnResponse},
    rows::Head,
    status::{Code, Status},
};

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Call {
    #[prost(string, tag = 1)]
    pub keyspace: String,
    /// Milliseconds for which the caller still waits. No write begins later.
    #[prost(uint64, tag = 2)]
    pub timeout: u64,
    #[prost(oneof = "Command", tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17")]
    pub command: Option<Command>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum Command {
    #[prost(message, tag = 3)]
    Txn(TxnRequest),
    #[prost(int64, tag = 4)]
    Compact(i64),
    #[prost(message, tag = 5)]
    Grant(LeaseGrantRequest),
    #[prost(int64, tag = 6)]
    Revoke(i64),
    #[prost(int64, tag = 7)]
    KeepAlive(i64),
    #[prost(message, tag = 8)]
    TimeToLive(LeaseTimeToLiveRequest),
    #[prost(message, tag = 9)]
    Leases(Empty),
    /// Makes sure that a sequencer runs, and waits a while for a revision after this one.
    #[prost(int64, tag = 10)]
    Follow(i64),
    /// To any node: the URL at which it serves etcd's clients.
    #[prost(message, tag = 11)]
    Url(Empty),
    /// A transaction that stands for a single put. It differs only in the order of its errors.
    #[prost(message, tag = 12)]
    Put(TxnRequest),
    /// From a successor to the sequencer with this name.
    #[prost(uint64, tag = 13)]
    Resign(u64),
    /// To any node: the number of its watchers.
    #[prost(message, tag = 14)]
    Watchers(Empty),
    /// Several forwarded writes in one call.
    #[prost(message, tag = 15)]
    Writes(Writes),
    /// To any node: start [the repair](crate::mvcc::restore).
    #[prost(message, tag = 16)]
    Repair(Empty),
    /// Since [`matrixkv_base::types::ClusterVersion::SAFE_DEFAULTS`].
    #[prost(message, tag = 17)]
    LimitedRevoke(LimitedRevoke),
}

/// Revokes a lease, unless it has a key that begins with none of the prefixes.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct LimitedRevoke {
    #[prost(int64, tag = 1)]
    pub id: i64,
    #[prost(bytes = "bytes", repeated, tag = 2)]
    pub prefixes: Vec<Bytes>,
}

/// Writes that [travel together](crate::write::forward).
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Writes {
    #[prost(bytes = "bytes", repeated, tag = 1)]
    pub writes: Vec<Bytes>,
}

impl Command {
    /// Whether it may be sent again when its answer is lost.
    pub fn may_repeat(&self) -> bool {
        !self.may_log() && !matches!(self, Command::Compact(_) | Command::Grant(_))
    }

    /// Whether it may add keys or leases, so that a full disk refuses it.
    pub fn needs_space(&self) -> bool {
        self.may_log() && !self.only_deletes() || matches!(self, Command::Grant(_))
    }

    /// Whether it adds only the history of the keys that it deletes.
    pub fn only_deletes(&self) -> bool {
        match self {
            Command::Txn(txn) => !txn.has(|op| matches!(op, Op::Put(_))),
            command => matches!(command, Command::Revoke(_) | Command::LimitedRevoke(_)),
        }
    }

    /// Whether it may add to the log.
    pub fn may_log(&self) -> bool {
        matches!(
            self,
            Command::Txn(_) | Command::Put(_) | Command::Revoke(_) | Command::LimitedRevoke(_) | Command::Writes(_)
        )
    }
}

/// The answer to any [`Command`], with the fields that this command has.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Reply {
    /// Zero, or the code of a failure.
    #[prost(uint32, tag = 1)]
    pub code: u32,
    /// The message of a failure, or a URL.
    #[prost(string, tag = 2)]
    pub text: String,
    #[prost(int64, tag = 3)]
    pub revision: i64,
    #[prost(message, optional, tag = 4)]
    pub txn: Option<TxnResponse>,
    /// The lease that was granted, or all leases.
    #[prost(int64, repeated, tag = 5)]
    pub leases: Vec<i64>,
    /// Seconds that a lease has left.
    #[prost(int64, tag = 6)]
    pub ttl: i64,
    #[prost(int64, tag = 7)]
    pub granted_ttl: i64,
    #[prost(bytes = "bytes", repeated, tag = 8)]
    pub keys: Vec<Bytes>,
    #[prost(message, optional, boxed, tag = 9)]
    pub head: Option<Box<Head>>,
    /// The time that each of `leases` has left.
    #[prost(uint64, repeated, tag = 10)]
    pub millis_left: Vec<u64>,
    /// By keyspace.
    #[prost(btree_map = "string, uint64", tag = 11)]
    pub watchers: BTreeMap<String, u64>,
    /// Of the first [`Writes`], in order.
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
        if reply.code == 0 { Ok(reply) } else { Err(Error::of_reply(Status::new(Code(reply.code as u8), reply.text))) }
    }
}
