//! Transactions as data: a list of conditions and two branches of steps. Shards and coordinators evaluate them with the
//! same function.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_128;

use super::{Edit, FoundValue, OpError, Ttl, When, WriteId, encode, encoded_size_bytes, shared};

/// Maximum number of keys in a transaction, and in one request that reads, locks or releases keys.
pub const PROGRAM_KEYS_MAX: usize = 1024;
/// Maximum number of keys in a Redis transaction, from [`crate::types::ClusterVersion::RELEASE_0_2_0`] on. No Redis
/// command can have more arguments than this.
pub const REDIS_TXN_KEYS_MAX: usize = 65_536;
/// Limits the total bytes that the steps of one program may copy. The limit is this factor times the maximum value
/// size, or this factor times 1 MiB if that is larger.
const COPIED_BYTES_LIMIT_FACTOR: u64 = 4;

/// An if-then-else transaction, which takes effect atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// The conditions, all of which must hold for the `then` branch to run.
    #[serde(deserialize_with = "shared::deserialize_shared_key_pairs")]
    pub conditions: Vec<(Bytes, KeyCondition)>,
    /// The steps to run if all conditions hold.
    pub then: Vec<Step>,
    /// The steps to run if any condition fails.
    pub otherwise: Vec<Step>,
}

/// A condition on a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyCondition {
    /// A condition on the key's existence or version.
    ExistenceOrVersion(When),
    /// The key exists and has exactly this value.
    ValueEquals(#[serde(deserialize_with = "shared::deserialize_shared_bytes")] Bytes),
}

/// One operation in a [`Program`]. A step sees the writes of the preceding steps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Reads a key.
    Get(#[serde(deserialize_with = "shared::deserialize_shared_bytes")] Bytes),
    /// Writes or deletes a key.
    Write(#[serde(deserialize_with = "shared::deserialize_shared_bytes")] Bytes, Edit, Ttl),
    /// Copies the value and TTL of `from` to `to`. Does nothing if `from` does not exist.
    Copy {
        /// The key that is read.
        from: Bytes,
        /// The destination key of the copy.
        to: Bytes,
    },
}

/// How a transaction may access a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyUse {
    /// Whether the transaction may change the key.
    pub may_write: bool,
    /// Whether the transaction needs the key's value. If not, [`FoundValue::value`] is left empty.
    pub needs_value: bool,
}

impl KeyUse {
    /// Reads the value.
    pub const READ: KeyUse = KeyUse { may_write: false, needs_value: true };
    /// Reads the value, and may change it.
    pub const UPDATE: KeyUse = KeyUse { may_write: true, needs_value: true };

    /// Returns the union of the two kinds of access.
    pub fn union(self, other: KeyUse) -> KeyUse {
        KeyUse { may_write: self.may_write || other.may_write, needs_value: self.needs_value || other.needs_value }
    }
}

/// The net change that a transaction makes to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Sets the key's value and TTL.
    Put(#[serde(deserialize_with = "shared::deserialize_shared_bytes")] Bytes, Ttl),
    /// Keeps the key's value, if the key exists, but gives the key a new version and the given TTL.
    KeepValue(Ttl),
    /// Deletes the key. This is also the net change if the transaction created the key and then deleted it.
    Remove,
}

impl Change {
    /// Returns this change with `elapsed_millis` deducted from the TTL that it sets, leaving at least one millisecond.
    pub fn with_ttl_reduced_by(mut self, elapsed_millis: u64) -> Change {
        if let Change::Put(_, ttl) | Change::KeepValue(ttl) = &mut self
            && let Ttl::Millis(millis) | Ttl::ExpiresAt { millis, .. } = ttl
        {
            *millis = millis.saturating_sub(elapsed_millis).max(1);
        }
        self
    }

    /// Returns the size in bytes of the value that this change puts, or zero if it puts none.
    pub fn written_value_bytes(&self) -> usize {
        if let Change::Put(value, _) = self { value.len() } else { 0 }
    }
}

