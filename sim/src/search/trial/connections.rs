//! Checks that connections and routes recover by themselves within [`BOUND`]. If a trial's fault affects name
//! resolution, an address or a single link, it is injected once more at the end of the run.
//!
//! A cut link and a slow name server are not healed, so the bound counts from when they begin. For the other faults it
//! counts from when they end.

use std::time::Duration;

use futures_util::future::join_all;
use madsim::{task::spawn, time::sleep};
use serde_json::Value;

use super::{diagnosis, prober::Prober};
use crate::{
    check::Invariant,
    cluster::{
        Cluster,
        call::{Call, elements},
        probe, retry,
    },
    fault::{BadNames, CutLink, Drained, Fault, NamesDo, Network, Site, WrongAddress},
    knobs::seeded_rng,
    plan::Plan,
    show,
    world::{State, World},
};

/// The time within which every node serves every key again, and is in contact with Prophet.
const BOUND: Duration = Duration::from_secs(15);

/// Time after which the connections over a cut link have broken, so that new ones are needed.
const BROKEN_AFTER: Duration = Duration::from_secs(8);

/// Time after which a restarted node is running again, and the others have learned its addresses.
const RESTARTED_AFTER: Duration = Duration::from_secs(4);

/// The longest time to reconnect to a peer that was unreachable.
const RECONNECT: Duration = Duration::from_secs(5);

/// Duration for a fault that must outlast its checks.
const FOREVER: Duration = Duration::from_secs(60);

/// Polling interval for requests to a node.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Name of the counter of faults that passed this check.
const HEALED: &str = "faults of connections that healed in time";

/// Injects one connection fault of `plan` again, if there is one, and checks the recovery. Returns false after a
/// violation.
pub(super) async fn require_healing(world: &World, plan: &Plan, prober: &Prober) -> bool {
    let Some((number, fault)) = choose(world, plan).filter(|_| is_whole(world)) else { return true };
    let name = fault.name();
    let Err(why) = inject_and_check(world, number, fault, prober).await else {
        world.record().count(HEALED, 1);
        return true;
    };
    let message = format!("after one {name} in a whole cluster, {why}");
    world.record().violation(Invariant::Converged, world.now(), message);
    false
}

/// Picks a random connection fault of `plan`, and returns it with its index in the plan.
fn choose(world: &World, plan: &Plan) -> Option<(usize, Fault)> {
    let again = |fault: &Fault| match fault.clone() {
        Fault::CutLink(cut) => Some(CutLink { lasts: FOREVER, ..cut }.into()),
        Fault::BadNames(names) if names.kind == NamesDo::Slow => Some(BadNames { lasts: FOREVER, ..names }.into()),
        Fault::WrongAddress(wrong) => {
            Some(WrongAddress { lasts: RESTARTED_AFTER + diagnosis::bound(world.knobs()), ..wrong }.into())
        }
        fault @ Fault::BadNames(_) => Some(fault),
        _ => None,
    };
    let faults = plan.faults.iter().enumerate().filter_map(|(number, timed)| Some((number, again(&timed.fault)?)));
    let mut faults: Vec<_> = faults.collect();
    let mut rng = seeded_rng(world.knobs().seed, "the fault that must heal");
    (!faults.is_empty()).then(|| faults.swap_remove(rng.below(faults.len() as u64) as usize))
}

/// Returns whether every node is running and could restart, and Prophet has enough members to tolerate a cut link.
fn is_whole(world: &World) -> bool {
    let is_sound = |node| world.state(node) == State::Up && !world.is_corrupted(node);
    (0..world.knobs().nodes).all(is_sound) && world.members().len() >= 3
}

async fn inject_and_check(world: &World, number: usize, fault: Fault, prober: &Prober) -> Result<(), String> {
    let (stays, is_cut) = (fault.lasts() == FOREVER, matches!(fault, Fault::CutLink(_)));
    let (network, drained) = (Network::default(), Drained::default());
    let site = Site { cluster: world.clone(), network, drained, number, name: fault.name() };
    let began = world.now();
    let (misaddressed, cut) = match &fault {
        Fault::WrongAddress(wrong) => (world.resolve(wrong.node), None),
        Fault::CutLink(cut) => (None, world.resolve(cut.node).map(|node| (node, cut.other))),
        _ => (None, None),
    };
    let mut injection = spawn(async move { fault.simulate(&site).await });
    if let Some(node) = misaddressed {
        sleep(RESTARTED_AFTER).await;
        diagnosis::require_address_named(world, node).await?;
    }
    if stays {
        // Give the fault time to begin, and the nodes that it restarts time to return.
        sleep(RETRY_DELAY).await;
        require_service(world, prober, began).await?;
    } else {
        _ = (&mut injection).await.expect("faults do not panic");
        require_service(world, prober, world.now()).await?;
    }
    if is_cut {
        world.sleep_until(began + BROKEN_AFTER).await;
        require_service(world, prober, world.now()).await?;
    }
    if let Some((node, other)) = cut {
        diagnosis::require_cut_named(world, node, if node == other { (node + 1) % world.knobs().nodes } else { other })
            .await?;
    }
    injection.abort();
    mend(world).await
}

/// Checks that, within the bound after `from`, every key is read and written through every node, and every node is in
/// contact with Prophet.
async fn require_service(world: &World, prober: &Prober, from: Duration) -> Result<(), String> {
    let (cluster, prober, until) = (world.clone(), prober.clone(), from + BOUND);
    let serving = world.watcher().spawn(async move {
        let through = async |node| {
            prober.serve_each_key(&[node], None, until).await?;
            reach_prophet(&cluster, node, from, until).await
        };
        join_all((0..cluster.knobs().nodes).map(through)).await.into_iter().collect::<Result<(), String>>()
    });
    let served = serving.await.expect("clients do not die");
    let took = world.now() - from;
    served.map_err(|why| format!("{why} within {}", show::time(BOUND)))?;
    if took > BOUND {
        return Err(format!("all is served after {}, instead of {} at most", show::time(took), show::time(BOUND)));
    }
    Ok(())
}

/// Waits until Prophet's leader responds to `node`, and has received a heartbeat from its store after `from`.
async fn reach_prophet(world: &World, node: usize, from: Duration, until: Duration) -> Result<(), String> {
    retry(world, until, RETRY_DELAY, || async {
        let since = (world.now() - from).as_millis() as u64;
        let view = Call::get("/stores").to(world, node).await.json();
        let is_heard = |store: &Value| {
            store["name"] == format!("node{node}")
                && store["last-heartbeat-ms-ago"].as_u64().is_some_and(|ms| ms < since)
        };
        let is_in_contact = view["fresh"] == true && elements(&view["stores"]).iter().any(is_heard);
        is_in_contact.ok_or_else(|| format!("node{node} is not in contact with Prophet"))
    })
    .await
}

/// Mends all links and waits for full replication, because the bounds for the last faults assume direct connections.
async fn mend(world: &World) -> Result<(), String> {
    world.net().mend_all();
    sleep(RECONNECT).await;
    probe::wait_until_fully_replicated(world, world.now() + World::SETTLES_WITHIN).await.map(drop)
}
