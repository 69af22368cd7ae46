//! How nodes start, are killed, pause and restart, and what becomes of their folders.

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

/// How long the destructors of a dead process may take.
const KILL_WAIT: Duration = Duration::from_millis(1);

impl World {
    /// Whether `node` has opened replicas with the folder that it has now.
    pub fn is_store(&self, node: usize) -> bool {
        self.nodes()[node].is_store
    }

    /// The node that runs on this simulated machine.
    pub(crate) fn node_on(&self, machine: NodeId) -> Option<usize> {
        self.nodes().iter().position(|node| node.machine == Some(machine))
    }

    /// The name of the node of any cluster that runs on this machine.
    pub(crate) fn host_on(&self, machine: NodeId) -> Option<String> {
        self.with_others().iter().find_map(|world| Some(Knobs::host(world.0.first + world.node_on(machine)?)))
    }

    /// Whether `node`'s files were changed at rest.
    pub fn is_spoiled(&self, node: usize) -> bool {
        self.nodes()[node].spoiled
    }

    /// Changes a bit in one of the files of a node that is away, among `bytes` if any are named. Whether it has such a
    /// file.
    pub fn spoil(&self, node: usize, file: &str, bytes: Option<Range<u64>>) -> bool {
        let slot = &mut self.nodes()[node];
        assert_eq!(slot.state, State::Down, "node{node} still runs");
        slot.spoiled |= slot.disk.flip_bit(file, bytes);
        slot.spoiled
    }

    /// The same for a node that runs, and may have these bytes in its cache.
    pub fn spoil_running(&self, node: usize, file: &str, bytes: Range<u64>) {
        let slot = &mut self.nodes()[node];
        slot.spoiled |= slot.disk.flip_bit(file, Some(bytes));
    }

