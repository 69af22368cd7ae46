//! Starts, kills, pauses and restarts nodes, and corrupts or replaces their data directories.

use std::{ops::Range, time::Duration};

use madsim::{runtime::Handle, task::NodeId, time};
use matrixkv::{node::NodeError, types::ClusterVersion};

use super::{State, World, new_disk};
use crate::{
    check::{
        Invariant, gauges,
        sums::{GIVEN_UP, VALUES},
    },
    env::{Image, KillKind, NodeState},
    knobs::Knobs,
};

/// How long to wait for the destructors of a killed process.
const KILL_WAIT: Duration = Duration::from_millis(1);

impl World {
    /// Returns whether `node` has opened shard replicas from its current data directory.
    pub fn is_store(&self, node: usize) -> bool {
        self.nodes()[node].is_store
    }

    /// Returns the node that runs on the simulated `machine`.
    pub(crate) fn node_on(&self, machine: NodeId) -> Option<usize> {
        self.nodes().iter().position(|node| node.machine == Some(machine))
    }

    /// Returns the host name of the node on `machine`, searching all clusters of the run.
    pub(crate) fn host_on(&self, machine: NodeId) -> Option<String> {
        self.with_others().iter().find_map(|world| Some(Knobs::host(world.0.first + world.node_on(machine)?)))
    }

    /// Returns whether the files of `node` were corrupted on disk.
    pub fn is_corrupted(&self, node: usize) -> bool {
        self.nodes()[node].has_corrupt_file
    }

    /// Flips a bit in `file` of a node that is down, within `bytes` if given. Returns whether the node now has a
    /// corrupt file; nothing is flipped if `file` does not exist.
    pub fn spoil(&self, node: usize, file: &str, bytes: Option<Range<u64>>) -> bool {
        let slot = &mut self.nodes()[node];
        assert_eq!(slot.state, State::Down, "node{node} still runs");
        let is_flipped = slot.disk.flip_bit(file, bytes);
        slot.has_corrupt_file |= is_flipped;
        is_flipped
    }

    /// Flips a bit like `spoil`, but on a running node, which may still have the original bytes cached.
    pub fn corrupt_running(&self, node: usize, file: &str, bytes: Range<u64>) {
        let slot = &mut self.nodes()[node];
        slot.has_corrupt_file |= slot.disk.flip_bit(file, Some(bytes));
    }

    /// Flips a bit within `bytes` of the large-value file of `node`, which may be running. This corruption does not
    /// cost the node its store.
    pub fn rot(&self, node: usize, bytes: Range<u64>) {
        let is_flipped = self.disk(node).flip_bit(VALUES, Some(bytes));
        self.intend(|intents| intents.damage.has_rot |= is_flipped);
    }

    /// Starts `node` for the first time.
    pub fn start(&self, node: usize) {
        if self.state(node) != State::NotStarted {
            return;
        }
        self.nodes()[node].revive();
        let (world, handle) = (self.clone(), Handle::current());
        let machine = handle.create_node().name(Knobs::host(self.0.first + node));
        let machine = machine.init(move || world.clone().run_incarnation(node)).build();
        self.nodes()[node].machine = Some(machine.id());
    }

    /// Runs one incarnation of `node` until it exits.
    async fn run_incarnation(self, node: usize) {
        gauges::collect(node);
        self.notice_files_given_up(node);
        self.0.record.observer.started(node, self.now());
        self.event(format!("node{} starts", self.0.first + node));
        self.recording(node, NodeState::Up);
        let (incarnation, stop) = self.nodes()[node].incarnation();
        let options = self.options(node);
        self.intend(|intents| intents.builds.insert(node, options.newest_supported_version));
        let outcome = matrixkv::run(self.server_env(node), options, stop).await;
        self.end_incarnation(node, incarnation, outcome);
        // Kill the node's remaining tasks. This has to happen from another machine.
        let world = self.clone();
        self.0.watcher.spawn(async move {
            world.reap(node, incarnation);
            // Restart a node that gave up, unless its disk is still stalled.
            if world.gave_up(node) && world.disk(node).stall().is_none_or(|left| left.is_zero()) {
                time::sleep(KILL_WAIT).await;
                world.restart(node);
            }
        });
    }

    /// Records the loss of the data directory if `node` has abandoned its corrupt files and will return as a new store.
    /// Checks the marker file on disk, because the node may have been killed before it could report that.
    fn notice_files_given_up(&self, node: usize) {
        if !self.disk(node).has_file(GIVEN_UP) {
            return;
        }
        let was_corrupt = std::mem::take(&mut self.nodes()[node].has_corrupt_file);
        if !was_corrupt && !self.lost_its_data_dir(node) {
            self.0.record.violation(Invariant::Recovery, self.now(), format!("node{node} gives up sound files"));
        }
        self.nodes()[node].lost_data_dir = true;
        self.0.record.count("flipped bits that were noticed", u64::from(was_corrupt));
        self.0.record.observer.lost_data_dir(node);
    }