/// The result of a [`Program`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramResult {
    /// Whether all conditions held, so that the `then` branch ran.
    pub conditions_held: bool,
    /// The result of each step in the branch that ran. `None` if an earlier attempt already executed the program and no
    /// shard has kept its results.
    pub results: Option<Vec<StepResult>>,
}

/// The result of a [`Step`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepResult {
    /// The result of a get, or `None` if the key does not exist.
    Found(Option<FoundValue>),
    /// The result of a write or a copy.
    Written {
        /// Whether the key existed before the step. For a copy, this refers to the source key.
        existed: bool,
        /// The version of the written key after the step, or `None` if the key does not exist.
        version: Option<u64>,
        /// The number that the edit produced, such as the new value after an increment. See [`Edit::apply`].
        number: i64,
    },
}

/// The working state of one key while a [`Program`] is evaluated.
pub struct KeyEvaluationState {
    /// The key to which this state belongs.
    pub key: Bytes,
    /// The key's current value, or `None` if the key does not exist.
    pub current_value: Option<FoundValue>,
    /// The version that the key gets if the program writes it.
    pub next_version: u64,
    /// The combined effect on this key of all transaction steps evaluated so far, or `None` if none of them has written
    /// it.
    pub change: Option<Change>,
}

/// Returns the evaluation state of `key` from `states`, which must be sorted by key and must include `key`.
fn key_state_mut<'a>(states: &'a mut [KeyEvaluationState], key: &Bytes) -> &'a mut KeyEvaluationState {
    &mut states[states.binary_search_by(|state| state.key.cmp(key)).expect("the key has no state")]
}

impl Program {
    pub(super) fn steps(&self) -> impl DoubleEndedIterator<Item = &Step> {
        self.then.iter().chain(&self.otherwise)
    }

    /// Returns the keys in the conditions and in both branches, including duplicates.
    pub(super) fn referenced_keys(&self) -> impl Iterator<Item = &Bytes> {
        let sources =
            self.steps().filter_map(|step| if let Step::Copy { from, .. } = step { Some(from) } else { None });
        let targets = self.steps().map(|(Step::Get(key) | Step::Write(key, ..) | Step::Copy { to: key, .. })| key);
        self.conditions.iter().map(|(key, _)| key).chain(targets).chain(sources)
    }

    /// Returns each occurrence of a key in the conditions and in both branches, with the kind of access.
    pub fn key_accesses(&self) -> impl Iterator<Item = (&Bytes, KeyUse)> {
        let replace = KeyUse { may_write: true, needs_value: false };
        let tested = self.conditions.iter();
        let tested = tested.map(|(key, condition)| {
            (key, KeyUse { may_write: false, needs_value: !matches!(condition, KeyCondition::ExistenceOrVersion(_)) })
        });
        let used = self.steps().flat_map(move |step| match step {
            Step::Get(key) => [Some((key, KeyUse::READ)), None],
            Step::Write(key, Edit::Put(_) | Edit::Remove, _) => [Some((key, replace)), None],
            Step::Write(key, ..) => [Some((key, KeyUse::UPDATE)), None],
            Step::Copy { from, to } => [Some((from, KeyUse::READ)), Some((to, replace))],
        });
        tested.chain(used.flatten())
    }

    /// Returns the distinct keys in ascending order, each with the union of its accesses.
    pub fn keys(&self) -> Vec<(Bytes, KeyUse)> {
        self.sorted_key_accesses().iter().map(|&(key, key_use)| (key.clone(), key_use)).collect()
    }

    /// Returns the distinct keys and their accesses like [`Self::keys`], but by reference. Avoids allocating for a
    /// short program, because every replica evaluates it.
    pub fn sorted_key_accesses(&self) -> SmallVec<(&Bytes, KeyUse), 8> {
        let mut keys = SmallVec::<(&Bytes, KeyUse), 8>::new();
        self.key_accesses().for_each(|used| keys.push(used));
        keys.sort_unstable_by_key(|(key, _)| *key);
        keys.dedup_by(|(key, key_use), (kept, uses)| {
            *uses = if key == kept { uses.union(*key_use) } else { *uses };
            key == kept
        });
        keys
    }

