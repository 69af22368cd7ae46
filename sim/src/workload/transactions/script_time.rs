//! Checks that `TIME` in a script returns the time of its keys' shard, whichever node runs it and whatever that node's
//! wall clock shows.

use std::time::Duration;

use crate::{
    check::Invariant,
    client::{Client, resp::Reply},
    cluster::Cluster,
    plan::Plan,
    world::World,
};

/// The TTL makes the shard keep its own offset from the wall clocks. With a second key, the script takes locks.
const SCRIPT: &str = "local time = redis.call('TIME') redis.call('SET', KEYS[1], 1, 'EX', 600) return time[1]";
const KEYS: [&str; 2] = ["txm/time", "txo/time"];

const PAUSE: Duration = Duration::from_millis(300);

/// A shard corrects its offset only once that is off by a second, and the script returns whole seconds.
const TOLERANCE_SECONDS: f64 = 3.0;

/// A call that has returned.
struct Call {
    node: usize,
    sent: Duration,
    seconds: f64,
}

/// Runs the script on each node in turn, from the healing of `plan` until its end. Must run on the watcher's machine.
pub async fn compare(world: World, plan: Plan) {
    let mut client = Client::of_watcher(&world);
    world.sleep_until(plan.heal_at).await;
    // Give each key a TTL first. Until then, its shard may use its leader's wall clock.
    for key in KEYS {
        while world.now() < plan.end_at
            && client.command(0, &["EVAL", SCRIPT, "1", key]).await.and_then(Reply::into_value).is_err()
        {
            world.sleep(PAUSE).await;
        }
    }
    let mut last: Option<Call> = None;
    for turn in (0..).take_while(|_| world.now() < plan.end_at) {
        let node = turn % world.knobs().nodes;
        let sent = world.now();
        let reply = client.command(node, &["EVAL", SCRIPT, ["1", "2"][turn % 2], KEYS[0], KEYS[1]]).await;
        if let Ok(Some(seconds)) = reply.and_then(Reply::into_value) {
            let call = Call { node, sent, seconds: seconds.parse().expect("the script returns a number") };
            if let Some(last) = last.filter(|last| world.model().is_calm_since(last.sent)) {
                check_advance(&world, &last, &call);
            }
            last = Some(call);
        }
        world.sleep(PAUSE).await;
    }
}

fn check_advance(world: &World, earlier: &Call, later: &Call) {
    world.record().count("times of scripts compared", 1);
    let passed = (world.now() - earlier.sent).as_secs_f64();
    let advance = later.seconds - earlier.seconds;
    if !(-TOLERANCE_SECONDS..=passed + TOLERANCE_SECONDS).contains(&advance) {
        let nodes = format!("from node{} to node{}", earlier.node, later.node);
        let why = format!("TIME in scripts on one key advances by {advance} s within {passed:.1} s, {nodes}");
        world.record().violation(Invariant::Answer, world.now(), why);
    }
}
