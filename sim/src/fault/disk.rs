//! Disk faults that lose no data: stalls, slowness, I/O errors, full disks and overload.

use std::time::Duration;

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

use super::{Drawn, FaultType, Injected, Site, running, skip};
use crate::{
    check::Invariant,
    cluster::{Cluster, wait_until},
    env::{Among, KillKind},
    knobs::{DISK_RESERVE, Knobs},
    show, span,
    target::Target,
    world::{State, World},
};

/// How long an armed disk error waits for its operation.
const ERROR_TIMEOUT: Duration = Duration::from_secs(5);

/// How often to poll for whether the error has stopped the node.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The file that reserves disk space, so that a node can start on a full disk.
const BALLAST: &str = "/data/matrixkv/ballast";

/// Stalls a node's disk, so that no operation completes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskStall {
    /// Which node.
    pub node: Target,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for DiskStall {
    const NAMES: &'static [&'static str] = &["disk-stall"];
    const AIMS_AT_LEADERS: bool = true;

    fn draw(_: &str, Drawn { node, lasts, .. }: Drawn, _: &Knobs, _: &mut Rng) -> Self {
        DiskStall { node, lasts }
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        let node = running(world, self.node)?;
        world.disk(node).stall_for(self.lasts);
        site.report(self.lasts, &format!("no operation of the disk of node{node} ends"));
        world.sleep(self.lasts).await;
        // Restart a node that exited because of the stall, as an administrator would after replacing the disk.
        if world.gave_up(node) {
            world.restart(node);
        }
        Ok(())
    }
}

/// Makes every operation of a node's disk slow.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SlowDisk {
    /// Which node.
    pub node: Target,
    /// How long each operation takes.
    #[serde(with = "span")]
    pub latency: Duration,
    /// For how long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for SlowDisk {
    const NAMES: &'static [&'static str] = &["slow-disk"];

    fn draw(_: &str, Drawn { node, lasts, .. }: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        SlowDisk { node, latency: Duration::from_millis(rng.between(5, 60)), lasts }
    }

    fn words(&self) -> String {
        format!("{}, {} an operation", self.node.words(), show::time(self.latency))
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let (world, latency) = (&site.cluster, self.latency);
        let node = running(world, self.node)?;
        world.disk(node).set_latency(latency, latency);
        site.report(self.lasts, &format!("each operation of the disk of node{node} takes {}", show::time(latency)));
        world.sleep(self.lasts).await;
        let (low, high) = world.knobs().disk_latency;
        world.disk(node).set_latency(low, high);
        Ok(())
    }
}

/// The operation that fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
pub enum Access {
    /// To read, just after the process was started again: later reads are answered from memory.
    #[strum(to_string = "read")]
    Read,
    /// To write, to sync, or to change a name.
    #[strum(to_string = "write or sync")]
    Change,
    /// A sync. Its data count as written from then on.
    #[strum(to_string = "sync")]
    Sync,
}

/// Fails one operation of a node's disk. The node must exit, and is then restarted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskError {
    /// Which node.
    pub node: Target,
    /// The operation.
    pub on: Access,
    /// Which of the next operations.
    pub operation: u64,
    /// How long it is away.
    #[serde(with = "span")]
    pub down: Duration,
}

impl FaultType for DiskError {
    const NAMES: &'static [&'static str] = &["disk-error"];
    const AIMS_AT_LEADERS: bool = true;

    fn draw(_: &str, Drawn { node, down, .. }: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        if rng.chance(0.3) {
            return DiskError { node, on: Access::Read, operation: rng.between(1, 40), down };
        }
        let operation = rng.between(1, 300);
        let on = if operation < 60 { Access::Sync } else { Access::Change };
        DiskError { node, on, operation, down }
    }

    fn words(&self) -> String {
        format!("{}, {} {} from then", self.node.words(), self.on, self.operation)
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        let node = running(world, self.node)?;
        let disk = world.disk(node);
        match self.on {
            Access::Change => disk.arm_error(self.operation),
            Access::Sync => disk.arm_error_among(Among::Syncs, self.operation),
            Access::Read => {
                world.kill(node, KillKind::Process).await.ok_or(skip::NODE_AWAY)?;
                world.restart(node);
                disk.arm_read_error(self.operation);
            }
        }
        wait_until(world, world.now() + ERROR_TIMEOUT, POLL_INTERVAL, || world.state(node) != State::Up).await;
        if world.state(node) == State::Up && disk.failed() {
            let message = format!("node{node} keeps running after a disk error");
            world.record().violation(Invariant::Stopped, world.now(), message);
        }
        if world.state(node) != State::Down || !disk.failed() {
            disk.disarm();
            return Err(skip::DISK_UNUSED);
        }
        site.report(self.down, &format!("a {} of the disk of node{node} fails, and the node stops", self.on));
        world.sleep(self.down).await;
        world.restart(node);
        Ok(())
    }
}

