//! Chooses how a transaction commits. The ways differ only in their number of raft rounds.

use crate::{
    threshold::{Threshold, threshold},
    wire::{KeyUse, Program},
};

/// Bytes of a program and of the values that it has found, up to which they are sent to the shard of its first key.
const COMMIT_BYTES_MAX: Threshold<u64> = threshold!("optimistic-commit-bytes", 64 << 10);

/// Bytes that count for each key of such a program, beside the key and its values.
const KEY_BYTES_BESIDE: usize = 64;

/// The way in which a transaction commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Strategy {
    /// It only reads, and takes locks only if its keys change meanwhile.
    ReadOnly,
    /// One shard has all its keys, and runs it as one command.
    OneShard,
    /// The keys from this place on are locked. The first shard then evaluates and commits it in one command.
    FirstShardCommits(usize),
    /// Two-phase commit: all keys are locked, and this node evaluates it. The other ways fall back to this one.
    LockAll,
}

/// The longest program that the shard of its first key may commit.
#[derive(Clone, Copy)]
pub(crate) enum Length {
    /// A short one, since it is sent again after each conflict.
    Short,
    /// Any that fits an entry. That is for a writer whose keys nobody else locks.
    Long,
}

impl Length {
    pub(super) fn bytes_max(self, entry_bytes_max: u64) -> u64 {
        match self {
            Length::Short => COMMIT_BYTES_MAX.get().min(entry_bytes_max / 2),
            Length::Long => entry_bytes_max / 4 * 3,
        }
    }
}

/// All that the choice depends on, beside the program.
pub(super) struct Situation<F> {
    pub has_id: bool,
    /// Whether one shard has the first and the last key.
    pub is_one_shard: bool,
    /// The place of the first key beyond the first shard, if the cluster lets that shard commit. It takes a look at the
    /// route of each key, so it is computed only when needed.
    pub second_shard: F,
    /// See [`Length`].
    pub commit_bytes_max: u64,
}

impl Strategy {
    /// The cheapest way for `program`, whose keys are `uses`, ascending.
    pub fn choose<K: AsRef<[u8]>>(
        program: &Program,
        uses: &[(K, KeyUse)],
        situation: Situation<impl FnOnce() -> Option<usize>>,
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
        (situation.second_shard)().map_or(Strategy::LockAll, Strategy::FirstShardCommits)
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
    use crate::wire::{Edit, Lifetime, Step};

    fn choose(then: Vec<Step>, has_id: bool, second_shard: Option<usize>) -> Strategy {
        let program = Program { conditions: Vec::new(), then, otherwise: Vec::new() };
        let is_one_shard = second_shard.is_none();
        let situation = Situation {
            has_id,
            is_one_shard,
            second_shard: || second_shard,
            commit_bytes_max: Length::Short.bytes_max(8 << 20),
        };
        Strategy::choose(&program, &program.keys(), situation)
    }

    #[test]
    fn only_a_short_write_without_an_id_is_left_to_the_first_shard() {
        let put =
            |key: &'static str, bytes| Step::Write(key.into(), Edit::Put(vec![0; bytes].into()), Lifetime::Forever);
        let puts = |bytes| vec![put("a", bytes), put("z", 1)];
        assert_eq!(choose(vec![Step::Get("a".into()), Step::Get("z".into())], false, Some(1)), Strategy::ReadOnly);
        assert_eq!(choose(puts(1 << 20), true, None), Strategy::OneShard);
        assert_eq!(choose(puts(1), false, Some(1)), Strategy::FirstShardCommits(1));
        assert_eq!(choose(puts(1), true, Some(1)), Strategy::LockAll);
        assert_eq!(choose(puts(1 << 20), false, Some(1)), Strategy::LockAll);
    }
}
