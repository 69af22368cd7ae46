//! Checks for values that are corrupt on all their replicas. Requests for them must fail with an error that names the
//! key, while all other keys are served, until a client replaces the values or an administrator deletes them.

use std::{ops::Range, time::Duration};

use madsim::time::sleep;
use matrixkv::{api::status::Problem, types::abbreviate_key};
use serde_json::json;

use super::{
    Failure,
    damage::COLD_VALUES,
    load::{Load, VALUE_BYTES},
    recovery::{GRACE, HEALS_WITHIN, WRITE_INTERVAL_MIN},
};
use crate::{
    check::{Invariant, register::Fate, sums::VALUES},
    cluster::call::{Call, Called},
    env::KillKind,
    knobs::seeded_rng,
    show,
    world::World,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The remedy that the status suggests for lost values.
const DELETE_LOST: &str = "`matrixkv ctl verify --delete-lost`";
/// The text that is appended to a lost value.
const SUFFIX: &str = "!";
/// Number of values written to a shard whose followers are stalled.
const BACKLOG_VALUES: usize = 16;

/// Corrupts four values on all nodes. One is read and overwritten, one is deleted, and one is found only by a
/// verification. With `stalls`, a committed write needs the fourth. The node `first` loses power after the corruption
/// is detected.
pub(super) async fn give_up(load: &Load, first: usize, stalls: bool) -> Result<(), Failure> {
    let world = &load.world;
    load.write(0..COLD_VALUES + world.knobs().keys as u64, VALUE_BYTES).await?;
    // Choose among the older values, which have been flushed.
    let from = seeded_rng(world.knobs().seed, "lost values").below(COLD_VALUES / 4);
    // The last two are in one shard.
    let lost @ [read, deleted, needed, unread] = [0, 1, 2, 2 + world.knobs().keys as u64].map(|offset| from + offset);
    let others = || (from..COLD_VALUES).step_by(31).filter(|number| !lost.contains(number));
    lost.into_iter().try_for_each(|number| destroy(world, number, nodes(world)))?;

    require_named(load, read).await?;
    load.read_everywhere(others()).await?;
    // If shards split by themselves, one may already begin at that key.
    if !world.knobs().splits() {
        require_no_split(load, read).await?;
    }
    world.kill(first, KillKind::Power).await;
    world.restart(first);
    require_named(load, read).await?;
    load.insist(load.put(read, VALUE_BYTES)).await?;
    load.insist(load.delete(deleted)).await?;
    load.require_value(deleted, None).await?;

    let may_be_appended = stalls && append(load, needed).await?;
    // Tell the model only at this point, so that until here it checks that each replica finds the row that its last
    // change left.
    world.intend(|intents| intents.damage.lost_keys.extend([unread, needed].map(|number| load.key(number).into())));
    let is_appended = may_be_appended && has_stopped(load, needed).await?;
    if is_appended {
        resume_stopped_shard(load, needed).await?;
    }
    follow_status(load, [unread, needed]).await?;
    load.verify(HEALS_WITHIN).await?;
    load.read_everywhere(others().chain([read])).await?;
    load.require_value(unread, None).await?;
    load.require_value(needed, is_appended.then_some(SUFFIX)).await?;
    load.insist(load.put(unread, VALUE_BYTES)).await?;
    world.record().count("lost values that were given up", 1);
    Ok(())
}

fn nodes(world: &World) -> Range<usize> {
    0..world.knobs().nodes
}

/// Flips a bit in each copy of a value on these nodes, after the value's marker.
pub(super) fn destroy(world: &World, number: u64, nodes: impl Iterator<Item = usize>) -> Result<(), Failure> {
    let marker = Load::marker(number);
    for node in nodes {
        let content = world.disk(node).content(VALUES).unwrap_or_default();
        let copies = content.windows(marker.len()).zip(0..).filter(|(window, _)| *window == marker.as_bytes());
        let starts: Vec<u64> = copies.map(|(_, start)| start).collect();
        if starts.is_empty() {
            return Err((Invariant::Recovery, format!("node{node} has not flushed {marker}")));
        }
        starts.into_iter().for_each(|start| world.rot(node, start + marker.len() as u64..start + VALUE_BYTES));
    }
    Ok(())
}

/// Checks that each node soon rejects a read of the value with an error that names its key, and that none gives a
/// definite response meanwhile.
async fn require_named(load: &Load, number: u64) -> Result<(), Failure> {
    let (world, call, key) = (&load.world, load.get(number), load.key(number));
    let words = format!("\"{}\" is damaged on all its replicas", abbreviate_key(key.as_bytes()));
    let is_named = |called: &Called| called.json()["error"].as_str().is_some_and(|error| error.contains(&words));
    let until = world.now() + GRACE * 2;
    for node in nodes(world) {
        loop {
            let called = call.to(world, node).await;
            if called.status() == Some(503) && is_named(&called) {
                break;
            }
            if !called.is_undecided() || world.now() > until {
                let invariant = if called.is_undecided() { Invariant::Recovery } else { Invariant::Durable };
                return Err((invariant, format!("node{node} answers {call} with {called}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Checks that a split at the key of a value that is known to be lost is rejected.
async fn require_no_split(load: &Load, number: u64) -> Result<(), Failure> {
    let sample = load.send(Call::post("/split", json!({ "key": load.key(number) })), 0).await;
    match sample.is_done() {
        true => Err((Invariant::Recovery, format!("{} is done beside a lost value", sample.call))),
        false => Ok(()),
    }
}

/// Appends to a value whose corruption no request has revealed yet. Returns false if the append is rejected, which can
/// happen if a scrub has found the corruption.
async fn append(load: &Load, number: u64) -> Result<bool, Failure> {
    let step = json!({ "op": "append", "key": load.key(number), "value": SUFFIX });
    let sample = load.send(Call::post("/txn", json!({ "then": [step] })), 0).await;
    match sample.called.fate(load.world.now()) {
        Fate::Done(_) => Err((Invariant::Durable, format!("{} is done without the value", sample.call))),
        fate => Ok(fate != Fate::Refused),
    }
}

/// Returns whether an append to this value, whose outcome is unknown, has stopped its shard. If it has, the status must
/// report that.
async fn has_stopped(load: &Load, number: u64) -> Result<bool, Failure> {
    let (world, until) = (&load.world, load.world.now() + GRACE);
    let is_stop = |problem: &Problem| problem.what.contains("has stopped") && problem.remedy.contains(DELETE_LOST);
    while !load.problems().await.unwrap_or_default().iter().any(is_stop) {
        if world.now() > until {
            // The append may never have reached a log: a connection from before the power cut breaks only when it is
            // used. A shard that applies a later write has not stopped, and the key must then end up missing.
            let later = load.put(neighbours(world, number).next().expect("they have no end"), VALUE_BYTES);
            return match load.insist(later).await {
                Ok(()) => Ok(false),
                Err((_, why)) => {
                    Err((Invariant::Recovery, format!("the status names no shard that has stopped: {why}")))
                }
            };
        }
        sleep(POLL_INTERVAL).await;
    }
    world.record().count("shards that stopped at a lost value", 1);
    Ok(true)
}

/// Returns the numbers of unused keys in the same shard as the key `number`.
fn neighbours(world: &World, number: u64) -> impl Iterator<Item = u64> + use<> {
    let keys = world.knobs().keys;
    (number + COLD_VALUES * keys as u64..).step_by(keys)
}

/// Deletes the lost value at which a shard has stopped, and no other. The leader resumes, and its followers need a
/// snapshot, which runs into the shard's other lost value. Clients write meanwhile.
async fn resume_stopped_shard(load: &Load, number: u64) -> Result<(), Failure> {
    load.insist(delete_lost()).await?;
    let backlog = neighbours(&load.world, number).take(BACKLOG_VALUES);
    load.steady(backlog.map(|number| load.put(number, VALUE_BYTES)), WRITE_INTERVAL_MIN * 10).await;
    Ok(())
}

pub(super) fn delete_lost() -> Call {
    Call::post("/verify", json!({ "delete-lost": true }))
}

/// Starts a verification, and deletes the lost keys whenever the status advises it, until the keys `numbers` are served
/// again.
async fn follow_status(load: &Load, numbers: [u64; 2]) -> Result<(), Failure> {
    let (world, until) = (&load.world, load.world.now() + HEALS_WITHIN);
    load.insist(Call::post("/verify", json!({}))).await?;
    for number in numbers {
        loop {
            sleep(POLL_INTERVAL).await;
            let problems = load.problems().await.unwrap_or_default();
            if problems.iter().any(|problem| problem.remedy.contains(DELETE_LOST)) {
                load.insist(delete_lost()).await?;
            }
            let sample = load.send(load.get(number), 0).await;
            if !sample.called.is_undecided() {
                break;
            }
            if world.now() > until {
                let (limit, problems) = (show::time(HEALS_WITHIN), json!(problems));
                return Err((Invariant::Recovery, format!("after {limit} {}, beside {problems}", sample.failure())));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cluster::probe,
        knobs::Knobs,
        run::{run_in_world, start_nodes},
    };

    /// If the append never arrived, the status reports no stopped shard. That is correct only while the shard still
    /// applies writes.
    #[test]
    fn a_shard_need_not_stop_at_a_write_that_never_arrived() {
        let (verdicts, report) = run_in_world(Knobs { shards: 1, ..Knobs::draw_lasting(1) }, async |world| {
            start_nodes(world);
            probe::wait_until_fully_replicated(world, HEALS_WITHIN).await.unwrap();
            let load = Load::new(world, 1);
            let serving = has_stopped(&load, 0).await;
            for node in [1, 2] {
                world.kill(node, KillKind::Process).await;
            }
            (serving, has_stopped(&load, 0).await)
        });
        let (serving, stuck) = verdicts.unwrap_or_else(|| panic!("{report}"));
        assert_eq!(serving, Ok(false));
        assert!(stuck.unwrap_err().1.starts_with("the status names no shard that has stopped"));
    }
}