    /// Returns the index of the first key that the program may write. The program's write id, which deduplicates its
    /// retries, is stored in that key's row.
    pub fn write_id_key_index<K>(keys: &[(K, KeyUse)]) -> Option<usize> {
        keys.iter().position(|(_, key_use)| key_use.may_write)
    }

    /// Returns whether the program may set a TTL, and so needs a reading of the shard's replicated clock.
    pub fn needs_shard_time(&self) -> bool {
        self.steps().any(|step| matches!(step, Step::Write(_, _, ttl) if ttl.millis().is_some()))
    }

    /// Returns the size in bytes of the value in each write step.
    pub fn value_lengths(&self) -> impl Iterator<Item = usize> {
        self.steps().filter_map(|step| if let Step::Write(_, edit, _) = step { Some(edit.value_bytes()) } else { None })
    }

    /// Returns the total size of the program's keys and values, in bytes.
    pub fn bytes(&self) -> usize {
        let tested = self
            .conditions
            .iter()
            .map(|(_, condition)| if let KeyCondition::ValueEquals(value) = condition { value.len() } else { 0 });
        self.referenced_keys().map(Bytes::len).chain(tested).chain(self.value_lengths()).sum()
    }

    /// Returns, for each of the sorted `keys`, how many bytes of the encoded program follow the last write to that key.
    /// The WAL uses these offsets to refer to a value inside the raft entry instead of storing it twice. `is_then` is
    /// true if the `then` branch ran, and false for `otherwise`.
    pub fn bytes_after_last_writes(&self, is_then: bool, keys: &[(&Bytes, KeyUse)]) -> SmallVec<usize, 8> {
        let (steps, mut later) =
            if is_then { (&self.then, encoded_size_bytes(&self.otherwise)) } else { (&self.otherwise, 0) };
        let mut after = SmallVec::<Option<usize>, 8>::from_iter(std::iter::repeat_n(None, keys.len()));
        for step in steps.iter().rev() {
            if let Step::Write(key, ..) = step
                && let Ok(index) = keys.binary_search_by_key(&key, |(key, _)| key)
            {
                after[index].get_or_insert(later);
            }
            later += encoded_size_bytes(step);
        }
        after.into_iter().map(Option::unwrap_or_default).collect()
    }

    /// Returns whether the program may write a value that is larger than the program itself, by a copy or an append.
    pub fn may_copy_or_append(&self) -> bool {
        self.steps().any(|step| matches!(step, Step::Copy { .. } | Step::Write(_, Edit::Append(_), _)))
    }

    /// Returns whether all of the program's writes are deletes.
    pub fn only_deletes_keys(&self) -> bool {
        self.steps().all(|step| matches!(step, Step::Get(_) | Step::Write(_, Edit::Remove, _)))
    }

    /// Returns the id that deduplicates retries of this program. It is a hash of the client's `name` for the request
    /// and of the program itself, so a different program with the same name gets a different id.
    pub fn deduplication_id(&self, name: &[u8]) -> WriteId {
        WriteId::from_hash(xxh3_128(&encode(&(name, self))).to_be_bytes())
    }

    /// Evaluates the program on `states`, which must hold the state of each key in [`Self::keys`], and records the
    /// program's writes in them. After an error they may be partly modified, and must be discarded.
    pub fn evaluate(&self, states: &mut [KeyEvaluationState], value_bytes_max: u64) -> Result<ProgramResult, OpError> {
        let conditions_held = self
            .conditions
            .iter()
            .all(|(key, condition)| condition.holds(key_state_mut(states, key).current_value.as_ref()));
        let steps = if conditions_held { &self.then } else { &self.otherwise };
        let mut results = Vec::with_capacity(steps.len());
        // Limit the total bytes copied: a few short steps could otherwise copy a large value many times.
        let mut copied_bytes = 0;
        let copied_bytes_max = value_bytes_max.max(1 << 20).saturating_mul(COPIED_BYTES_LIMIT_FACTOR);
        for (index, step) in steps.iter().enumerate() {
            let result = step.run(states, value_bytes_max);
            results.push(result.map_err(|reason| OpError::StepFailed { number: index + 1, reason: Box::new(reason) })?);
            if let Some(key) = step.key_needing_whole_value() {
                copied_bytes +=
                    key_state_mut(states, key).current_value.as_ref().map_or(0, |found| found.value.len() as u64);
            }
            if copied_bytes > copied_bytes_max {
                return Err(OpError::StepsCopyTooManyBytes(copied_bytes_max));
            }
        }
        Ok(ProgramResult { conditions_held, results: Some(results) })
    }
}

