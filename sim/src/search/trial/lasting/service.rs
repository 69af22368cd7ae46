//! Checks service while one node is slow. The healthy majority has enough capacity for the load, so every request
//! through it must succeed within a small multiple of the baseline latency.

use std::time::Duration;

use matrixkv::wire::ProblemCode;

use super::{
    Failure,
    load::{Load, Sample},
};
use crate::{
    check::Invariant,
    cluster::{call::Call, probe::eventually},
    knobs::Knobs,
    show,
};

/// The time between two requests.
const INTERVAL: Duration = Duration::from_millis(25);
const VALUE_BYTES: u64 = 1000;

/// Durations of the three phases: measuring the baseline latency, letting the cluster adapt to the fault, and checking
/// requests.
const CALM: Duration = Duration::from_secs(3);
const ADAPTING: Duration = Duration::from_secs(30);
const JUDGED: Duration = Duration::from_secs(10);

/// Maximum ratio of the p90 latency during the fault to the baseline p90.
const SLOWDOWN_MAX: u32 = 5;

/// Number of election timeouts within which a request must finish after a leader has frozen. An election begins within
/// two.
const FAILOVER_TIMEOUTS: u32 = 3;

/// Longest round trip at which a consistent scan is checked. The scan needs at least six round trips, which must fit
/// within its deadline.
const CUT_ROUND_TRIP_MAX: Duration = Duration::from_millis(300);

/// Alternately writes and reads each key through each healthy node, for the duration `time`.
async fn requests_for(load: &Load, time: Duration) -> Vec<Sample> {
    let keys = load.world.knobs().keys as u64;
    let call = |turn: u64| {
        if (turn / 2).is_multiple_of(2) { load.put(turn / 4 % keys, VALUE_BYTES) } else { load.get(turn / 4 % keys) }
    };
    load.steady((0..time.div_duration_f64(INTERVAL) as u64).map(call), INTERVAL).await
}

pub(super) fn require_all_done(samples: &[Sample], when: &str) -> Result<(), Failure> {
    let failed: Vec<_> = samples.iter().filter(|sample| !sample.is_done()).collect();
    let Some(first) = failed.first() else { return Ok(()) };
    Err((
        Invariant::Service,
        format!("{when} {} of {} requests fail: {}", failed.len(), samples.len(), first.failure()),
    ))
}

/// Checks that the status reports a slow network for `node`.
pub(super) async fn require_named(load: &Load, node: usize) -> Result<(), Failure> {
    let (problems, name) = (load.problems().await.map_err(|why| (Invariant::Recovery, why))?, Knobs::host(node));
    let is_named =
        problems.iter().any(|problem| problem.what.starts_with(&name) && problem.what.contains("slow network"));
    is_named.ok_or_else(|| (Invariant::Recovery, format!("the status does not name its slow network: {problems:?}")))
}

/// Checks that the status stops reporting a slow store, once the node is fast again.
pub(super) async fn require_leaders_return(load: &Load) {
    let is_over = eventually(&load.world, async || {
        let slow = load.problems().await?.into_iter().find(|problem| problem.is(ProblemCode::SlowStore));
        slow.map_or(Ok(()), |problem| Err(format!("the status says that {}", problem.what)))
    });
    load.world.record().count("slow nodes that were healed", is_over.await.into());
}

/// Slows all links down at once, and checks that every request succeeds and no leader moves.
pub(super) async fn require_steady_leaders(load: &Load, round_trip: Duration) -> Result<(), Failure> {
    let (world, nodes) = (&load.world, load.world.knobs().nodes);
    load.write(0..load.world.knobs().keys as u64, VALUE_BYTES).await?;
    // Let Prophet finish balancing the leaders.
    requests_for(load, CALM).await;
    let leaders = || Vec::from_iter(world.model().leaders().into_iter().map(|(shard, by)| (shard, by.node)));
    let before = leaders();
    for (one, other) in (0..nodes).flat_map(|one| (0..one).map(move |other| (one, other))) {
        world.net().set_distance(one, other, round_trip / 2);
    }
    require_all_done(&requests_for(load, 2 * JUDGED).await, "from then on")?;
    if round_trip <= CUT_ROUND_TRIP_MAX {
        require_all_done(&[load.send(Call::get("/scan?consistent=true&limit=1"), 0).await], "afterwards")?;
    }
    match leaders() {
        after if after == before => Ok(()),
        after => Err((Invariant::Service, format!("the leaders move from {before:?} to {after:?}"))),
    }
}

/// Freezes `node` under load. Checks that no request waits for it once it is replaced, and that the only failures are
/// writes that it may have received.
pub(super) async fn require_quick_failover(load: &Load, node: usize) -> Result<(), Failure> {
    let (world, limit) = (&load.world, load.world.knobs().election_timeout() * FAILOVER_TIMEOUTS);
    load.write(0..load.world.knobs().keys as u64, VALUE_BYTES).await?;
    world.pause(node);
    let samples = requests_for(load, limit).await;
    let is_wrong = |sample: &&Sample| {
        let may_be_done = sample.call.method == "PUT" && sample.called.status() == Some(504);
        sample.took > limit || !sample.is_done() && !may_be_done
    };
    if let Some(sample) = samples.iter().find(is_wrong) {
        return Err((Invariant::Service, format!("{} after {}", sample.failure(), show::time(sample.took))));
    }
    require_all_done(&requests_for(load, CALM).await, &format!("{} later", show::time(limit)))
}

/// Calls `inject`, and checks that requests then succeed with a latency close to the one before.
pub(super) async fn require(load: &Load, inject: impl FnOnce()) -> Result<(), Failure> {
    load.write(0..load.world.knobs().keys as u64, VALUE_BYTES).await?;
    let calm = requests_for(load, CALM).await;
    inject();
    requests_for(load, ADAPTING).await;
    let samples = requests_for(load, JUDGED).await;
    let later = format!("{} later", show::time(ADAPTING));
    require_all_done(&samples, &later)?;
    require_latency(&samples, &calm, &later)
}

/// Checks that the p90 latency of `samples` is close to that of the `baseline`.
pub(super) fn require_latency(samples: &[Sample], baseline: &[Sample], when: &str) -> Result<(), Failure> {
    let (slow, usual) = (p90(samples), p90(baseline));
    if slow > usual * SLOWDOWN_MAX {
        let (slow, usual) = (show::time(slow), show::time(usual));
        return Err((Invariant::Service, format!("{when} the p90 through sound nodes is {slow}, not {usual}")));
    }
    Ok(())
}

fn p90(samples: &[Sample]) -> Duration {
    let mut times: Vec<_> = samples.iter().map(|sample| sample.took).collect();
    times.sort_unstable();
    times[times.len() * 9 / 10]
}
