//! `TIME` in a script is the time of its keys' shard, whichever node runs it and whatever that node's wall clock shows.

use std::time::Duration;

use crate::{
    check::Invariant,
    client::{Client, Observed, redis::observe},
    cluster::Cluster,
    knobs::READERS,
    plan::Plan,
    world::World,
};

/// The TTL makes the shard keep its own offset to the wall clocks. With a second key the script takes locks.
const SCRIPT: &[u8] = b"local time = redis.call('TIME') redis.call('SET', KEYS[1], 1, 'EX', 600) return time[1]";
const KEYS: [&[u8]; 2] = [b"txm/time", b"txo/time"];

const PAUSE: Duration = Duration::from_millis(300);

/// A shard corrects its offset once that is wrong by a second, and the script returns whole seconds.
const TOLERANCE_SECONDS: f64 = 3.0;

/// The number of the client, behind those of the pipelines.
const TWIN: usize = 43;

/// A call that was answered.
struct Call {
    node: usize,
    asked: Duration,
    seconds: f64,
}

/// Asks the nodes in turn, from the healing of `plan` until its end. To be run on the watcher's machine.
pub async fn ask_all(world: World, plan: Plan) {
    let mut client = Client::new(world.clone(), world.knobs().clients + READERS).twin(TWIN);
    world.sleep_until(plan.heal_at).await;
    // Until each key has a TTL, its shard may go by the wall clock of its leader.
    for key in KEYS {
        while world.now() < plan.end_at
            && !matches!(observe(&mut client, 0, &[b"EVAL", SCRIPT, b"1", key]).await, Observed::Done(_))
        {
            world.sleep(PAUSE).await;
        }
    }
    let mut last: Option<Call> = None;
    for turn in (0..).take_while(|_| world.now() < plan.end_at) {
        let node = turn % world.knobs().nodes;
        let asked = world.now();
        let count: &[u8] = if turn % 2 == 0 { b"1" } else { b"2" };
        if let Observed::Done(Some(seconds)) =
            observe(&mut client, node, &[b"EVAL", SCRIPT, count, KEYS[0], KEYS[1]]).await
        {
            let call = Call { node, asked, seconds: seconds.parse().expect("the script returns a number") };
            if let Some(last) = last.filter(|last| world.model().is_calm_since(last.asked)) {
                judge(&world, &last, &call);
            }
            last = Some(call);
        }
        world.sleep(PAUSE).await;
    }
}

fn judge(world: &World, earlier: &Call, later: &Call) {
    world.record().count("times of scripts compared", 1);
    let passed = (world.now() - earlier.asked).as_secs_f64();
    let advance = later.seconds - earlier.seconds;
    if !(-TOLERANCE_SECONDS..=passed + TOLERANCE_SECONDS).contains(&advance) {
        let nodes = format!("from node{} to node{}", earlier.node, later.node);
        let why = format!("TIME in scripts on one key advances by {advance} s within {passed:.1} s, {nodes}");
        world.record().violation(Invariant::Answer, world.now(), why);
    }
}