impl KeyCondition {
    fn holds(&self, found: Option<&FoundValue>) -> bool {
        match self {
            KeyCondition::ExistenceOrVersion(when) => when.holds(found.map(|found| found.version)),
            KeyCondition::ValueEquals(value) => found.is_some_and(|found| found.value == *value),
        }
    }
}

impl Step {
    /// Returns the key whose entire value the step returns or rewrites, if any.
    pub(super) fn key_needing_whole_value(&self) -> Option<&Bytes> {
        match self {
            Step::Get(key) | Step::Copy { from: key, .. } | Step::Write(key, Edit::Append(_), _) => Some(key),
            Step::Write(..) => None,
        }
    }

    fn run(&self, states: &mut [KeyEvaluationState], value_bytes_max: u64) -> Result<StepResult, OpError> {
        let (key, edit, ttl, is_copy) = match self {
            Step::Get(key) => return Ok(StepResult::Found(key_state_mut(states, key).current_value.clone())),
            Step::Write(key, edit, ttl) => (key, edit.clone(), *ttl, false),
            Step::Copy { from, to } => {
                let Some(FoundValue { value, remaining_ttl_millis: millis_left, .. }) =
                    key_state_mut(states, from).current_value.clone()
                else {
                    let version = key_state_mut(states, to).current_value.as_ref().map(|found| found.version);
                    return Ok(StepResult::Written { existed: false, version, number: 0 });
                };
                (to, Edit::Put(value), millis_left.map_or(Ttl::Forever, Ttl::Millis), true)
            }
        };
        let state = key_state_mut(states, key);
        let existed = is_copy || state.current_value.is_some();
        let is_kept = matches!(edit, Edit::Keep);
        let (value, number) = edit.apply(state.current_value.as_ref().map(|found| &found.value), value_bytes_max)?;
        if state.current_value.is_none() && value.is_none() {
            state.change.get_or_insert(Change::KeepValue(Ttl::Keep));
            return Ok(StepResult::Written { existed, version: None, number });
        }
        let earlier = state.change.take();
        let ttl = match (ttl, &earlier) {
            (Ttl::Keep, Some(Change::Put(_, earlier) | Change::KeepValue(earlier))) => *earlier,
            (Ttl::Keep, Some(Change::Remove)) => Ttl::Forever,
            _ => ttl,
        };
        let before = state.current_value.take().and_then(|found| found.remaining_ttl_millis);
        let millis_left = if ttl == Ttl::Keep { before } else { ttl.millis() };
        state.current_value = value.clone().map(|value| FoundValue {
            value,
            version: state.next_version,
            remaining_ttl_millis: millis_left,
        });
        state.change = Some(match value {
            None => Change::Remove,
            Some(_) if is_kept && !matches!(earlier, Some(Change::Put(..))) => Change::KeepValue(ttl),
            Some(value) => Change::Put(value, ttl),
        });
        Ok(StepResult::Written { existed, version: state.current_value.as_ref().map(|found| found.version), number })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Evaluates a program in a state where `a` is "1" with a TTL of 5 ms, and `b` does not exist.
    fn evaluate(
        conditions: Vec<(Bytes, KeyCondition)>,
        then: Vec<Step>,
    ) -> Result<(ProgramResult, BTreeMap<Bytes, Change>), OpError> {
        let a = Some(FoundValue { value: "1".into(), version: 3, remaining_ttl_millis: Some(5) });
        let mut states = [("a", a), ("b", None)].map(|(key, current_value)| KeyEvaluationState {
            key: key.into(),
            current_value,
            next_version: 9,
            change: None,
        });
        let result =
            Program { conditions, then, otherwise: vec![Step::Get("b".into())] }.evaluate(&mut states, 2 << 20)?;
        Ok((result, states.into_iter().filter_map(|state| Some((state.key, state.change?))).collect()))
    }

    fn write(key: &'static str, edit: Edit, ttl: Ttl) -> Step {
        Step::Write(key.into(), edit, ttl)
    }

    #[test]
    fn one_condition_that_fails_selects_the_other_branch() {
        let then = || vec![write("a", Edit::Remove, Ttl::Forever)];
        let conditions = |value: &'static str| {
            vec![
                ("b".into(), KeyCondition::ExistenceOrVersion(When::Absent)),
                ("a".into(), KeyCondition::ValueEquals(value.into())),
            ]
        };
        assert_eq!(evaluate(conditions("1"), then()).unwrap().1, [("a".into(), Change::Remove)].into());
        let otherwise = ProgramResult { conditions_held: false, results: Some(vec![StepResult::Found(None)]) };
        assert_eq!(evaluate(conditions("2"), then()), Ok((otherwise, BTreeMap::new())));
    }

