//! The results of a transaction, which a shard stores so that it can return them again to a retry.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Program, ProgramResult, StepResult, WriteId, decode, encode, encoded_bytes};

/// The encoded results of a transaction, together with its keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replay(Bytes);

impl Replay {
    /// Maximum encoded size of stored results, in bytes. Larger results are not stored.
    pub const BYTES_MAX: usize = 16 << 10;

    /// Encodes the results of `program`. Returns `None` if there are none, or if they exceed [`Self::BYTES_MAX`].
    pub fn new(program: &Program, result: &ProgramResult) -> Option<Replay> {
        let uses = program.sorted_uses();
        let content = (Vec::from_iter(uses.iter().map(|(key, _)| key)), result.results.as_ref()?);
        (encoded_bytes(&content) <= Replay::BYTES_MAX).then(|| Replay(encode(&content).into()))
    }

    /// Returns the stored results, but only if `program` has the same keys. The shard looks results up by a hash that a
    /// user could forge. Comparing the keys, for which the retry was authorized, keeps the user from reading the
    /// results for other keys.
    pub fn results(&self, program: &Program) -> Option<Vec<StepResult>> {
        let (keys, results): (Vec<Bytes>, _) = decode(&self.0).ok()?;
        program.sorted_uses().iter().map(|(key, _)| *key).eq(&keys).then_some(results)
    }

    /// Returns the encoded size in bytes.
    pub fn bytes(&self) -> usize {
        self.0.len()
    }
}

/// What a shard must record about a transaction to recognise its retries. The first two variants encode like `None` and
/// `Some`, because released builds store an `Option` in this position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetryRecord {
    /// Record nothing.
    Nothing,
    /// Record the transaction's id, and whether its conditions held.
    Branch(WriteId, bool),
    /// Record the transaction's id, whether its conditions held, and its results.
    Results(WriteId, bool, Replay),
}

impl RetryRecord {
    /// Returns the transaction's id and whether its conditions held, unless nothing is to be recorded.
    pub fn branch(&self) -> Option<(WriteId, bool)> {
        match *self {
            RetryRecord::Nothing => None,
            RetryRecord::Branch(id, is_then) | RetryRecord::Results(id, is_then, _) => Some((id, is_then)),
        }
    }

    /// Returns the results to record, if any.
    pub fn replay(&self) -> Option<&Replay> {
        if let RetryRecord::Results(.., replay) = self { Some(replay) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Found, Step};

    #[test]
    fn results_are_replayed_up_to_their_limit_and_only_for_the_same_keys() {
        let get = |key: &'static str| Program { then: vec![Step::Get(key.into())], ..Program::default() };
        let found =
            |bytes| Some(Found { value: vec![0; bytes].into(), version: u64::MAX, millis_left: Some(u64::MAX) });
        let ran = |bytes| ProgramResult { conditions_held: true, results: Some(vec![StepResult::Found(found(bytes))]) };
        let longest = ran(Replay::BYTES_MAX - 33);
        let replay = Replay::new(&get("a"), &longest).unwrap();
        assert_eq!((replay.results(&get("a")), replay.results(&get("b"))), (longest.results, None));
        assert_eq!(Replay::new(&get("a"), &ran(Replay::BYTES_MAX)), None);
    }

    #[test]
    fn retry_record_without_results_encodes_like_an_option() {
        let id = Program::default().id(b"name");
        assert_eq!(
            encode(&(RetryRecord::Nothing, RetryRecord::Branch(id, true))),
            encode(&(None::<()>, Some((id, true))))
        );
    }
}
