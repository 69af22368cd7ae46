//! The machines on which a user's program runs, and their links to the nodes. Machine 0 has the test itself, so no
//! fault picks it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::MutexGuard,
};

use madsim::{runtime::Handle, task::NodeId};

use super::{FIRST_CLIENT, World};
use crate::env::KillKind;
use matrixkv::env::Platform;

/// Machine `n` is the node `FIRST_MACHINE + n` of the network, behind all clients of the simulator.
const FIRST_MACHINE: usize = FIRST_CLIENT + 10_000;

/// The faults between a program and the nodes, by their places in the plan.
#[derive(Clone, Debug, Default)]
pub struct ClientLinks {
    /// The chances that an answer is lost.
    pub losses: BTreeMap<usize, f64>,
    /// The partitions.
    pub cuts: BTreeSet<usize>,
}

impl ClientLinks {
    /// The chance that the next answer is lost.
    pub fn loss(&self) -> f64 {
        self.losses.values().copied().fold(0.0, f64::max)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MachineState {
    Up,
    Paused,
    Down,
}

struct Machine {
    name: String,
    id: NodeId,
    state: MachineState,
    /// Whether its program has returned. No fault concerns it then.
    is_done: bool,
}

/// All of them.
#[derive(Default)]
pub(super) struct Machines {
    all: Vec<Machine>,
    links: ClientLinks,
}

impl World {
    fn machines(&self) -> MutexGuard<'_, Machines> {
        super::lock(&self.0.machines)
    }

    /// Starts a machine, and gives its number. Each incarnation runs `program` with that number and its own Env.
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
                // madsim ends a machine with this task, and a client that was made here may be in use elsewhere.
                std::future::pending::<()>().await;
            }
        };
        let id = Handle::current().create_node().name(name).init(incarnation).build().id();
        self.machines().all.push(Machine { name: name.into(), id, state: MachineState::Up, is_done: false });
        if !self.machines().links.cuts.is_empty() {
            self.cut_machine(machine, true);
        }
        machine
    }

    /// The machine that a fault means by `number`, if the test has started any.
    pub fn pick_machine(&self, number: usize) -> Option<usize> {
        Some(1 + number.checked_rem(self.machines().all.len().checked_sub(1)?)?)
    }

    /// The machine of the task that calls this, unless that is a task of a node or of the simulator.
    pub fn running_machine(&self) -> Option<usize> {
        let id = madsim::plugin::node();
        self.machines().all.iter().position(|machine| machine.id == id)
    }

    /// The name that the test has given to `machine`.
    pub fn machine_name(&self, machine: usize) -> String {
        self.machines().all[machine].name.clone()
    }

    /// Whether the program of `machine` has returned.
    pub fn is_machine_done(&self, machine: usize) -> bool {
        self.machines().all[machine].is_done
    }

    /// Gives `machine` a new state if it has the state `from`. It frees the lock, since madsim may drop tasks.
    fn change_machine(&self, machine: usize, from: MachineState, to: MachineState) -> Option<NodeId> {
        let machine = &mut self.machines().all[machine];
        if machine.state != from {
            return None;
        }
        machine.state = to;
        Some(machine.id)
    }

    /// Kills the program of `machine`. Whether it ran.
    pub fn crash_machine(&self, machine: usize) -> bool {
        !self.is_machine_done(machine) && self.end_machine(machine)
    }

    fn end_machine(&self, machine: usize) -> bool {
        // madsim drops the tasks of a paused node inside the kill itself, out of their context.
        self.resume_machine(machine);
        let Some(id) = self.change_machine(machine, MachineState::Up, MachineState::Down) else { return false };
        self.0.net.kill_node(FIRST_MACHINE + machine, KillKind::Process);
        Handle::current().kill(id);
        true
    }

    /// Runs the program of a crashed machine again.
    pub fn restart_machine(&self, machine: usize) {
        if let Some(id) = self.change_machine(machine, MachineState::Down, MachineState::Up) {
            Handle::current().restart(id);
        }
    }

    /// Has `machine` stand still. Whether it ran.
    pub fn pause_machine(&self, machine: usize) -> bool {
        if self.is_machine_done(machine) {
            return false;
        }
        let id = self.change_machine(machine, MachineState::Up, MachineState::Paused);
        id.map(|id| Handle::current().pause(id)).is_some()
    }

    /// Lets a paused machine go on.
    pub fn resume_machine(&self, machine: usize) {
        if let Some(id) = self.change_machine(machine, MachineState::Paused, MachineState::Up) {
            Handle::current().resume(id);
        }
    }

    /// Changes the links of all machines. Whether there are any.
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

    /// The chance that the next answer to a machine is lost.
    pub fn answer_loss(&self) -> f64 {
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

    /// Kills all machines, so that nothing of them is left when the runtime goes. Gives their names.
    pub fn end_machines(&self) -> Vec<String> {
        let names: Vec<_> = self.machines().all.iter().map(|machine| machine.name.clone()).collect();
        (0..names.len()).for_each(|machine| _ = self.end_machine(machine));
        names
    }
}