    #[test]
    fn the_steps_of_a_key_become_one_change() {
        use Ttl::*;
        let change = |key: &str, steps| evaluate(Vec::new(), steps).unwrap().1.remove(key.as_bytes());
        let add = || write("a", Edit::Add(1), Keep);
        assert_eq!(change("a", vec![add(), add()]), Some(Change::Put("3".into(), Keep)));
        assert_eq!(change("a", vec![write("a", Edit::Keep, Millis(7))]), Some(Change::KeepValue(Millis(7))));
        assert_eq!(
            change("a", vec![write("a", Edit::Keep, Millis(7)), add()]),
            Some(Change::Put("2".into(), Millis(7)))
        );
        assert_eq!(change("a", vec![add(), write("a", Edit::Keep, Forever)]), Some(Change::Put("2".into(), Forever)));
        assert_eq!(change("a", vec![write("a", Edit::Remove, Keep), add()]), Some(Change::Put("1".into(), Forever)));
        let copy = |from: &'static str, to: &'static str| Step::Copy { from: from.into(), to: to.into() };
        assert_eq!(change("b", vec![add(), copy("a", "b")]), Some(Change::Put("2".into(), Millis(5))));
        assert_eq!(change("a", vec![copy("b", "a")]), None);
        let remove = || write("b", Edit::Remove, Forever);
        assert_eq!(change("b", vec![remove(), write("b", Edit::Keep, Millis(7))]), Some(Change::KeepValue(Keep)));
        assert_eq!(change("b", vec![copy("a", "b"), remove(), remove()]), Some(Change::Remove));
    }

    #[test]
    fn elapsed_time_shortens_only_new_ttls() {
        let until = |millis| Change::KeepValue(Ttl::ExpiresAt { millis, expires_at_ms: 99 });
        assert_eq!((until(9).with_ttl_reduced_by(4), until(9).with_ttl_reduced_by(40)), (until(5), until(1)));
        assert_eq!(Change::KeepValue(Ttl::Keep).with_ttl_reduced_by(4), Change::KeepValue(Ttl::Keep));
    }

    #[test]
    fn an_invalid_step_fails_the_program() {
        let put = |value: Bytes| write("b", Edit::Put(value), Ttl::Forever);
        let error = evaluate(Vec::new(), vec![put("x".into()), write("b", Edit::Add(1), Ttl::Keep)]).unwrap_err();
        assert_eq!(error.to_string(), "step 2: value is not an integer or out of range");
        let gets = std::iter::repeat_n(Step::Get("b".into()), 9);
        let error = evaluate(Vec::new(), [put(vec![0; 1 << 20].into())].into_iter().chain(gets).collect()).unwrap_err();
        assert_eq!(error, OpError::StepsCopyTooManyBytes(8 << 20));
    }
}
