//! Values that are damaged on all their replicas. Their keys fail by name and all others are served, until a client
//! replaces them or an administrator gives them up.

use std::{ops::Range, time::Duration};

use madsim::time::sleep;
use matrixkv::wire::Refusal;
use serde_json::json;

use super::{
    Broken,
    damage::{COLD_VALUES, read_everywhere},
    load::{Load, VALUE_BYTES},
    recovery::{GRACE, HEALS_WITHIN, write},
};
use crate::{
    check::{Invariant, register::Fate, sums::VALUES},
    cluster::{
        call::{Call, Called},
        views::elements,
    },
    env::KillKind,
    knobs::seeded_rng,
    run::verification,
    show,
    world::World,
};

const GLANCE: Duration = Duration::from_millis(250);
/// The remedy of the status.
const DELETE_LOST: &str = "`matrixkv ctl verify --delete-lost`";
/// The text that is appended to a lost value.
const SUFFIX: &str = "!";

/// Four values are lost: one is read and overwritten, one is deleted, and one is met only by a verification. With
/// `stalls` the last one is needed by a committed write. `first` loses power while the damage is known.
pub(super) async fn give_up(load: &Load, first: usize, stalls: bool) -> Result<(), Broken> {
    let world = &load.world;
    write(load, 0..COLD_VALUES).await?;
    // The older half is flushed.
    let from = seeded_rng(world.knobs().seed, "lost values").below(COLD_VALUES / 4);
    let lost @ [read, deleted, unread, needed] = [0, 1, 2, 3].map(|offset| from + offset);
    let others = || (from + lost.len() as u64..COLD_VALUES).step_by(31);
    lost.into_iter().try_for_each(|number| destroy(world, number))?;

    demand_named(load, read).await?;
    read_everywhere(load, others()).await?;
    world.kill(first, KillKind::Power).await;
    world.restart(first);
    demand_named(load, read).await?;
    load.insist(load.put(read, VALUE_BYTES)).await?;
    load.insist(load.delete(deleted)).await?;

    let may_be_appended = stalls && append(load, needed).await?;
    // Until here each replica has to find the row that its last change has left.
    [unread, needed].iter().for_each(|number| world.record().observer.lost_value(load.key(*number).as_bytes()));
    follow_status(load, [unread, needed]).await?;
    verification::wait_until_sound(world, HEALS_WITHIN).await.map_err(|why| (Invariant::Recovery, why))?;
    read_everywhere(load, others().chain([read])).await?;
    for (number, node) in
        [deleted, unread, needed].into_iter().flat_map(|number| nodes(world).map(move |node| (number, node)))
    {
        let called = load.get(number).to(world, node).await;
        let is_appended = number == needed && may_be_appended && called.text() == SUFFIX;
        if called.status() != Some(404) && !is_appended {
            return Err((Invariant::Recovery, format!("node{node} answers {} with {called}", load.get(number))));
        }
    }
    world.record().count("lost values that were given up", 1);
    Ok(())
}

fn nodes(world: &World) -> Range<usize> {
    0..world.knobs().nodes
}

/// Flips a bit in each copy of a value, behind its marker.
fn destroy(world: &World, number: u64) -> Result<(), Broken> {
    let marker = Load::marker(number);
    for node in nodes(world) {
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

/// Each node soon refuses a read of the value with the name of its key, and none has another answer meanwhile.
async fn demand_named(load: &Load, number: u64) -> Result<(), Broken> {
    let (world, call, key) = (&load.world, load.get(number), load.key(number));
    let is_named = |called: &Called| called.text().contains(Refusal::LOST) && called.text().contains(&key);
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
            sleep(GLANCE).await;
        }
    }
    Ok(())
}

/// Appends to a value of whose damage no node knows. Says whether the write may be committed.
async fn append(load: &Load, number: u64) -> Result<bool, Broken> {
    let step = json!({ "op": "append", "key": load.key(number), "value": SUFFIX });
    let sample = load.send(Call::post("/txn", json!({ "then": [step] })), 0).await;
    match sample.called.fate(load.world.now()) {
        Fate::Done(_) => Err((Invariant::Durable, format!("{} is done without the value", sample.call))),
        fate => Ok(fate != Fate::Refused),
    }
}

/// Begins a verification, and deletes the lost keys whenever the status advises it, until these are served again.
async fn follow_status(load: &Load, numbers: [u64; 2]) -> Result<(), Broken> {
    let (world, until) = (&load.world, load.world.now() + HEALS_WITHIN);
    load.insist(Call::post("/verify", json!({}))).await?;
    for number in numbers {
        loop {
            sleep(GLANCE).await;
            let status = load.send(Call::get("/status"), 0).await.called.json();
            let mut remedies = elements(&status["problems"]).iter().filter_map(|problem| problem["remedy"].as_str());
            if remedies.any(|remedy| remedy.contains(DELETE_LOST)) {
                load.insist(Call::post("/verify", json!({ "delete-lost": true }))).await?;
            }
            let sample = load.send(load.get(number), 0).await;
            if !sample.called.is_undecided() {
                break;
            }
            if world.now() > until {
                let (limit, problems) = (show::time(HEALS_WITHIN), &status["problems"]);
                return Err((Invariant::Recovery, format!("after {limit} {}, beside {problems}", sample.failure())));
            }
        }
    }
    Ok(())
}