/// Nearly fills a node's disk. No node may exit because of that.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskFull {
    /// Which node.
    pub node: Target,
    /// Bytes that are left.
    pub left: u64,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for DiskFull {
    const NAMES: &'static [&'static str] = &["disk-full"];
    const AIMS_AT_LEADERS: bool = true;

    /// Draws the free space around the levels at which a node refuses writes and then log entries, or below both.
    fn draw(_: &str, Drawn { node, lasts, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        DiskFull { node, left: knobs.disk_reserve() * rng.between(3, 9) / 8, lasts: lasts * 2 }
    }

    fn words(&self) -> String {
        format!("{}, {} bytes left", self.node.words(), self.left)
    }

    fn check(&self, _: &Knobs) -> Result<(), String> {
        let is_enough = self.left >= DISK_RESERVE / 4;
        if is_enough { Ok(()) } else { Err("left: at least a quarter of limits.disk-reserve".into()) }
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let node = running(&site.cluster, self.node)?;
        site.cluster.disk(node).fill_up(self.left);
        site.report(self.lasts, &format!("the disk of node{node} has {} bytes left", self.left));
        site.cluster.sleep(self.lasts).await;
        site.cluster.disk(node).restore_capacity();
        Ok(())
    }
}

/// Kills a node, fills its disk completely, and restarts it. The node must start, using the space that it reserved for
/// this case.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FullStart {
    /// Which node.
    pub node: Target,
    /// How long the disk is full.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for FullStart {
    const NAMES: &'static [&'static str] = &["full-start"];

    fn draw(_: &str, Drawn { node, lasts, .. }: Drawn, _: &Knobs, _: &mut Rng) -> Self {
        FullStart { node, lasts }
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        let has_ballast = |node: &usize| world.disk(*node).has_file(BALLAST);
        let node = running(world, self.node)
            .ok()
            .filter(has_ballast)
            .ok_or("its node does not run, or has no ballast file")?;
        world.kill(node, KillKind::Process).await.ok_or(skip::NODE_AWAY)?;
        world.disk(node).fill_up(0);
        site.report(self.lasts, &format!("node{node} is killed, and starts again on a disk without a free byte"));
        world.restart(node);
        world.sleep(self.lasts).await;
        world.disk(node).restore_capacity();
        Ok(())
    }
}

/// Makes all clients send requests without pausing, while all disks are slow.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Overload {
    /// How long an operation of a disk takes.
    #[serde(with = "span")]
    pub latency: Duration,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for Overload {
    const NAMES: &'static [&'static str] = &["overload"];

    fn draw(_: &str, Drawn { lasts, .. }: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        Overload { latency: Duration::from_millis(rng.between(2, 20)), lasts }
    }

    fn words(&self) -> String {
        format!("all nodes, {} an operation of a disk", show::time(self.latency))
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let (world, latency) = (&site.cluster, self.latency);
        let disks: Vec<_> = (0..world.knobs().nodes).map(|node| world.disk(node)).collect();
        disks.iter().for_each(|disk| disk.set_latency(latency, latency));
        world.flood(self.lasts);
        let each = show::time(latency);
        site.report(self.lasts, &format!("all clients ask without a pause, and each operation of a disk takes {each}"));
        world.sleep(self.lasts).await;
        let (low, high) = world.knobs().disk_latency;
        disks.iter().for_each(|disk| disk.set_latency(low, high));
        Ok(())
    }
}
