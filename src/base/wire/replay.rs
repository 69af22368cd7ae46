//! The results of a transaction, as a shard keeps them for its retries.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Program, Ran, StepResult, WriteId, decode, encode, encoded_bytes};

/// Encoded results, with the keys of their transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replay(Bytes);

impl Replay {
    /// Longer results are not kept.
    pub const BYTES_MAX: usize = 16 << 10;

    /// The results of `program`, unless they are too long.
    pub fn new(program: &Program, ran: &Ran) -> Option<Replay> {
        let uses = program.sorted_uses();
        let content = (Vec::from_iter(uses.iter().map(|(key, _)| key)), ran.results.as_ref()?);
        (encoded_bytes(&content) <= Replay::BYTES_MAX).then(|| Replay(encode(&content).into()))
    }

    /// The results, if `program` names the same keys. The user of a retry may read those, and could forge the hash by
    /// which a shard finds the results.
    pub fn results(&self, program: &Program) -> Option<Vec<StepResult>> {
        let (keys, results): (Vec<Bytes>, _) = decode(&self.0).ok()?;
        program.sorted_uses().iter().map(|(key, _)| *key).eq(&keys).then_some(results)
    }

    /// Its size.
    pub fn bytes(&self) -> usize {
        self.0.len()
    }
}

/// The memory of a transaction that a shard is to keep. The first two variants have the bytes of an `Option`, which
/// released commands and rows have in this place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Remember {
    /// Nothing.
    Nothing,
    /// Its id, and whether its conditions held.
    Branch(WriteId, bool),
    /// Its results too.
    Results(WriteId, bool, Replay),
}

impl Remember {
    /// The id, and whether the conditions held.
    pub fn branch(&self) -> Option<(WriteId, bool)> {
        match *self {
            Remember::Nothing => None,
            Remember::Branch(id, is_then) | Remember::Results(id, is_then, _) => Some((id, is_then)),
        }
    }

    /// The results.
    pub fn replay(&self) -> Option<&Replay> {
        if let Remember::Results(.., replay) = self { Some(replay) } else { None }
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
        let ran = |bytes| Ran { is_then: true, results: Some(vec![StepResult::Found(found(bytes))]) };
        let longest = ran(Replay::BYTES_MAX - 33);
        let replay = Replay::new(&get("a"), &longest).unwrap();
        assert_eq!((replay.results(&get("a")), replay.results(&get("b"))), (longest.results, None));
        assert_eq!(Replay::new(&get("a"), &ran(Replay::BYTES_MAX)), None);
    }

    #[test]
    fn a_branch_keeps_its_released_bytes() {
        let id = Program::default().id(b"name");
        assert_eq!(encode(&(Remember::Nothing, Remember::Branch(id, true))), encode(&(None::<()>, Some((id, true)))));
    }
}