    /// Changes a bit among these `bytes` of the long values of `node`. The node loses nothing by that, and may run.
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
        let machine = machine.init(move || world.clone().live(node)).build();
        self.nodes()[node].machine = Some(machine.id());
    }

    /// One incarnation of `node`, from its start to its end.
    async fn live(self, node: usize) {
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
        // Its remaining tasks end too, from outside.
        let world = self.clone();
        self.0.watcher.spawn(async move {
            world.reap(node, incarnation);
            // A stall that is over already is no reason to stay away.
            if world.gave_up(node) && world.disk(node).stall().is_none_or(|left| left.is_zero()) {
                time::sleep(KILL_WAIT).await;
                world.restart(node);
            }
        });
    }

    /// A node that has given its damaged files up returns as a new store. The disk tells it, since the node may have
    /// been killed before it could.
    fn notice_files_given_up(&self, node: usize) {
        if !self.disk(node).has_file(GIVEN_UP) {
            return;
        }
        let was_spoiled = std::mem::take(&mut self.nodes()[node].spoiled);
        if !was_spoiled && !self.lost_its_folder(node) {
            self.0.record.violation(Invariant::Recovery, self.now(), format!("node{node} gives up sound files"));
        }
        self.nodes()[node].lost_folder = true;
        self.0.record.count("flipped bits that were noticed", u64::from(was_spoiled));
        self.0.record.observer.lost_folder(node);
    }

    /// Drops what an incarnation that ended by itself left behind.
    fn reap(&self, node: usize, incarnation: u64) {
        let nodes = self.nodes();
        let slot = &nodes[node];
        let Some(machine) = slot.machine.filter(|_| slot.incarnation == incarnation) else { return };
        if matches!(slot.state, State::Down | State::Gone) {
            drop(nodes);
            Handle::current().kill(machine);
        }
    }

    /// An incarnation ended by itself: with a good reason, or it is a violation.
    fn end_incarnation(&self, node: usize, incarnation: u64, outcome: Result<(), NodeError>) {
        let mut nodes = self.nodes();
        let slot = &mut nodes[node];
        if slot.incarnation != incarnation || slot.state == State::Down {
            return;
        }
        let is_unreadable = slot.disk.is_unreadable();
        // The process is over: its disk handles and its sockets go with it, before it can be started again.
        slot.disk.fence();
        self.0.net.kill_node(self.0.first + node, KillKind::Process);
        let asked = slot.state == State::Stopping;
        let (disk_failed, stall) = (slot.disk.crashed() || slot.disk.failed(), slot.disk.stall());
        slot.state = State::Down;
        self.0.record.observer.ended(node, self.now());
        let reported = match outcome {
            Ok(()) if asked => return,
            Err(NodeError::Disk(_)) if disk_failed => return,
            // A node without peers exits, and has a supervisor.
            Err(NodeError::Disk(_) | NodeError::Corrupt { .. }) if is_unreadable && !slot.spoiled => {
                slot.gave_up = true;
                self.0.record.count("restarts after a read error", 1);
                return;
            }
            // A node whose mark has made witnesses starts once more when it removes that mark.
            Err(NodeError::Corrupt { is_abandoned: false, .. }) if slot.disk.was_unreadable() && !slot.spoiled => {
                slot.gave_up = true;
                return;
            }
            Err(NodeError::Corrupt { .. }) if slot.spoiled => {
                slot.gave_up = true;
                self.event(format!("node{node} starts again, since a file is damaged"));
                return;
            }
            // Without peers a node cannot be refilled. A bit that flipped in the last records of a journal looks like
            // writes that never ended; others heard of them.
            Err(NodeError::Disk(_) | NodeError::DataDirRejected(_) | NodeError::StoreRemoved(_)) if slot.spoiled => {
                slot.state = State::Gone;
                slot.lost_folder = true;
                self.0.record.count("flipped bits that were noticed", 1);
                self.0.record.observer.lost_folder(node);
                return;
            }
            Err(NodeError::DiskStalled(limit)) if stall.is_some() || slot.disk.slowest_commit() > limit => {
                slot.gave_up = true;
                self.0.record.count("nodes that gave up their disk", 1);
                self.event(format!("node{node} stops because its disk stalls"));
                return;
            }
            // An empty folder is that of a new store and a new member, and its node must stay.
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
            // It came when all others had the new build, or went back when all had it.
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

    /// Ends the incarnation of `node` at once. False if it has none.
    pub async fn kill(&self, node: usize, kill_kind: KillKind) -> bool {
        if !self.end(node, kill_kind) {
            return false;
        }
        // Now the tasks are dropped; what their destructors write meets the fence.
        time::sleep(KILL_WAIT).await;
        true
    }

    /// As [`Self::kill`], without waiting for what the dead process drops.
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
            // madsim drops the tasks of a paused node inside the kill itself, out of their context.
            handle.resume(machine);
        }
        handle.kill(machine);
        true
    }

    /// Ends all nodes, also those of other clusters, so that nothing of them is left when the runtime goes.
    pub async fn abandon(&self) {
        for world in self.with_others() {
            (0..world.knobs().nodes).for_each(|node| _ = world.end(node, KillKind::Process));
        }
        time::sleep(KILL_WAIT).await;
    }

    /// The disk of a node that is away loses what was not synced.
    pub fn lose_power(&self, node: usize) {
        assert!(matches!(self.state(node), State::Down | State::Gone), "node{node} still runs");
        self.disk(node).power_loss();
    }

    /// Starts a node that is away.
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

    /// Whether `node` has ended by itself, and its supervisor starts it again.
    pub fn gave_up(&self, node: usize) -> bool {
        self.nodes()[node].gave_up
    }

    fn recording(&self, node: usize, state: NodeState) {
        let now = self.now().as_nanos() as u64;
        self.0.trace.recording(|recording| recording.states.push((now, self.0.first + node, state)));
    }

    /// Asks `node` to stop in an orderly way. False if it does not run.
    pub fn ask_to_stop(&self, node: usize) -> bool {
        let slot = &mut self.nodes()[node];
        if slot.state != State::Up {
            return false;
        }
        slot.state = State::Stopping;
        slot.stop.raise();
        true
    }

    /// Stops the clock of a process. The number of its incarnation, to resume that one and no other.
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

    /// Lets a paused process go on.
    pub fn resume(&self, node: usize, incarnation: u64) {
        let slot = &mut self.nodes()[node];
        if slot.state == State::Paused && slot.incarnation == incarnation {
            slot.state = State::Up;
            slot.disk.resume(slot.paused_at);
            self.recording(node, NodeState::Up);
            Handle::current().resume(slot.machine.expect("it was paused"));
        }
    }

    /// Gives a node that is away an empty folder, for good.
    pub fn lose_folder(&self, node: usize) {
        let slot = &mut self.nodes()[node];
        assert_eq!(slot.state, State::Down, "node{node} still runs");
        slot.disk = new_disk(&self.0.knobs, node, &self.0.trace);
        slot.lost_folder = true;
        self.0.record.observer.lost_folder(node);
    }

    /// Gives a node that is away an empty folder, where an administrator removes or gives up its store. So nothing of
    /// the old folder is missed in the end. The node is to be a member of Prophet again if it was one at first, and its
    /// configuration names the others, as docs/disasters.md asks for.
    pub fn replace_folder(&self, node: usize) {
        let slot = &mut self.nodes()[node];
        assert!(matches!(slot.state, State::NotStarted | State::Down | State::Gone), "node{node} still runs");
        slot.disk = new_disk(&self.0.knobs, node, &self.0.trace);
        (slot.joins, slot.is_dismissed, slot.was_refused, slot.may_be_refused) = (true, false, false, false);
        self.0.record.observer.lost_folder(node);
        self.intend(|intents| intents.members.extend((node < self.0.knobs.prophet_nodes).then_some(node)));
    }

    /// `node` is away, and neither a fault nor the healing starts it until [`Self::bring_back`].
    pub fn keep_away(&self, node: usize) {
        let before = std::mem::replace(&mut self.nodes()[node].state, State::Gone);
        assert_eq!(before, State::Down, "node{node} still runs");
    }

    /// Starts a node that was kept away.
    pub fn bring_back(&self, node: usize) {
        let before = std::mem::replace(&mut self.nodes()[node].state, State::Down);
        assert_eq!(before, State::Gone, "node{node} was not kept away");
        self.restart(node);
    }

    /// An administrator removes the store of `node`, which is to end from now on.
    pub fn dismiss(&self, node: usize) {
        let slot = &mut self.nodes()[node];
        (slot.is_dismissed, slot.was_refused) = (true, false);
    }

    /// The store of `node` is removed, so the version of the cluster does not wait for its build.
    pub fn forget_store(&self, node: usize) {
        self.nodes()[node].is_store = false;
    }

    /// Whether `node` has ended because its store was removed.
    pub fn was_refused(&self, node: usize) -> bool {
        self.nodes()[node].was_refused
    }

    /// Whether `node` may run without something that it had written: its folder is an old copy, or has a flipped bit.
    pub fn may_have_forgotten(&self, node: usize) -> bool {
        let slot = &self.nodes()[node];
        slot.is_old_copy || slot.may_be_refused || slot.spoiled
    }

    /// Gives a node that is away an old copy of its folder, for good.
    pub fn put_back(&self, node: usize, image: &Image) {
        let slot = &mut self.nodes()[node];
        assert_eq!(slot.state, State::Down, "node{node} still runs");
        slot.disk.put_back(image);
        (slot.lost_folder, slot.is_old_copy) = (true, true);
        self.0.record.observer.lost_folder(node);
    }

    /// `node` was found to have an old copy, and is taken away for good.
    pub fn take_away(&self, node: usize) {
        self.end(node, KillKind::Power);
        self.nodes()[node].state = State::Gone;
        self.0.record.observer.lost_folder(node);
    }

    /// The nodes whose disk lost power inside an operation, and that the world has not killed for it yet.
    pub fn crashed(&self) -> Vec<usize> {
        let nodes = self.nodes();
        (0..nodes.len()).filter(|node| nodes[*node].state != State::Down && nodes[*node].disk.crashed()).collect()
    }

    /// The nodes that run although an operation of their disk failed.
    pub fn erred(&self) -> Vec<usize> {
        let nodes = self.nodes();
        let runs = |node: &usize| matches!(nodes[*node].state, State::Up | State::Paused);
        (0..nodes.len()).filter(runs).filter(|node| nodes[*node].disk.failed()).collect()
    }

    /// Ends what the disks still have before them.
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

    /// Ends every fault of processes and disks.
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
