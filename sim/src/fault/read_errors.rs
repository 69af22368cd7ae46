//! Transient read errors on several nodes at once, as shared storage can cause. No data is corrupted, so no node may
//! discard its files, and the cluster must become healthy again without an administrator.

use std::time::Duration;

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

use super::{Drawn, FaultType, Injected, Site};
use crate::{
    cluster::Cluster,
    env::KillKind,
    knobs::Knobs,
    world::{State, World},
};

/// The maximum number of consecutive errors. After more, a node may consider its disk broken.
const ERRORS_MAX: u64 = 3;
/// How long the errors stay armed. A running node rarely reads from disk, because it has a cache.
const WAIT: Duration = Duration::from_secs(5);

/// Fails some reads of each of these nodes with `EIO`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct ReadErrors {
    /// Which nodes.
    pub nodes: Vec<usize>,
    /// Whether they are killed first, so that the errors meet their starts.
    pub at_start: bool,
    /// The reads that work before.
    pub after: u64,
    /// The reads that fail then, three at most.
    pub errors: u64,
}

impl FaultType for ReadErrors {
    const NAMES: &'static [&'static str] = &["read-errors"];
    const WAITS: bool = true;

    fn draw(_: &str, _: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let spared = rng.below(2 * knobs.nodes as u64) as usize;
        let nodes = (0..knobs.nodes).filter(|node| *node != spared).collect();
        let at_start = rng.chance(0.5);
        ReadErrors {
            nodes,
            at_start,
            // A start makes about a hundred reads, so higher counts hit the node once it is running.
            after: rng.below(if at_start { 160 } else { 4 }),
            errors: rng.between(1, ERRORS_MAX),
        }
    }

    fn lasts(&self) -> Duration {
        WAIT
    }

    fn words(&self) -> String {
        let when = if self.at_start { "at a start" } else { "while they run" };
        format!("{} after {} reads on the nodes {:?}, {when}", self.errors, self.after, self.nodes)
    }

    fn check(&self, _: &Knobs) -> Result<(), String> {
        if !(1..=ERRORS_MAX).contains(&self.errors) {
            return Err(format!("it needs 1 to {ERRORS_MAX} errors"));
        }
        Ok(())
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        let mut armed = Vec::new();
        for &node in &self.nodes {
            if world.state(node) != State::Up {
                continue;
            }
            if self.at_start && world.kill(node, KillKind::Process).await {
                world.restart(node);
            }
            world.disk(node).arm_passing_read_errors(self.after, self.errors);
            armed.push(world.disk(node));
        }
        if armed.is_empty() {
            return Err("none of its nodes runs and can bear read errors");
        }
        site.report(WAIT, &format!("reads fail, {}", self.words()));
        world.sleep(WAIT).await;
        armed.iter().for_each(|disk| disk.arm_passing_read_errors(0, 0));
        Ok(())
    }
}
