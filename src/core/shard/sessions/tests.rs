//! Tests client sessions with random histories, and at limits that no story test reaches.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    table::{IDLE_TIMEOUT_MILLIS, SESSIONS_AFTER_PRUNING_MAX},
    *,
};
use crate::{engine::Engine, env::MemoryDisk, types::Rng, wire::WriteId};

const DONE: ConditionalWriteResult = ConditionalWriteResult { is_applied: true, version: None };

#[derive(Clone, Copy, Default)]
struct Shard {
    id: ShardId,
    sessions: SessionSummary,
}

impl Shard {
    fn find_earlier_result(
        &self,
        sequence: SessionSequence,
        batch: &Batch,
    ) -> Result<Option<ConditionalWriteResult>, StaleSequenceNumber> {
        self.sessions
            .find_earlier_result(self.id, sequence, WriteId::from_session_sequence(sequence, &()).request_hash(), batch)
            .unwrap()
    }

    fn record(&mut self, sequence: SessionSequence, time: u64, batch: &mut Batch) {
        let hash = WriteId::from_session_sequence(sequence, &()).request_hash();
        self.sessions.record_write_result(self.id, sequence, (hash, DONE), time, batch).unwrap();
    }
}

fn engine() -> Engine {
    Engine::open(&MemoryDisk::default(), "/store.redb".as_ref()).unwrap()
}

/// Checks that no request is executed twice when the network delays and duplicates requests. Like a transaction, each
/// simulated request first locks its key, and only later records its sequence number in the client's session.
#[test]
fn no_number_is_executed_twice_across_expiry_splits_and_merges() {
    let engine = engine();
    let mut retries = 0;
    let mut refusals = 0;
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        let batch = &mut Batch::new(engine.view());
        let mut by_first_key = BTreeMap::from([(0, Shard::default())]);
        let mut sent = Vec::new();
        let mut locks = BTreeMap::new();
        let mut executed = BTreeSet::new();
        let mut time = 1;
        for step in 1..300 {
            if step % 4 == 1 {
                sent.push((rng.below(4), rng.below(3) as u8, step));
            }
            let (key, session, number) = sent[sent.len().saturating_sub(1 + rng.below(8) as usize)];
            // Any attempt of a write may pass through a node that has not learned of the cluster's first user yet, and
            // that therefore treats the caller as anonymous.
            let user = if seed % 2 == 1 && rng.chance(0.5) { "" } else { "user" };
            let sequence = SessionSequence::new(user, &[session], number);
            let (&first, shard) = by_first_key.range_mut(..=key).next_back().unwrap();
            match rng.below(8) {
                0 => time += rng.below(2 * IDLE_TIMEOUT_MILLIS),
                1 if first < key => {
                    let right = Shard { id: ShardId(step), ..*shard };
                    right
                        .sessions
                        .install_session_table(right.id, shard.sessions.load_sessions(shard.id, batch).unwrap(), batch)
                        .unwrap();
                    by_first_key.insert(key, right);
                }
                1 if first > 0 => {
                    let right = by_first_key.remove(&first).unwrap();
                    let table = right.sessions.load_sessions(right.id, batch).unwrap();
                    let (_, left) = by_first_key.range_mut(..key).next_back().unwrap();
                    left.sessions.import_merged_shard_sessions(left.id, right.sessions, table, time, batch).unwrap();
                }
                _ if locks.contains_key(&key) => shard.record(locks.remove(&key).unwrap(), time, batch),
                _ => match shard.find_earlier_result(sequence, batch) {
                    Ok(None) => {
                        assert!(executed.insert(sequence.number), "seed {seed}: {sequence:?} runs twice");
                        locks.insert(key, sequence);
                    }
                    Ok(Some(_)) => {
                        assert!(executed.contains(&sequence.number), "seed {seed}: {sequence:?} never ran");
                        retries += 1;
                    }
                    Err(StaleSequenceNumber { next }) => {
                        assert_eq!(
                            shard.find_earlier_result(SessionSequence { number: next, ..sequence }, batch),
                            Ok(None)
                        );
                        refusals += 1;
                    }
                },
            }
        }
    }
    assert!(retries > 1000 && refusals > 1000, "{retries} retries, {refusals} refusals");
}

#[test]
fn a_flood_of_sessions_expires_only_those_of_its_user() {
    let engine = engine();
    let batch = &mut Batch::new(engine.view());
    let mut shard = Shard::default();
    let modest = SessionSequence::new("modest", &1_u64.to_be_bytes(), 1);
    shard.record(modest, 1, batch);
    let greedy = |number: u64| SessionSequence::new("greedy", &number.to_be_bytes(), number);
    let last = u64::from(SESSION_ENTRIES_MAX) + 10;
    for number in 1..=last {
        shard.record(greedy(number), 2, batch);
        assert!(shard.sessions.entry_count < SESSION_ENTRIES_MAX);
    }
    assert!(shard.find_earlier_result(greedy(1), batch).is_err());
    assert_eq!(shard.find_earlier_result(greedy(last - SESSIONS_AFTER_PRUNING_MAX as u64), batch), Ok(Some(DONE)));
    assert_eq!(shard.find_earlier_result(modest, batch), Ok(Some(DONE)));
    assert_eq!(shard.find_earlier_result(SessionSequence::new("modest", b"new", 1), batch), Ok(None));
}

#[test]
fn used_sequence_numbers_stay_rejected_after_their_user_is_evicted() {
    let engine = engine();
    let batch = &mut Batch::new(engine.view());
    let mut shard = Shard::default();
    let of_user = |number: u64| SessionSequence::new(&number.to_string(), b"session", number);
    for number in 1..1000 {
        shard.record(of_user(number), 1, batch);
    }
    shard.record(of_user(1000), 2 + IDLE_TIMEOUT_MILLIS, batch);
    assert_eq!(shard.sessions.entry_count, 513);
    assert!((1..1000).all(|number| shard.find_earlier_result(of_user(number), batch).is_err()));
}