    /// Kills the tasks left over from an incarnation that exited on its own.
    fn reap(&self, node: usize, incarnation: u64) {
        let nodes = self.nodes();
        let slot = &nodes[node];
        let Some(machine) = slot.machine.filter(|_| slot.incarnation == incarnation) else { return };
        if matches!(slot.state, State::Down | State::Gone) {
            drop(nodes);
            Handle::current().kill(machine);
        }
    }

    /// Handles an incarnation that exited on its own. Reports a violation unless the exit has an expected cause.
    fn end_incarnation(&self, node: usize, incarnation: u64, outcome: Result<(), NodeError>) {
        let mut nodes = self.nodes();
        let slot = &mut nodes[node];
        if slot.incarnation != incarnation || slot.state == State::Down {
            return;
        }
        let is_unreadable = slot.disk.is_unreadable();
        // Close the dead process's disk handles and sockets before the node can be restarted.
        slot.disk.fence();
        self.0.net.kill_node(self.0.first + node, KillKind::Process);
        let asked = slot.state == State::Stopping;
        let (disk_failed, stall) = (slot.disk.crashed() || slot.disk.failed(), slot.disk.stall());
        slot.state = State::Down;
        self.0.record.observer.ended(node, self.now());
        let reported = match outcome {
            Ok(()) if asked => return,
            Err(NodeError::Disk(_)) if disk_failed => return,
            // After a read error, a node without peers exits and relies on its supervisor to restart it.
            Err(NodeError::Disk(_) | NodeError::Corrupt { .. }) if is_unreadable && !slot.has_corrupt_file => {
                slot.gave_up = true;
                self.0.record.count("restarts after a read error", 1);
                return;
            }
            // A node whose corruption marker turned replicas into witnesses restarts once more when it removes the
            // marker.
            Err(NodeError::Corrupt { is_abandoned: false, .. })
                if slot.disk.was_unreadable() && !slot.has_corrupt_file =>
            {
                slot.gave_up = true;
                return;
            }
            Err(NodeError::Corrupt { .. }) if slot.has_corrupt_file => {
                slot.gave_up = true;
                self.event(format!("node{node} starts again, since a file is damaged"));
                return;
            }
            // A node without peers cannot be refilled. Also, a flipped bit in the last WAL records looks like an
            // incomplete write, although other nodes have already seen those writes.
            Err(NodeError::Disk(_) | NodeError::DataDirRejected(_) | NodeError::StoreRemoved(_))
                if slot.has_corrupt_file =>
            {
                slot.state = State::Gone;
                slot.lost_data_dir = true;
                self.0.record.count("flipped bits that were noticed", 1);
                self.0.record.observer.lost_data_dir(node);
                return;
            }
            Err(NodeError::DiskStalled(limit)) if stall.is_some() || slot.disk.slowest_commit() > limit => {
                slot.gave_up = true;
                self.0.record.count("nodes that gave up their disk", 1);
                self.event(format!("node{node} stops because its disk stalls"));
                return;
            }
            // Only a stale data directory may be rejected. A node with an empty one is a new store and a new member,
            // and must keep running.
            Err(NodeError::DataDirRejected(_) | NodeError::StoreRemoved(_))
                if slot.is_old_copy || slot.may_be_refused =>
            {
                self.0.record.count("old copies that ended their node", 1);
                return;
            }
            Err(NodeError::StoreRemoved(_)) if slot.is_dismissed => {
                (slot.was_refused, slot.is_store) = (true, false);
                self.event(format!("node{node} stops because its store was removed"));
                return;
            }
            // An old build is rejected if it joins, or is rolled back to, after all other nodes have upgraded.
            Err(NodeError::DataDirRejected(_) | NodeError::StoreRemoved(_) | NodeError::StartupFailed(_))
                if slot.build(&self.0.knobs) < ClusterVersion::NEWEST_SUPPORTED =>
            {
                slot.gave_up = true;
                self.0.record.count("old builds that were refused", 1);
                return;
            }
            Ok(()) => "stopped although it was not asked to".into(),
            Err(error) => format!("stopped: {error}"),
        };
        drop(nodes);
        self.0.record.violation(Invariant::Stopped, self.now(), format!("node{node} {reported}"));
    }

