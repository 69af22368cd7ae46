//! Chooses how a transaction commits. The ways differ only in their number of raft rounds.

use std::ops::Range;

use crate::{
    threshold::{Threshold, threshold},
    wire::{KeyUse, Program},
};

/// Bytes of a program and of the values that it has found, up to which they are sent to the shard that commits it.
const COMMIT_BYTES_MAX: Threshold<u64> = threshold!("optimistic-commit-bytes", 64 << 10);

/// The same for a program that is not sent again.
const ONCE_BYTES_MAX: u64 = 1 << 20;

/// Bytes that count for each key of such a program, beside the key and its values.
const KEY_BYTES_BESIDE: usize = 64;

/// The way in which a transaction commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Strategy {
    /// It only reads, and takes locks only if its keys change meanwhile.
    ReadOnly,
    /// One shard has all its keys, and runs it as one command.
    OneShard,
    /// All keys but those at these places are locked. Their shard then evaluates and commits it in one command.
    ShardCommits(Range<usize>),
    /// Two-phase commit: all keys are locked, and this node evaluates it. The other ways fall back to this one.
    LockAll,
}

/// The longest program that one of its shards may commit.
#[derive(Clone, Copy)]
pub(crate) enum Length {
    /// A short one, since it is sent again after each conflict.
    Short,
    /// A longer one, which is [tried only once](super::once).
    Once,
    /// Any that fits an entry. That is for a writer whose keys nobody else locks, and its first shard commits it.
    Long,
}

impl Length {
    pub(super) fn bytes_max(self, entry_bytes_max: u64) -> u64 {
        match self {
            Length::Short => COMMIT_BYTES_MAX.get().min(entry_bytes_max / 2),
            Length::Once => ONCE_BYTES_MAX.min(entry_bytes_max / 2),
            Length::Long => entry_bytes_max / 4 * 3,
        }
    }
}

/// All that the choice depends on, beside the program.
pub(super) struct Situation<F> {
    pub has_id: bool,
    /// Whether one shard has the first and the last key.
    pub is_one_shard: bool,
    /// The places of the keys in the shard that is to commit, if the cluster lets one do that. It takes a look at the
    /// route of each key, so it is computed only when needed.
    pub committing_shard: F,
    /// See [`Length`].
    pub commit_bytes_max: u64,
}

impl Strategy {
    /// The cheapest way for `program`, whose keys are `uses`, ascending.
    pub fn choose<K: AsRef<[u8]>>(
        program: &Program,
        uses: &[(K, KeyUse)],
        situation: Situation<impl FnOnce() -> Option<Range<usize>>>,
    ) -> Strategy {
        if Program::place_of_id(uses).is_none() {
            return Strategy::ReadOnly;
        }
        if situation.is_one_shard {
            return Strategy::OneShard;
        }
        // With an id the coordinator evaluates the program, since it can then send each request again.
        if situation.has_id || program.may_copy() || !is_short(program, uses, 0, situation.commit_bytes_max) {
            return Strategy::LockAll;
        }
        (situation.committing_shard)().map_or(Strategy::LockAll, Strategy::ShardCommits)
    }
}

/// Whether a program and so many bytes of its keys' values make a short command.
pub(super) fn is_short<K: AsRef<[u8]>>(
    program: &Program,
    uses: &[(K, KeyUse)],
    found_bytes: usize,
    bytes_max: u64,
) -> bool {
    let keys = uses.iter().map(|(key, _)| 2 * key.as_ref().len() + KEY_BYTES_BESIDE).sum::<usize>();
    (program.bytes() + found_bytes + keys) as u64 <= bytes_max
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Edit, Step, Ttl};

    fn choose(then: Vec<Step>, has_id: bool, committing_shard: Option<Range<usize>>) -> Strategy {
        let program = Program { conditions: Vec::new(), then, otherwise: Vec::new() };
        let is_one_shard = committing_shard.is_none();
        let situation = Situation {
            has_id,
            is_one_shard,
            committing_shard: || committing_shard,
            commit_bytes_max: Length::Short.bytes_max(8 << 20),
        };
        Strategy::choose(&program, &program.keys(), situation)
    }

    #[test]
    fn only_a_short_write_without_an_id_is_left_to_one_of_its_shards() {
        let put = |key: &'static str, bytes| Step::Write(key.into(), Edit::Put(vec![0; bytes].into()), Ttl::Forever);
        let puts = |bytes| vec![put("a", bytes), put("z", 1)];
        assert_eq!(choose(vec![Step::Get("a".into()), Step::Get("z".into())], false, Some(0..1)), Strategy::ReadOnly);
        assert_eq!(choose(puts(1 << 20), true, None), Strategy::OneShard);
        assert_eq!(choose(puts(1), false, Some(0..1)), Strategy::ShardCommits(0..1));
        assert_eq!(choose(puts(1), true, Some(0..1)), Strategy::LockAll);
        assert_eq!(choose(puts(1 << 20), false, Some(0..1)), Strategy::LockAll);
    }
}
