//! The machines on which a user's program runs, and their links to the nodes. Machine 0 runs the test itself, so faults
//! never target it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::MutexGuard,
};

use madsim::{runtime::Handle, task::NodeId};

use super::{FIRST_CLIENT, State, World};
use crate::env::KillKind;
use matrixkv::env::Platform;

/// Machine `n` has the network number `FIRST_MACHINE + n`, above all of the simulator's own clients.
const FIRST_MACHINE: usize = FIRST_CLIENT + 10_000;

/// The active faults between a user's program and the nodes, identified by their index in the plan.
#[derive(Clone, Debug, Default)]
pub struct ClientLinks {
    /// The probability with which each fault drops a response.
    pub losses: BTreeMap<usize, f64>,
    /// The active partitions.
    pub cuts: BTreeSet<usize>,
}

impl ClientLinks {
    /// Returns the probability that the next response is dropped.
    pub fn loss(&self) -> f64 {
        self.losses.values().copied().fold(0.0, f64::max)
    }
}

struct Machine {
    name: String,
    id: NodeId,
    state: State,
    /// Whether the machine's program has returned. Faults skip such a machine.
    is_done: bool,
}

#[derive(Default)]
pub(super) struct Machines {
    all: Vec<Machine>,
    links: ClientLinks,
}

impl World {
    fn machines(&self) -> MutexGuard<'_, Machines> {
        super::lock(&self.0.machines)
    }

    /// Starts a machine, and returns its number. Each incarnation runs `program` with that number and its own
    /// `Platform`.
    pub fn start_machine<F: Future<Output = ()> + 'static>(
        &self,
        name: &str,
        program: impl Fn(usize, Platform) -> F + Send + Sync + 'static,
    ) -> usize {
        let (machine, world, program) = (self.machines().all.len(), self.clone(), std::sync::Arc::new(program));
        let incarnation = move || {
            let (world, program) = (world.clone(), program.clone());
            async move {
                program(machine, world.env(FIRST_MACHINE + machine)).await;
                world.machines().all[machine].is_done = true;
                // Never return: madsim would shut the machine down, and a client created here may still be in use
                // elsewhere.
                std::future::pending::<()>().await;
            }
        };
        let id = Handle::current().create_node().name(name).init(incarnation).build().id();
        self.machines().all.push(Machine { name: name.into(), id, state: State::Up, is_done: false });
        if !self.machines().links.cuts.is_empty() {
            self.cut_machine(machine, true);
        }
        machine
    }

    /// Maps a fault's `number` to a machine other than machine 0. Returns `None` if the test has started none.
    pub fn pick_machine(&self, number: usize) -> Option<usize> {
        Some(1 + number.checked_rem(self.machines().all.len().checked_sub(1)?)?)
    }

    /// Returns the machine of the calling task, or `None` if the task belongs to a node or to the simulator.
    pub fn running_machine(&self) -> Option<usize> {
        let id = madsim::plugin::node();
        self.machines().all.iter().position(|machine| machine.id == id)
    }

    /// Returns the name that the test gave to `machine`.
    pub fn machine_name(&self, machine: usize) -> String {
        self.machines().all[machine].name.clone()
    }

    /// Returns whether the program of `machine` has returned.
    pub fn is_machine_done(&self, machine: usize) -> bool {
        self.machines().all[machine].is_done
    }

    /// Moves `machine` to state `to` if it is in state `from`, and returns its madsim id. The lock is released on
    /// return, because the caller's next madsim call may drop tasks.
    fn change_machine(&self, machine: usize, from: State, to: State) -> Option<NodeId> {
        let machine = &mut self.machines().all[machine];
        if machine.state != from {
            return None;
        }
        machine.state = to;
        Some(machine.id)
    }

    /// Kills the program of `machine`. Returns whether it was running.
    pub fn crash_machine(&self, machine: usize) -> bool {
        !self.is_machine_done(machine) && self.end_machine(machine)
    }

    fn end_machine(&self, machine: usize) -> bool {
        // Resume first: madsim would drop a paused node's tasks inside the kill call, outside their context.
        self.resume_machine(machine);
        let Some(id) = self.change_machine(machine, State::Up, State::Down) else { return false };
        self.0.net.kill_node(FIRST_MACHINE + machine, KillKind::Process);
        Handle::current().kill(id);
        true
    }

    /// Runs the program of a crashed machine again.
    pub fn restart_machine(&self, machine: usize) {
        if let Some(id) = self.change_machine(machine, State::Down, State::Up) {
            Handle::current().restart(id);
        }
    }

    /// Pauses `machine`. Returns whether it was running.
    pub fn pause_machine(&self, machine: usize) -> bool {
        if self.is_machine_done(machine) {
            return false;
        }
        let id = self.change_machine(machine, State::Up, State::Paused);
        id.map(|id| Handle::current().pause(id)).is_some()
    }

    /// Resumes a paused machine.
    pub fn resume_machine(&self, machine: usize) {
        if let Some(id) = self.change_machine(machine, State::Paused, State::Up) {
            Handle::current().resume(id);
        }
    }

    /// Applies `change` to the link faults of all machines. Returns whether any machine exists.
    pub fn change_client_links(&self, change: impl FnOnce(&mut ClientLinks)) -> bool {
        let mut machines = self.machines();
        let (count, was_cut) = (machines.all.len(), !machines.links.cuts.is_empty());
        change(&mut machines.links);
        let is_cut = !machines.links.cuts.is_empty();
        drop(machines);
        if is_cut != was_cut {
            (0..count).for_each(|machine| self.cut_machine(machine, is_cut));
        }
        count > 0
    }

    fn cut_machine(&self, machine: usize, is_cut: bool) {
        let own = FIRST_MACHINE + machine;
        for (from, to) in (0..self.0.knobs.nodes).flat_map(|node| [(own, node), (node, own)]) {
            if is_cut { self.0.net.cut(from, to) } else { self.0.net.mend(from, to) }
        }
    }

    /// Returns the probability that the next response to a machine is dropped.
    pub fn response_loss(&self) -> f64 {
        self.machines().links.loss()
    }

    /// Ends all faults of the machines and of their links.
    pub fn heal_machines(&self) {
        self.change_client_links(|links| *links = ClientLinks::default());
        let count = self.machines().all.len();
        for machine in 0..count {
            self.resume_machine(machine);
            self.restart_machine(machine);
        }
    }

    /// Kills all machines, so that none of their tasks outlives the runtime. Returns their names.
    pub fn end_machines(&self) -> Vec<String> {
        let names: Vec<_> = self.machines().all.iter().map(|machine| machine.name.clone()).collect();
        (0..names.len()).for_each(|machine| _ = self.end_machine(machine));
        names
    }
}
