//! Chooses how a transaction commits. The strategies differ only in the number of raft rounds that they take.

use std::ops::Range;

use matrixkv_base::{
    threshold::{Threshold, threshold},
    wire::{KeyUse, Program},
};

/// The maximum size in bytes of a command with which one shard evaluates and commits a multi-shard transaction (the
/// fast path), counting the transaction itself and the values read from other shards.
const FAST_PATH_BYTES_MAX: Threshold<u64> = threshold!("optimistic-commit-bytes", 64 << 10);

/// Replaces `FAST_PATH_BYTES_MAX` as the size limit of the commit command for a multi-shard transaction that is not
/// retried after a conflict. It can be higher because the command is sent only once.
const SINGLE_ATTEMPT_COMMIT_BYTES_MAX: u64 = 1 << 20;

/// The overhead in bytes assumed for each key in a transaction's commit command, excluding the key and its values.
const KEY_OVERHEAD_BYTES: usize = 64;

/// The protocol by which a transaction commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CommitStrategy {
    /// The transaction only reads, and takes locks only if its keys change during the read.
    ReadOnly,
    /// All keys are in one shard, which runs the transaction as a single command.
    OneShard,
    /// The fast path: all keys outside this index range are locked first. The shard of the keys in the range then
    /// evaluates and commits the transaction in one command.
    MultiShardFastPath(Range<usize>),
    /// Two-phase commit: this node locks all keys and evaluates the program. The other strategies fall back to this
    /// one.
    LockAll,
}

/// Selects the size limit up to which one shard may evaluate and commit a multi-shard transaction in a single command
/// ([`CommitStrategy::MultiShardFastPath`]).
#[derive(Clone, Copy)]
pub(crate) enum FastPathSizeLimit {
    /// The usual size limit of the fast path. It is low because the whole transaction is sent again after each
    /// conflict.
    Standard,
    /// The limit for a transaction that is [attempted only once](super::once). It is higher than [`Self::Standard`],
    /// because such a transaction is not sent again after a conflict.
    SingleAttempt,
    /// The highest size limit, three quarters of the maximum size of a raft entry. It is for a writer whose keys nobody
    /// else locks, such as the etcd layer. Such a transaction is always committed by its first shard, even if another
    /// shard has hot keys.
    WholeRaftEntry,
}

impl FastPathSizeLimit {
    pub(super) fn bytes_max(self, entry_bytes_max: u64) -> u64 {
        match self {
            FastPathSizeLimit::Standard => FAST_PATH_BYTES_MAX.get().min(entry_bytes_max / 2),
            FastPathSizeLimit::SingleAttempt => SINGLE_ATTEMPT_COMMIT_BYTES_MAX.min(entry_bytes_max / 2),
            FastPathSizeLimit::WholeRaftEntry => entry_bytes_max / 4 * 3,
        }
    }
}

/// The inputs to the choice of a strategy, other than the program itself.
pub(super) struct CommitStrategyInputs<F> {
    pub has_write_id: bool,
    /// Whether the transaction's lowest and highest keys, and hence all its keys, are in the same shard.
    pub is_one_shard: bool,
    /// Returns the index range of the keys in the shard that should evaluate and commit the transaction in a single
    /// command, if there is one. Evaluated lazily, since it looks up the route of each key.
    pub find_committing_shard: F,
    /// The size limit in bytes for committing the transaction with a single command in one of its shards. See
    /// [`FastPathSizeLimit`].
    pub commit_bytes_max: u64,
}

impl CommitStrategy {
    /// Returns the cheapest strategy for `program`. `uses` lists the program's keys in sorted order.
    pub fn choose<K: AsRef<[u8]>>(
        program: &Program,
        uses: &[(K, KeyUse)],
        inputs: CommitStrategyInputs<impl FnOnce() -> Option<Range<usize>>>,
    ) -> CommitStrategy {
        if Program::write_id_key_index(uses).is_none() {
            return CommitStrategy::ReadOnly;
        }
        if inputs.is_one_shard {
            return CommitStrategy::OneShard;
        }
        // A transaction with an idempotency key (a write id) always uses two-phase commit. The key promises the client
        // that retries are safe, and two-phase commit is the only protocol in which every request can be retried.
        if inputs.has_write_id
            || program.may_copy_or_append()
            || !fits_fast_path(program, uses, 0, inputs.commit_bytes_max)
        {
            return CommitStrategy::LockAll;
        }
        (inputs.find_committing_shard)().map_or(CommitStrategy::LockAll, CommitStrategy::MultiShardFastPath)
    }
}

/// Returns whether a program, together with `found_bytes` of values read, fits into a commit command of `bytes_max`
/// bytes.
pub(super) fn fits_fast_path<K: AsRef<[u8]>>(
    program: &Program,
    uses: &[(K, KeyUse)],
    found_bytes: usize,
    bytes_max: u64,
) -> bool {
    let keys = uses.iter().map(|(key, _)| 2 * key.as_ref().len() + KEY_OVERHEAD_BYTES).sum::<usize>();
    (program.bytes() + found_bytes + keys) as u64 <= bytes_max
}

#[cfg(test)]
mod tests {
    use matrixkv_base::wire::{Edit, Step, Ttl};

    use super::*;

    fn choose(then: Vec<Step>, has_write_id: bool, committing_shard: Option<Range<usize>>) -> CommitStrategy {
        let program = Program { conditions: Vec::new(), then, otherwise: Vec::new() };
        let is_one_shard = committing_shard.is_none();
        let inputs = CommitStrategyInputs {
            has_write_id,
            is_one_shard,
            find_committing_shard: || committing_shard,
            commit_bytes_max: FastPathSizeLimit::Standard.bytes_max(8 << 20),
        };
        CommitStrategy::choose(&program, &program.keys(), inputs)
    }

    #[test]
    fn only_a_small_write_without_an_id_takes_the_fast_path() {
        let put = |key: &'static str, bytes| Step::Write(key.into(), Edit::Put(vec![0; bytes].into()), Ttl::Forever);
        let puts = |bytes| vec![put("a", bytes), put("z", 1)];
        assert_eq!(
            choose(vec![Step::Get("a".into()), Step::Get("z".into())], false, Some(0..1)),
            CommitStrategy::ReadOnly
        );
        assert_eq!(choose(puts(1 << 20), true, None), CommitStrategy::OneShard);
        assert_eq!(choose(puts(1), false, Some(0..1)), CommitStrategy::MultiShardFastPath(0..1));
        assert_eq!(choose(puts(1), true, Some(0..1)), CommitStrategy::LockAll);
        assert_eq!(choose(puts(1 << 20), false, Some(0..1)), CommitStrategy::LockAll);
    }
}