    /// Kills `node` immediately. Returns false if it has no process.
    pub async fn kill(&self, node: usize, kill_kind: KillKind) -> bool {
        if !self.end(node, kill_kind) {
            return false;
        }
        // Let madsim drop the tasks. The disk is fenced, so their destructors cannot write.
        time::sleep(KILL_WAIT).await;
        true
    }

    /// Kills `node` like [`Self::kill`], but does not wait for its tasks to be dropped.
    pub fn end(&self, node: usize, kill_kind: KillKind) -> bool {
        let mut nodes = self.nodes();
        let slot = &mut nodes[node];
        let Some(machine) = slot.machine else { return false };
        let state = std::mem::replace(&mut slot.state, State::Down);
        if !matches!(state, State::Up | State::Paused | State::Stopping) {
            slot.state = state;
            return false;
        }
        slot.incarnation += 1;
        slot.disk.fence();
        self.0.net.kill_node(self.0.first + node, kill_kind);
        drop(nodes);
        self.0.record.observer.ended(node, self.now());
        let handle = Handle::current();
        if state == State::Paused {
            // Resume first: madsim would drop a paused node's tasks inside the kill call, outside their context.
            handle.resume(machine);
        }
        handle.kill(machine);
        true
    }

    /// Kills all nodes, including those of other clusters, so that none of their tasks outlives the runtime.
    pub async fn abandon(&self) {
        for world in self.with_others() {
            (0..world.knobs().nodes).for_each(|node| _ = world.end(node, KillKind::Process));
        }
        time::sleep(KILL_WAIT).await;
    }

    /// Simulates a power failure on the disk of a stopped node, which may lose any unsynced data.
    pub fn lose_power(&self, node: usize) {
        assert!(matches!(self.state(node), State::Down | State::Gone), "node{node} still runs");
        self.disk(node).power_loss();
    }

    /// Restarts `node` if it is down.
    pub fn restart(&self, node: usize) {
        let mut nodes = self.nodes();
        let slot = &mut nodes[node];
        if slot.state != State::Down {
            return;
        }
        let machine = slot.machine.expect("a node that is down was up");
        slot.revive();
        drop(nodes);
        Handle::current().restart(machine);
    }

    /// Returns whether `node` has exited on its own, and its supervisor should restart it.
    pub fn gave_up(&self, node: usize) -> bool {
        self.nodes()[node].gave_up
    }

    fn recording(&self, node: usize, state: NodeState) {
        let now = self.now().as_nanos() as u64;
        self.0.trace.recording(|recording| recording.states.push((now, self.0.first + node, state)));
    }

    /// Requests a graceful shutdown of `node`. Returns false if it is not running.
    pub fn request_stop(&self, node: usize) -> bool {
        let slot = &mut self.nodes()[node];
        if slot.state != State::Up {
            return false;
        }
        slot.state = State::Stopping;
        slot.stop.raise();
        true
    }

    /// Pauses the process of `node`. Returns its incarnation, so that a later resume cannot affect a newer process.
    pub fn pause(&self, node: usize) -> Option<u64> {
        let slot = &mut self.nodes()[node];
        if slot.state != State::Up {
            return None;
        }
        slot.state = State::Paused;
        slot.paused_at = self.now();
        self.recording(node, NodeState::Paused);
        Handle::current().pause(slot.machine?);
        Some(slot.incarnation)
    }

    /// Resumes `node` if this `incarnation` of it is paused.
    pub fn resume(&self, node: usize, incarnation: u64) {
        let slot = &mut self.nodes()[node];
        if slot.state == State::Paused && slot.incarnation == incarnation {
            slot.state = State::Up;
            slot.disk.resume(slot.paused_at);
            self.recording(node, NodeState::Up);
            Handle::current().resume(slot.machine.expect("it was paused"));
        }
    }

    /// Permanently replaces the data directory of a node that is down with an empty one.
    pub fn lose_data_dir(&self, node: usize) {
        let slot = &mut self.nodes()[node];
        assert_eq!(slot.state, State::Down, "node{node} still runs");
        slot.disk = new_disk(&self.0.knobs, node, &self.0.trace);
        slot.lost_data_dir = true;
        self.0.record.observer.lost_data_dir(node);
    }

    /// Gives a stopped node an empty data directory, in a procedure where an administrator removes or gives up its
    /// store. The directory does not count as lost, because the cluster ends up complete again. An original Prophet
    /// member is expected to rejoin, and is configured with the other members, as docs/disasters.md requires.
    pub fn replace_data_dir(&self, node: usize) {
        let slot = &mut self.nodes()[node];
        assert!(matches!(slot.state, State::NotStarted | State::Down | State::Gone), "node{node} still runs");
        slot.disk = new_disk(&self.0.knobs, node, &self.0.trace);
        (slot.joins, slot.is_dismissed, slot.was_refused, slot.may_be_refused) = (true, false, false, false);
        self.0.record.observer.lost_data_dir(node);
        self.intend(|intents| intents.members.extend((node < self.0.knobs.prophet_nodes).then_some(node)));
    }

