//! Process faults: graceful restarts, kills and pauses.

use std::time::Duration;

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

use super::{Breakable, Drawn, FaultType, Injected, Site, draw_span, skip};
use crate::{knobs::Knobs, show, span, target::Target};

/// How long a node stays down after each kill of a kill loop.
const LOOP_DOWN: Duration = Duration::from_millis(20);

/// Shuts a node down gracefully, and restarts it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Restart {
    /// Which node.
    pub node: Target,
    /// How long it is away.
    #[serde(with = "span")]
    pub down: Duration,
}

impl FaultType for Restart {
    const NAMES: &'static [&'static str] = &["restart"];

    fn draw(_: &str, Drawn { node, down, .. }: Drawn, _: &Knobs, _: &mut Rng) -> Self {
        Restart { node, down }
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        let cluster = &site.cluster;
        let node =
            cluster.resolve(self.node).await.filter(|node| cluster.request_stop(*node)).ok_or(skip::NODE_AWAY)?;
        site.report(self.down, &format!("node{node} is stopped, and started again"));
        cluster.wait_until_gone(node).await;
        cluster.sleep(self.down).await;
        cluster.restart(node);
        Ok(())
    }
}

/// Kills a process, and restarts it. Unsynced writes survive, because the operating system keeps running.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Kill {
    /// Which node.
    pub node: Target,
    /// How long it is away.
    #[serde(with = "span")]
    pub down: Duration,
}

impl FaultType for Kill {
    const NAMES: &'static [&'static str] = &["kill", "kill-leader"];

    fn name(&self) -> &'static str {
        Self::NAMES[usize::from(self.node.is_leader())]
    }

    fn draw(name: &str, Drawn { node, leader, down, .. }: Drawn, _: &Knobs, _: &mut Rng) -> Self {
        Kill { node: if name == "kill" { node } else { leader }, down }
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        let node = site.cluster.resolve(self.node).await.ok_or(skip::NO_LEADER)?;
        site.cluster.kill(node).await.ok_or(skip::NODE_AWAY)?;
        site.report(self.down, &format!("node{node} is killed"));
        site.cluster.sleep(self.down).await;
        site.cluster.restart(node);
        Ok(())
    }
}

/// Kills a process repeatedly, soon after each start.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KillLoop {
    /// Which node.
    pub node: Target,
    /// The time until it dies, for each start.
    #[serde(with = "span::many")]
    pub lives: Vec<Duration>,
}

impl FaultType for KillLoop {
    const NAMES: &'static [&'static str] = &["kill-loop"];

    fn draw(_: &str, Drawn { node, .. }: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        KillLoop { node, lives: (0..rng.between(3, 6)).map(|_| draw_span(rng, 4, 1500)).collect() }
    }

    fn lasts(&self) -> Duration {
        self.lives.iter().sum::<Duration>() * 2
    }

    fn words(&self) -> String {
        let lives = show::list(self.lives.iter().copied().map(show::time));
        format!("{}, after uptimes of {lives}", self.node.words())
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        let node = site.cluster.resolve(self.node).await.ok_or(skip::NO_LEADER)?;
        let mut injected = Err(skip::NODE_AWAY);
        for uptime in &self.lives {
            if site.cluster.kill(node).await {
                site.report(LOOP_DOWN, &format!("node{node} is killed"));
                injected = Ok(());
                site.cluster.sleep(LOOP_DOWN).await;
                site.cluster.restart(node);
            }
            site.cluster.sleep(*uptime).await;
        }
        injected
    }
}

/// Pauses a process, and resumes it later.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pause {
    /// Which node.
    pub node: Target,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for Pause {
    const NAMES: &'static [&'static str] = &["pause"];
    const AIMS_AT_LEADERS: bool = true;

    /// Draws a pause of between half an election timeout and ten.
    fn draw(_: &str, Drawn { node, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        Pause { node, lasts: knobs.election_timeout() * rng.between(5, 100) as u32 / 10 }
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        let node = site.cluster.resolve(self.node).await.ok_or(skip::NO_LEADER)?;
        let incarnation = site.cluster.pause(node).ok_or(skip::NODE_AWAY)?;
        site.report(self.lasts, &format!("node{node} stands still"));
        site.cluster.sleep(self.lasts).await;
        site.cluster.resume(node, incarnation);
        Ok(())
    }
}
