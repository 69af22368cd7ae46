//! A client that owns two keys, and works on them in rounds: up to three connections ask at once, and [`KeyModel`]
//! judges all answers.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use matrixkv::types::Rng;

use super::turn::{COMMAND_KEYS, Key, Lane, Turn};
use crate::{
    check::{
        Invariant,
        model::{Call, Claim, KeyModel, Stuck, Timing},
    },
    client::{Client, FIRST_PAUSE_MAX},
    cluster::Cluster,
    knobs::Clients,
};

/// How the keys begin.
const PREFIX: &str = Clients::Commands.prefix();

/// The longest pause between two rounds.
const PAUSE_MAX: Duration = Duration::from_millis(1000);

/// Connections that ask at once.
const LANES: usize = 3;

/// A key is given up before it has taken as many writes with an id as it may. One with a list of tags counts twice.
const IDS_MAX: usize = 120;

struct Owner<G: Cluster> {
    lanes: Vec<Lane<G>>,
    keys: [Key; COMMAND_KEYS],
    models: [KeyModel; COMMAND_KEYS],
    rng: Rng,
}

/// Works as the client at `place` until `until`.
pub(super) async fn work<G: Cluster>(client: Client<G>, place: usize, mut rng: Rng, until: Duration) {
    let cluster = client.cluster.clone();
    let lanes = (0..LANES).map(|number| Lane::new(client.twin(number), number, rng.fork())).collect();
    let keys = std::array::from_fn(|slot| Key::new(format!("{PREFIX}{place}/"), slot, 0));
    let mut owner = Owner { lanes, keys, models: Default::default(), rng };
    cluster.sleep(owner.rng.duration(Duration::ZERO, FIRST_PAUSE_MAX / cluster.knobs().load_factor)).await;
    while cluster.now() < until {
        owner.round().await;
        cluster.think(owner.rng.duration(Duration::ZERO, PAUSE_MAX / cluster.knobs().load_factor)).await;
    }
}

impl<G: Cluster> Owner<G> {
    async fn round(&mut self) {
        for key in &mut self.keys {
            if key.copied.is_none() || self.rng.chance(0.15) {
                key.copied = Some(self.lanes[0].draw_once(key));
                key.ids += 1;
            }
        }
        let lanes = self.rng.between(1, LANES as u64) as usize;
        // Connections meet more often if all prefer one key.
        let hot = self.rng.below(COMMAND_KEYS as u64) as usize;
        let turns = join_all(self.lanes[..lanes].iter_mut().map(|lane| lane.take_turn(&self.keys, hot))).await;
        turns.iter().filter_map(|turn| turn.new_id).for_each(|slot| self.keys[slot].ids += 1);
        let timing = self.lanes[0].client.timing_of(&self.keys.iter().map(|key| &key.name[..]).collect::<Vec<_>>());
        let mut results: Vec<_> = (0..COMMAND_KEYS).map(|slot| self.judge_counts(slot, &turns, &timing)).collect();
        for (slot, result) in results.iter_mut().enumerate() {
            let calls = calls_on(slot, &turns, None);
            self.keys[slot].note_calls(&calls);
            let judged = self.models[slot].judge(calls, self.keys[slot].copied_id(), &timing);
            *result = judged.and(result.clone());
        }
        let is_confused = turns.iter().any(|turn| turn.is_confused);
        for (slot, result) in results.into_iter().enumerate() {
            let cluster = &self.lanes[0].client.cluster;
            match result {
                Ok(()) if !is_confused && self.keys[slot].ids < IDS_MAX => continue,
                Err(Stuck::Wrong(why)) if !is_confused => {
                    let key = cluster.record().observer.reporter().binary_key(&self.keys[slot].name);
                    cluster.record().violation(Invariant::Linearizable, cluster.now(), format!("{key}: {why}"));
                }
                _ => cluster.record().count("commands: keys given up", 1),
            }
            self.replace(slot).await;
        }
    }

    /// A count of 1 for two keys says that exactly one of them was there. The first key's slot stands for both.
    fn judge_counts(&self, slot: usize, turns: &[Turn], timing: &Timing) -> Result<(), Stuck> {
        if slot > 0 || turns.iter().all(|turn| turn.either.is_none()) {
            return Ok(());
        }
        let judge = |there: usize| {
            let mut models = self.models.clone().into_iter().enumerate();
            models.try_for_each(|(slot, mut model)| model.judge(calls_on(slot, turns, Some(there)), None, timing))
        };
        either_way(judge)
    }

    /// Goes on with a new key. The old one is deleted if that is possible now, so that shards do not multiply.
    async fn replace(&mut self, slot: usize) {
        let next = self.keys[slot].next();
        let old: Bytes = std::mem::replace(&mut self.keys[slot], next).name;
        self.models[slot] = KeyModel::default();
        self.lanes[0].discard(&old).await;
    }
}

/// The answers are wrong only if `judge` finds them wrong for both slots. A slot that it cannot judge may be right.
fn either_way(judge: impl Fn(usize) -> Result<(), Stuck>) -> Result<(), Stuck> {
    match judge(0) {
        Err(Stuck::Wrong(_)) => judge(1),
        other => other,
    }
}

/// The calls of a round on one key. With `there`, the first count of 1 is taken to mean the key in that slot.
fn calls_on(slot: usize, turns: &[Turn], mut there: Option<usize>) -> Vec<Call> {
    let mut calls = Vec::new();
    for turn in turns {
        let either = turn.either.and_then(|order| Some((order, there.take()?)));
        for (_, call) in turn.calls.iter().filter(|(own, _)| *own == slot) {
            let mut call = call.clone();
            if let Some((_, there)) = either.filter(|(order, _)| *order == call.order) {
                call.steps[0].1.push(Claim::Exists(slot == there));
            }
            calls.push(call);
        }
    }
    calls
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_is_wrong_only_if_neither_key_explains_it() {
        let is_wrong =
            |ends: [Result<(), Stuck>; 2]| matches!(either_way(|slot| ends[slot].clone()), Err(Stuck::Wrong(_)));
        let wrong = || Err(Stuck::Wrong(String::new()));
        assert!(is_wrong([wrong(), wrong()]));
        for other in [Ok(()), Err(Stuck::TooManyUnknown)] {
            assert!(!is_wrong([wrong(), other.clone()]) && !is_wrong([other, wrong()]));
        }
    }
}
