//! The encoding of commands in the raft log. A write is encoded as on the wire, see [`crate::wire::encoding`].

use std::borrow::Cow::{self, Borrowed};

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Command, ProposalContext, ShardStats, WallClockBounds};
use crate::{
    types::{Epoch, KeyRange, Peer, ReplicaId, ShardId},
    wire::{
        FrozenShard, TxnOp,
        encoding::{ConditionalWrite, Delete, EncodedGeneralWrite, EncodedIdempotentWrite, EncodedWrite, Set},
    },
};

/// The serialized form of a [`Command`] in the raft log. A variant's position is its tag, so the order must not change.
#[derive(Serialize, Deserialize)]
enum LoggedCommand<'a> {
    Set { epoch_version: u64, form: Set<'a> },
    Delete { epoch_version: u64, form: Delete<'a> },
    ChangePeer { conf_ver: u64, peer: Peer },
    RemovePeer { conf_ver: u64, replica: ReplicaId },
    PrepareSplit { epoch_version: u64, key: Cow<'a, Bytes>, shard: ShardId },
    Split { epoch: Epoch, shard: ShardId, replicas: Cow<'a, [ReplicaId]>, left: ShardStats },
    Conditional { epoch_version: u64, form: ConditionalWrite<'a> },
    Update { epoch_version: u64, form: EncodedGeneralWrite<'a>, value_bytes_max: u64, time: u64 },
    Expire { epoch_version: u64, time: u64, keys: Cow<'a, [Bytes]> },
    IdempotentWrite { epoch_version: u64, form: EncodedIdempotentWrite<'a>, time: u64 },
    Txn { epoch_version: u64, op: Cow<'a, TxnOp>, value_bytes_max: u64, time: u64 },
    AbsorbRightNeighbour { right: Cow<'a, Box<FrozenShard>>, time: u64 },
    SplitWithPinnedBoundary { epoch: Epoch, shard: ShardId, replicas: Cow<'a, [ReplicaId]>, left: ShardStats },
    DeleteRange { epoch_version: u64, range: Cow<'a, KeyRange> },
    SweepTombstones,
    Freeze { epoch_version: u64, stats: ShardStats },
    ConfirmMerge { epoch_version: u64 },
    PinStartBoundary { epoch_version: u64 },
    RaiseGeneration { epoch_version: u64, generation: u64 },
    SetClock { time: u64, ends_outage: bool, wall: Option<WallClockBounds> },
}

/// Returns whether an encoded command is an `AbsorbRightNeighbour`. This runs for every entry, so it checks the tag
/// without decoding.
#[inline]
pub(super) fn is_absorb_command(command: &[u8]) -> bool {
    command.starts_with(&[crate::wire::ENCODING_VERSION, 11])
}

impl LoggedCommand<'_> {
    #[inline]
    fn from_command(command: &Command) -> LoggedCommand<'_> {
        match *command {
            Command::Write(ref write, ProposalContext { epoch_version, value_bytes_max, shard_time_millis: time }) => {
                match EncodedWrite::of(write) {
                    EncodedWrite::Set(form) => LoggedCommand::Set { epoch_version, form },
                    EncodedWrite::Delete(form) => LoggedCommand::Delete { epoch_version, form },
                    EncodedWrite::Conditional(form) => LoggedCommand::Conditional { epoch_version, form },
                    EncodedWrite::WithoutWriteId(form) => {
                        LoggedCommand::Update { epoch_version, form, value_bytes_max, time }
                    }
                    EncodedWrite::Idempotent(form) => LoggedCommand::IdempotentWrite { epoch_version, form, time },
                }
            }
            Command::ChangePeer { conf_ver, peer } => LoggedCommand::ChangePeer { conf_ver, peer },
            Command::RemovePeer { conf_ver, replica } => LoggedCommand::RemovePeer { conf_ver, replica },
            Command::PrepareSplit { epoch_version, ref key, shard } => {
                LoggedCommand::PrepareSplit { epoch_version, key: Borrowed(key), shard }
            }
            Command::Split { epoch, shard, ref replicas, left, is_pinned } => match is_pinned {
                false => LoggedCommand::Split { epoch, shard, replicas: Borrowed(replicas), left },
                true => LoggedCommand::SplitWithPinnedBoundary { epoch, shard, replicas: Borrowed(replicas), left },
            },
            Command::DeleteRange { epoch_version, ref range } => {
                LoggedCommand::DeleteRange { epoch_version, range: Borrowed(range) }
            }
            Command::SweepTombstones => LoggedCommand::SweepTombstones,
            Command::SetClock { time, ends_outage, wall } => LoggedCommand::SetClock { time, ends_outage, wall },
            Command::PinStartBoundary { epoch_version } => LoggedCommand::PinStartBoundary { epoch_version },
            Command::RaiseKeyVersionGeneration { epoch_version, generation } => {
                LoggedCommand::RaiseGeneration { epoch_version, generation }
            }
            Command::Freeze { epoch_version, stats } => LoggedCommand::Freeze { epoch_version, stats },
            Command::AbsorbRightNeighbour { ref right, time } => {
                LoggedCommand::AbsorbRightNeighbour { right: Borrowed(right), time }
            }
            Command::ConfirmMerge { epoch_version } => LoggedCommand::ConfirmMerge { epoch_version },
            Command::RemoveExpired { epoch_version, time, ref keys } => {
                LoggedCommand::Expire { epoch_version, time, keys: Borrowed(keys) }
            }
            Command::Txn(ref op, ProposalContext { epoch_version, value_bytes_max, shard_time_millis: time }) => {
                LoggedCommand::Txn { epoch_version, op: Borrowed(op), value_bytes_max, time }
            }
        }
    }

    #[inline]
    fn into_command(self) -> Command {
        let plain = ProposalContext::without_time_or_size_limit;
        match self {
            LoggedCommand::Set { epoch_version, form } => {
                Command::Write(EncodedWrite::Set(form).into_write(), plain(epoch_version))
            }
            LoggedCommand::Delete { epoch_version, form } => {
                Command::Write(EncodedWrite::Delete(form).into_write(), plain(epoch_version))
            }
            LoggedCommand::Conditional { epoch_version, form } => {
                Command::Write(EncodedWrite::Conditional(form).into_write(), plain(epoch_version))
            }
            LoggedCommand::Update { epoch_version, form, value_bytes_max, time } => Command::Write(
                EncodedWrite::WithoutWriteId(form).into_write(),
                ProposalContext { epoch_version, value_bytes_max, shard_time_millis: time },
            ),
            LoggedCommand::IdempotentWrite { epoch_version, form, time } => Command::Write(
                EncodedWrite::Idempotent(form).into_write(),
                ProposalContext { shard_time_millis: time, ..plain(epoch_version) },
            ),
            LoggedCommand::ChangePeer { conf_ver, peer } => Command::ChangePeer { conf_ver, peer },
            LoggedCommand::RemovePeer { conf_ver, replica } => Command::RemovePeer { conf_ver, replica },
            LoggedCommand::PrepareSplit { epoch_version, key, shard } => {
                Command::PrepareSplit { epoch_version, key: key.into_owned(), shard }
            }
            LoggedCommand::Split { epoch, shard, replicas, left } => {
                Command::Split { epoch, shard, replicas: replicas.into_owned(), left, is_pinned: false }
            }
            LoggedCommand::SplitWithPinnedBoundary { epoch, shard, replicas, left } => {
                Command::Split { epoch, shard, replicas: replicas.into_owned(), left, is_pinned: true }
            }
            LoggedCommand::DeleteRange { epoch_version, range } => {
                Command::DeleteRange { epoch_version, range: range.into_owned() }
            }
            LoggedCommand::SweepTombstones => Command::SweepTombstones,
            LoggedCommand::SetClock { time, ends_outage, wall } => Command::SetClock { time, ends_outage, wall },
            LoggedCommand::PinStartBoundary { epoch_version } => Command::PinStartBoundary { epoch_version },
            LoggedCommand::RaiseGeneration { epoch_version, generation } => {
                Command::RaiseKeyVersionGeneration { epoch_version, generation }
            }
            LoggedCommand::Freeze { epoch_version, stats } => Command::Freeze { epoch_version, stats },
            LoggedCommand::AbsorbRightNeighbour { right, time } => {
                Command::AbsorbRightNeighbour { right: right.into_owned(), time }
            }
            LoggedCommand::ConfirmMerge { epoch_version } => Command::ConfirmMerge { epoch_version },
            LoggedCommand::Expire { epoch_version, time, keys } => {
                Command::RemoveExpired { epoch_version, time, keys: keys.into_owned() }
            }
            LoggedCommand::Txn { epoch_version, op, value_bytes_max, time } => Command::Txn(
                op.into_owned().into(),
                ProposalContext { epoch_version, value_bytes_max, shard_time_millis: time },
            ),
        }
    }
}

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        LoggedCommand::from_command(self).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Command, D::Error> {
        LoggedCommand::deserialize(deserializer).map(LoggedCommand::into_command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        types::{PeerRole, StoreId},
        wire::{ENCODING_VERSION, Edit, Ttl, When, Write, WriteReplyDetail, decode, encode},
    };

    /// The expected bytes are what released builds write to their logs, after the version byte.
    #[test]
    fn command_encoding_is_stable() {
        let epoch_version = 4;
        let conf_ver = 5;
        let replica = ReplicaId(6);
        let shard = ShardId(7);
        let peer = Peer { replica, store: StoreId(2), role: PeerRole::Learner };
        let epoch = Epoch { conf_ver, version: epoch_version };
        let left = ShardStats { bytes: 8, checksum: 9 };
        let plain = ProposalContext::without_time_or_size_limit(epoch_version);
        let put = Write::unconditional("k".into(), Edit::Put("v".into()));
        let conditional =
            Write { precondition: When::Version(8), reply_detail: WriteReplyDetail::Version, ..put.clone() };
        let timed = Write { ttl: Ttl::Millis(9), reply_detail: WriteReplyDetail::OldValue, ..put.clone() };
        let once = Write { reply_detail: WriteReplyDetail::NumericResult, ..put.clone() }.with_deduplication_id(b"id");
        let once_bytes = [b"\x09\x04\x01k\x00\x00\x01v\x01", &once.id.unwrap().request_hash()[..], b"\x03"].concat();
        let commands: [(Command, &[u8]); 10] = [
            (Command::Write(put, plain), b"\x00\x04\x01k\x01v"),
            (Command::Write(Write::unconditional("k".into(), Edit::Remove), plain), b"\x01\x04\x01k"),
            (Command::ChangePeer { conf_ver, peer }, b"\x02\x05\x06\x02\x01"),
            (Command::RemovePeer { conf_ver, replica }, b"\x03\x05\x06"),
            (Command::PrepareSplit { epoch_version, key: "k".into(), shard }, b"\x04\x04\x01k\x07"),
            (
                Command::Split { epoch, shard, replicas: vec![replica], left, is_pinned: false },
                b"\x05\x05\x04\x07\x01\x06\x08\x09",
            ),
            (Command::Write(conditional, plain), b"\x06\x04\x01k\x03\x08\x00\x01v"),
            (
                Command::Write(timed, ProposalContext { epoch_version, value_bytes_max: 8, shard_time_millis: 3 }),
                b"\x07\x04\x01k\x00\x01\x01v\x02\x09\x01\x08\x03",
            ),
            (Command::RemoveExpired { epoch_version, time: 3, keys: vec!["k".into()] }, b"\x08\x04\x03\x01\x01k"),
            (Command::Write(once, ProposalContext { shard_time_millis: 3, ..plain }), &once_bytes),
        ];
        for (command, bytes) in commands {
            let bytes = [&[ENCODING_VERSION], bytes].concat();
            assert_eq!(encode(&command), bytes, "{command:?}");
            assert!(!is_absorb_command(&bytes), "{command:?}");
            assert_eq!(decode(&bytes), Ok(command));
        }
        let right = Box::new(FrozenShard { encoded_state_machine: Bytes::new(), rows: Vec::new() });
        assert!(is_absorb_command(&encode(&Command::AbsorbRightNeighbour { right, time: 3 })));
    }
}
