//! The results of a transaction, which a shard stores so that it can return them again to a retry.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Program, ProgramResult, StepResult, WriteId, decode, encode, encoded_size_bytes};

/// The results of a transaction's steps and the keys that it accessed, in encoded form. A shard stores them so that it
/// can return the same results to a retry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredTxnResults(Bytes);

impl StoredTxnResults {
    /// Maximum encoded size of stored results, in bytes. Larger results are not stored.
    pub const BYTES_MAX: usize = 16 << 10;

    /// Encodes the results of `program`. Returns `None` if there are none, or if they exceed [`Self::BYTES_MAX`].
    pub fn new(program: &Program, result: &ProgramResult) -> Option<StoredTxnResults> {
        let uses = program.sorted_key_accesses();
        let content = (Vec::from_iter(uses.iter().map(|(key, _)| key)), result.results.as_ref()?);
        (encoded_size_bytes(&content) <= StoredTxnResults::BYTES_MAX).then(|| StoredTxnResults(encode(&content).into()))
    }

    /// Returns the stored results if the retried `program` has the same keys as the original one. The shard finds
    /// results by a hash that a user could forge. The user was authorized only for the keys of `program`, so this
    /// comparison keeps them from reading results for other keys.
    pub fn results(&self, program: &Program) -> Option<Vec<StepResult>> {
        let (keys, results): (Vec<Bytes>, _) = decode(&self.0).ok()?;
        program.sorted_key_accesses().iter().map(|(key, _)| *key).eq(&keys).then_some(results)
    }

    /// Returns the encoded size in bytes.
    pub fn encoded_len(&self) -> usize {
        self.0.len()
    }
}

/// What a shard must record about a transaction to recognise its retries. The first two variants encode like `None` and
/// `Some`, because released builds store an `Option` in this position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnDedupRecord {
    /// Record nothing about the transaction, so a retry of it is not recognised.
    NoRecord,
    /// Record the transaction's id, and whether its conditions held.
    ConditionOutcome(WriteId, bool),
    /// Record the transaction's id, whether its conditions held, and its results.
    OutcomeAndStepResults(WriteId, bool, StoredTxnResults),
}

impl TxnDedupRecord {
    /// Returns the transaction's id and whether its conditions held, or `None` for `NoRecord`.
    pub fn id_and_branch_taken(&self) -> Option<(WriteId, bool)> {
        match *self {
            TxnDedupRecord::NoRecord => None,
            TxnDedupRecord::ConditionOutcome(id, conditions_held)
            | TxnDedupRecord::OutcomeAndStepResults(id, conditions_held, _) => Some((id, conditions_held)),
        }
    }

    /// Returns the transaction results that the shard must store so that a retry gets the same response, or `None` if
    /// this record has no results.
    pub fn stored_results(&self) -> Option<&StoredTxnResults> {
        if let TxnDedupRecord::OutcomeAndStepResults(.., stored) = self { Some(stored) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{FoundValue, Step};

    #[test]
    fn results_are_replayed_up_to_their_limit_and_only_for_the_same_keys() {
        let get = |key: &'static str| Program { then: vec![Step::Get(key.into())], ..Program::default() };
        let found = |bytes| {
            Some(FoundValue { value: vec![0; bytes].into(), version: u64::MAX, remaining_ttl_millis: Some(u64::MAX) })
        };
        let ran = |bytes| ProgramResult { conditions_held: true, results: Some(vec![StepResult::Found(found(bytes))]) };
        let longest = ran(StoredTxnResults::BYTES_MAX - 33);
        let stored = StoredTxnResults::new(&get("a"), &longest).unwrap();
        assert_eq!((stored.results(&get("a")), stored.results(&get("b"))), (longest.results, None));
        assert_eq!(StoredTxnResults::new(&get("a"), &ran(StoredTxnResults::BYTES_MAX)), None);
    }

    #[test]
    fn retry_record_without_results_encodes_like_an_option() {
        let id = Program::default().deduplication_id(b"name");
        assert_eq!(
            encode(&(TxnDedupRecord::NoRecord, TxnDedupRecord::ConditionOutcome(id, true))),
            encode(&(None::<()>, Some((id, true))))
        );
    }
}
