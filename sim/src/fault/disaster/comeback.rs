//! Restarts nodes from the data directories that a recovery gave up. All nodes lose power. The given-up nodes start
//! first, with their old directories, and then the survivors start one by one. No survivor may accept users or data
//! from the old nodes; the ordinary checks verify that.

use std::time::Duration;

use super::{Disaster, POLL_INTERVAL};
use crate::{
    cluster::{Cluster, wait_until},
    env::KillKind,
    show,
    world::State,
};

/// The time for the survivors to persist which stores are gone: one heartbeat and one save of the address book.
const SAVED_WITHIN: Duration = Duration::from_secs(10);

/// The minimum time for which the old data directories run alone. They elect leaders in this time.
const AHEAD: Duration = Duration::from_secs(4);

/// The pause after the start of each survivor.
const PAUSE: Duration = Duration::from_millis(1500);

impl Disaster {
    /// Runs the outage and the restarts, unless a survivor fails to persist in time that the stores are gone. `pick`
    /// chooses the order and the delays.
    pub(super) async fn restart_from_old_directories(&self, pick: usize) {
        let world = &self.world;
        let nodes = 0..world.knobs().nodes;
        let Some((lost, copies)) = &self.old_directories else { return };
        let (lost, mut survivors): (Vec<_>, Vec<_>) = nodes.clone().partition(|node| lost.contains(node));
        let is_moment = || {
            let are_up = world.nodes_in(State::Up).len() == nodes.len();
            are_up && survivors.iter().all(|node| world.model().folders.knows_as_gone(*node, &self.lost_stores))
        };
        if survivors.is_empty() || !wait_until(world, world.now() + SAVED_WITHIN, POLL_INTERVAL, is_moment).await {
            return;
        }
        for node in nodes {
            assert!(world.end(node, KillKind::Power), "node{node} was up");
            world.keep_away(node);
        }
        let ahead = AHEAD * (1 + pick as u32 % 3);
        let words =
            format!("lose-majority: all nodes lose power, and {} return with their old folders", show::nodes(&lost));
        world.record().observer.reporter().fault(world.now(), ahead + PAUSE * (survivors.len() as u32 + 1), words);
        world.sleep(PAUSE).await;
        for &node in &lost {
            // Hide the old nodes from clients. Several of them form a majority of their own, and nothing can stop that
            // majority from serving.
            copies.hide(node);
            copies.start(node);
        }
        world.sleep(ahead).await;
        let first = pick % survivors.len();
        survivors.rotate_left(first);
        for node in survivors {
            world.bring_back(node);
            world.sleep(PAUSE).await;
        }
        copies.abandon().await;
        world.sleep(POLL_INTERVAL).await;
        lost.into_iter().for_each(|node| world.bring_back(node));
    }
}
