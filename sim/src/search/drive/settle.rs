//! The progress checks. A healed cluster must reach one settled state within five simulated minutes: each shard has all
//! its replicas, they are equal, every key is served, and no pending work, lock or corruption is left. A passing run
//! ends as soon as that holds, and no check depends on how long the product should take.

use std::time::Duration;

use madsim::time::sleep;

use crate::{
    check::{Invariant, gauges, sums},
    cluster::{probe::eventually, verification, wait_until},
    course::require_full_replication,
    show,
    world::{State, World},
};

/// Number of election timeouts after healing within which each shard has a leader.
const ELECTIONS: u32 = 4;

/// How long the nodes may take to stop at the end.
const STOPPING_MAX: Duration = Duration::from_secs(10);

/// Waits until the healed cluster is free of corruption and fully replicated, and returns whether it was in time. Its
/// links lose no messages from then on.
pub(super) async fn require_recovery(world: &World) -> bool {
    let is_damaged =
        world.model().intents.damage.has_rot || (0..world.knobs().nodes).any(|node| world.is_corrupted(node));
    if is_damaged && !verification::require_no_corruption(world).await || !require_full_replication(world).await {
        return false;
    }
    // A transaction whose message is lost keeps its locks until its deadline, or until the connection breaks.
    world.end_losses();
    // Otherwise the first request over a connection that a fault broke silently would have an unknown outcome.
    world.break_connections();
    // Wait for elections to finish, because a node reports the last leader that it heard of, even if the shard has lost
    // that leader.
    sleep(world.knobs().election_timeout() * ELECTIONS).await;
    world.intend(|intents| intents.settled_since = Some(world.now()));
    true
}

/// Checks that all replicas catch up once clients have stopped writing. A replica that never catches up serves no
/// request, so it would otherwise go unnoticed until the others fail.
pub(super) async fn require_equal_replicas(world: &World) -> bool {
    eventually(world, async || world.record().observer.laggard().map_or(Ok(()), Err)).await
}

/// Checks that no node has leaked a request, a reservation or a partial snapshot, and that no key stays locked.
pub(super) async fn require_no_pending_work(world: &World) -> bool {
    let observer = &world.record().observer;
    observer.request_leak_check(&world.nodes_in(State::Up));
    eventually(world, async || observer.leak().map_or(Ok(()), Err)).await
}

/// Checks that the nodes' gauges for memory, permits and waiters return to idle once the clients have left.
pub(super) async fn require_idle_gauges(world: &World) -> bool {
    eventually(world, async || gauges::leak(&world.nodes_in(State::Up)).map_or(Ok(()), Err)).await
}

/// Checks that idle shards quiesce and stay quiesced. No replica may receive a message for two election timeouts,
/// within which a follower that still ticks would campaign.
pub(super) async fn require_quiescence(world: &World) {
    let knobs = world.knobs();
    // Shards never quiesce if the lowered threshold makes them write their time often. Nor does the shard whose head a
    // sequencer reads every second.
    let is_busy = knobs.thresholds.contains_key("shard-time-millis") || knobs.has_etcd();
    if knobs.quiet_after_ticks == 0 || is_busy || world.is_incomplete() {
        return;
    }
    let (mut since, mut messages) = (world.now(), 0);
    let is_quiet = eventually(world, async || {
        if std::mem::replace(&mut messages, world.net().counters().shard_messages) != messages {
            since = world.now();
        }
        if world.now() < since + knobs.election_timeout() * 2 { Err("the shards are not quiet".into()) } else { Ok(()) }
    });
    world.record().count("idle clusters that were quiet", is_quiet.await.into());
}

/// Asks every node to stop, and reports a violation for each that does not exit in time.
pub(super) async fn stop_nodes(world: &World) {
    let timeout = world.now() + STOPPING_MAX;
    world.nodes_in(State::Up).into_iter().for_each(|node| assert!(world.request_stop(node)));
    wait_until(world, timeout, Duration::from_millis(50), || world.nodes_in(State::Stopping).is_empty()).await;
    for node in world.nodes_in(State::Stopping) {
        let message = format!("node{node} still runs {} after it was asked to stop", show::time(STOPPING_MAX));
        world.record().violation(Invariant::Stopped, world.now(), message);
    }
}

/// Inspects the disks of stopped nodes: every row must be readable and have an owner, each replica's stats must match
/// its rows, and the logs must agree. This catches a verification that overlooked corruption.
pub(super) fn recount(world: &World) {
    let nodes = (0..world.knobs().nodes).filter(|node| world.state(*node) == State::Down);
    for (invariant, message) in sums::recount_all(nodes.map(|node| (node, world.disk(node)))) {
        world.record().violation(invariant, world.now(), message);
    }
}

#[cfg(test)]
mod tests {
    use matrixkv::invariant::invariant;

    use super::*;
    use crate::{
        check::Violation,
        knobs::{Knobs, redis_address},
        run::{run_in_world, start_nodes},
    };

    /// Runs `work` on a fully replicated cluster without clients, and returns the run's only violation.
    fn violation_by(work: impl AsyncFnOnce(&World) + Send + 'static) -> Violation {
        let knobs = Knobs { nodes: 3, starts: vec![Duration::ZERO; 3], ..Knobs::usual() };
        let (_, mut report) = run_in_world(knobs, async move |world| {
            start_nodes(world);
            sleep(Duration::from_secs(1)).await;
            assert!(require_recovery(world).await);
            work(world).await;
        });
        assert_eq!(report.violations.len(), 1, "{report}");
        report.violations.remove(0)
    }

    #[test]
    fn a_place_that_is_not_returned_fails_the_run() {
        let violation = violation_by(async |world| {
            let env = world.watcher_env();
            let address = redis_address(&world.http_address(1));
            let _connection = env.connect(&address).await.unwrap();
            sleep(Duration::from_secs(1)).await;
            assert!(!require_idle_gauges(world).await);
        });
        assert_eq!(violation.invariant, Invariant::Converged);
        assert!(
            violation.message.contains("node1 still has") && violation.message.contains("connections: 1"),
            "{violation:?}"
        );
    }

    #[test]
    fn a_failed_invariant_fails_the_run_at_once_and_names_its_place() {
        let violation = violation_by(async |world| {
            invariant!(world.nodes_in(State::Up).is_empty(), "a node is up");
            assert!(world.record().observer.reporter().is_violated());
        });
        assert_eq!(violation.invariant, Invariant::Assertion);
        assert!(violation.message.starts_with(&format!("a node is up ({}:", file!())), "{violation:?}");
    }
}