    /// Keeps `node` down: neither faults nor healing restart it until [`Self::bring_back`].
    pub fn keep_away(&self, node: usize) {
        let before = std::mem::replace(&mut self.nodes()[node].state, State::Gone);
        assert_eq!(before, State::Down, "node{node} still runs");
    }

    /// Restarts a node that `keep_away` has kept down.
    pub fn bring_back(&self, node: usize) {
        let before = std::mem::replace(&mut self.nodes()[node].state, State::Down);
        assert_eq!(before, State::Gone, "node{node} was not kept away");
        self.restart(node);
    }

    /// Notes that an administrator is removing the store of `node`, so the node is expected to exit.
    pub fn dismiss(&self, node: usize) {
        let slot = &mut self.nodes()[node];
        (slot.is_dismissed, slot.was_refused) = (true, false);
    }

    /// Notes that the store of `node` was removed, so its build no longer holds back the cluster version.
    pub fn forget_store(&self, node: usize) {
        self.nodes()[node].is_store = false;
    }

    /// Returns whether `node` has exited because its store was removed.
    pub fn was_refused(&self, node: usize) -> bool {
        self.nodes()[node].was_refused
    }

    /// Returns whether `node` may be missing data that it wrote, because its data directory is an old copy or is
    /// corrupt.
    pub fn may_have_forgotten(&self, node: usize) -> bool {
        let slot = &self.nodes()[node];
        slot.is_old_copy || slot.may_be_refused || slot.has_corrupt_file
    }

    /// Permanently replaces the data directory of a node that is down with an old copy.
    pub fn put_back(&self, node: usize, image: &Image) {
        let slot = &mut self.nodes()[node];
        assert_eq!(slot.state, State::Down, "node{node} still runs");
        slot.disk.put_back(image);
        (slot.lost_data_dir, slot.is_old_copy) = (true, true);
        self.0.record.observer.lost_data_dir(node);
    }

    /// Kills `node` and keeps it down permanently, because its data directory is an old copy.
    pub fn take_away(&self, node: usize) {
        self.end(node, KillKind::Power);
        self.nodes()[node].state = State::Gone;
        self.0.record.observer.lost_data_dir(node);
    }

    /// Returns the nodes whose disk lost power during an operation, and that the world has not killed yet.
    pub fn crashed(&self) -> Vec<usize> {
        let nodes = self.nodes();
        (0..nodes.len()).filter(|node| nodes[*node].state != State::Down && nodes[*node].disk.crashed()).collect()
    }

    /// Returns the nodes that are still alive although one of their disk operations failed.
    pub fn erred(&self) -> Vec<usize> {
        let nodes = self.nodes();
        let runs = |node: &usize| matches!(nodes[*node].state, State::Up | State::Paused);
        (0..nodes.len()).filter(runs).filter(|node| nodes[*node].disk.failed()).collect()
    }

    /// Cancels pending disk faults, and restores the latency and free space of all disks.
    pub fn heal_disks(&self) {
        let disks: Vec<_> = self.nodes().iter().map(|node| node.disk.clone()).collect();
        let (low, high) = self.0.knobs.disk_latency;
        for disk in disks {
            disk.disarm();
            disk.set_latency(low, high);
            disk.restore_capacity();
        }
        (0..self.0.knobs.disks_used.len().min(self.0.knobs.nodes))
            .for_each(|node| self.disk(node).set_foreign_share(0));
    }

    /// Ends all process faults: resumes and restarts nodes, stops clock drift, and removes nodes that run on an old
    /// copy.
    pub fn heal_nodes(&self) {
        self.intend(|intents| intents.has_only_copy_and_witness = false);
        for node in 0..self.0.knobs.nodes {
            let is_old_copy = self.nodes()[node].is_old_copy;
            if is_old_copy {
                self.take_away(node);
            }
        }
        for node in self.nodes_in(State::Paused) {
            let incarnation = self.nodes()[node].incarnation;
            self.resume(node, incarnation);
        }
        for node in self.nodes_in(State::Up) {
            self.clock(node).inspect(|clock| self.set_drift(clock, 0));
        }
        *self.flooded() = Duration::ZERO;
        self.nodes_in(State::Down).into_iter().for_each(|node| self.restart(node));
    }
}
