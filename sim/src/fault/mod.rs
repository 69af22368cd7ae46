//! The faults. Each is a type, declared in one file of this folder with all that belongs to it: its fields as a plan
//! file has them, how a seed draws it, its words, and what it does to a cluster. [`Fault`] lists them all.
//!
//! A fault acts on any [`Breakable`] cluster. Faults of power, disks and clocks act on the simulated [`World`] alone:
//! they cannot be done to a machine that is in use.

mod admin;
mod at_probe;
mod bad_frames;
mod breakable;
mod clock;
mod damage;
mod disaster;
mod disk;
mod fields;
mod folder;
mod inner_calls;
mod links;
mod merge;
mod moment;
mod names;
mod network;
mod old_messages;
mod ports;
mod power;
mod procedure;
mod process;
mod programs;
mod read_errors;
mod removal;
mod rot;
mod rude_clients;
mod settings;
pub(crate) mod skip;
mod stranger;
mod upkeep;

use std::{fmt, time::Duration};

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

pub(crate) use self::clock::STILL;
pub use self::{
    admin::{Drain, Drained, Move, MoveKind, SplitAt, post},
    at_probe::AtProbe,
    bad_frames::BadFrames,
    breakable::Breakable,
    clock::{ClockDrift, ClockFreeze, ClockJump, WallClockStep},
    damage::{BitFlip, Broken, Damage, Part},
    disaster::{LoseMajority, Loss},
    disk::{Access, DiskError, DiskFull, DiskStall, FullStart, Overload, SlowDisk},
    folder::{CONTACT_MARGIN, EMPTY_PATIENCE, EmptyFolder, OldFolder},
    inner_calls::InnerCalls,
    links::{BadLink, BadLinks, Worse},
    merge::{MergeAndSplit, MergeAt},
    moment::{AtMoment, Harm, Rush},
    names::{BadNames, NamesDo, WrongAddress},
    network::{CutLink, CutOneWay, CutPair, Flapping, Isolate, Network, Reset, Split, Swizzle},
    old_messages::{Meanwhile, OldMessages},
    ports::NewPorts,
    power::{ArmedCrash, CheckpointCrash, PowerLoss, PowerLossAll},
    process::{Kill, KillLoop, Pause, Restart},
    programs::{CrashMachine, CutAll, CutClients, LostAnswers, PauseMachine},
    read_errors::ReadErrors,
    removal::{RemoveMember, RemoveStore, RemoveVoter},
    rot::BitRot,
    rude_clients::RudeClients,
    settings::Configure,
    stranger::{Stranger, Who},
    upkeep::Upkeep,
};
pub(crate) use self::{
    admin::{split, store_of},
    disaster::witness_keys,
    fields::NODE_FIELDS,
    links::check_links,
    merge::merge,
    moment::draw_soon,
    network::heal_links,
};
pub(crate) use self::{at_probe::next_inner_probe, folder::begin_recovery};
use crate::{
    cluster::Cluster,
    knobs::{Knobs, pick},
    show,
    target::Target,
    world::{State, World},
};

/// How often the world looks whether something happened.
const GLANCE: Duration = Duration::from_millis(2);

/// A type of fault.
pub trait FaultType: Serialize + Sized + Sync {
    /// The names under which it is drawn and counted. A profile gives a chance to each.
    const NAMES: &'static [&'static str];
    /// Whether half of those that a seed draws aim at a leader.
    const AIMS_AT_LEADERS: bool = false;
    /// Whether it waits for something, so that its time is not known before.
    const WAITS: bool = false;
    /// Whether a node loses its folder for good.
    const LOSES_A_FOLDER: bool = false;
    /// Whether a voter may be gone for good.
    const TAKES_A_VOTER: bool = Self::LOSES_A_FOLDER;
    /// Whether it is meant for a user's program, and not for the simulator's own clients.
    const IS_FOR_PROGRAMS: bool = false;

    /// The one of [`Self::NAMES`] under which this one is counted.
    fn name(&self) -> &'static str {
        Self::NAMES[0]
    }

    /// Draws one that is counted as `name`.
    fn draw(name: &str, drawn: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self;

    /// How long it lasts, as planned. The default is its field `lasts` or `down`.
    fn lasts(&self) -> Duration {
        fields::duration(self)
    }

    /// Its target and its details. The default lists the nodes that its fields name.
    fn words(&self) -> String {
        show::list(fields::targets(self).into_iter().map(Target::words))
    }

    /// Whether it makes sense in a run with these knobs. The nodes that it names exist.
    fn check(&self, _knobs: &Knobs) -> Result<(), String> {
        Ok(())
    }

    /// Injects the fault into any cluster.
    fn inject<C: Breakable>(&self, _site: &Site<C>) -> impl Future<Output = Injected> + Send {
        async { Err("it exists only in simulations") }
    }

    /// Injects the fault into the simulated world.
    fn simulate(&self, site: &Site<World>) -> impl Future<Output = Injected> + Send {
        async { self.inject(site).await }
    }
}

/// Why a fault found nothing to harm. A report prints it after "since".
pub type SkipReason = &'static str;

/// Whether a fault was injected, or why it was skipped.
pub type Injected = Result<(), SkipReason>;

/// The place of a fault.
#[derive(Clone)]
pub struct Site<C> {
    /// The cluster.
    pub cluster: C,
    /// The state that all faults of the network share.
    pub network: Network,
    /// The state that all drains share.
    pub drained: Drained,
    /// The fault's place in its plan.
    pub number: usize,
    /// The name under which the fault is counted.
    pub name: &'static str,
}

impl<C: Cluster> Site<C> {
    /// The fault has happened, and lasts for so long.
    fn report(&self, lasts: Duration, what: &str) {
        self.cluster.record().fault(self.name, self.cluster.now(), lasts, what);
    }
}

/// The node that is meant, if it runs.
fn running(world: &World, node: Target) -> Result<usize, SkipReason> {
    world.resolve(node).filter(|node| world.state(*node) == State::Up).ok_or(skip::NODE_AWAY)
}

/// The parts of most faults.
pub struct Drawn {
    /// A node; or a leader, for half of the faults that aim at leaders.
    pub node: Target,
    /// A leader.
    pub leader: Target,
    /// The time for which a node is away.
    pub down: Duration,
    /// The time for which a fault lasts.
    pub lasts: Duration,
}

impl Drawn {
    fn new(aims_at_leaders: bool, knobs: &Knobs, rng: &mut Rng) -> Self {
        let node = Target::Node(draw_node(knobs, rng));
        let leader = if rng.chance(0.2) { Target::ProphetLeader } else { Target::Leader(rng.below(64)) };
        let node = if aims_at_leaders && rng.chance(0.5) { leader } else { node };
        Drawn { node, leader, down: draw_span(rng, 100, 6000), lasts: draw_span(rng, 300, 8000) }
    }
}

fn draw_node(knobs: &Knobs, rng: &mut Rng) -> usize {
    rng.below(knobs.nodes as u64) as usize
}

/// Short times are as likely as long ones: the exponent is drawn, not the value.
fn draw_span(rng: &mut Rng, low_ms: u64, high_ms: u64) -> Duration {
    let doublings = (high_ms / low_ms).ilog2() as u64;
    let low = low_ms << rng.below(doublings + 1);
    Duration::from_millis(rng.between(low, (low * 2).min(high_ms)))
}

/// Long enough for all connections that a fault has silenced to break, and for nodes to work around it.
fn draw_lasting(rng: &mut Rng) -> Duration {
    Duration::from_millis(rng.between(8000, 16_000))
}

/// Two different nodes.
fn draw_pair(knobs: &Knobs, rng: &mut Rng) -> (usize, usize) {
    let nodes = knobs.nodes as u64;
    let a = rng.below(nodes);
    let b = (a + rng.between(1, nodes - 1)) % nodes;
    (a as usize, b as usize)
}

/// Whether a cluster of one node can have this kind of fault.
pub fn needs_no_link(kind: &str) -> bool {
    [Restart::NAMES, Kill::NAMES, KillLoop::NAMES, Pause::NAMES].concat().contains(&kind)
}

/// A kind of fault, as profiles and counters know it.
#[derive(Clone, Copy)]
pub struct Kind {
    /// Its name.
    pub name: &'static str,
    /// See [`FaultType::LOSES_A_FOLDER`].
    pub loses_a_folder: bool,
    /// See [`FaultType::TAKES_A_VOTER`].
    pub takes_a_voter: bool,
    /// See [`FaultType::IS_FOR_PROGRAMS`].
    pub is_for_programs: bool,
    draw: fn(&'static str, &Knobs, &mut Rng) -> Fault,
}

impl Kind {
    /// The kind with this name, which must exist.
    pub(crate) fn named(name: &str) -> Kind {
        Fault::kinds().into_iter().find(|kind| kind.name == name).expect("the simulator names faults that exist")
    }

    /// Draws a fault of this kind.
    pub fn draw(&self, knobs: &Knobs, rng: &mut Rng) -> Fault {
        (self.draw)(self.name, knobs, rng)
    }
}

macro_rules! faults {
    ($($(#[$attribute:meta])* $fault:ident,)*) => {
        /// One fault. In a plan file its type is the field `fault`.
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        #[serde(tag = "fault", rename_all = "kebab-case")]
        pub enum Fault {
            $(#[doc = concat!("See [`struct@", stringify!($fault), "`].")] $(#[$attribute])* $fault($fault),)*
        }

        $(impl From<$fault> for Fault {
            fn from(fault: $fault) -> Self {
                Fault::$fault(fault)
            }
        })*

        impl Fault {
            /// All kinds. A sweep in which one of them never happened has not tested it.
            pub fn kinds() -> Vec<Kind> {
                let mut kinds = Vec::new();
                $(kinds.extend($fault::NAMES.iter().map(|name| Kind {
                    name,
                    loses_a_folder: $fault::LOSES_A_FOLDER,
                    takes_a_voter: $fault::TAKES_A_VOTER,
                    is_for_programs: $fault::IS_FOR_PROGRAMS,
                    draw: |name, knobs, rng| {
                        let drawn = Drawn::new($fault::AIMS_AT_LEADERS, knobs, rng);
                        $fault::draw(name, drawn, knobs, rng).into()
                    },
                }));)*
                kinds
            }

            /// The name of its kind.
            pub fn name(&self) -> &'static str {
                match self { $(Fault::$fault(fault) => fault.name(),)* }
            }

            /// How long it lasts, as planned.
            pub fn lasts(&self) -> Duration {
                match self { $(Fault::$fault(fault) => fault.lasts(),)* }
            }

            /// The nodes that it names.
            pub fn nodes(&self) -> Vec<usize> {
                fields::targets(self).into_iter().filter_map(Target::named).collect()
            }

            /// Whether it waits for something, so that its time is not known before.
            pub fn waits(&self) -> bool {
                match self { $(Fault::$fault(_) => $fault::WAITS,)* }
            }

            /// Whether a node loses its folder for good.
            pub fn loses_a_folder(&self) -> bool {
                match self { $(Fault::$fault(_) => $fault::LOSES_A_FOLDER,)* }
            }

            /// Whether a voter may be gone for good.
            pub fn takes_a_voter(&self) -> bool {
                match self { $(Fault::$fault(_) => $fault::TAKES_A_VOTER,)* }
            }

            fn words(&self) -> String {
                match self { $(Fault::$fault(fault) => fault.words(),)* }
            }

            /// Whether it makes sense in a run with these knobs.
            pub fn check(&self, knobs: &Knobs) -> Result<(), String> {
                if let Some(node) = self.nodes().into_iter().find(|node| *node >= knobs.nodes) {
                    return Err(format!("node{node}: there are {} nodes", knobs.nodes));
                }
                match self { $(Fault::$fault(fault) => fault.check(knobs),)* }
            }

            /// Injects the fault into real processes.
            pub async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
                match self { $(Fault::$fault(fault) => fault.inject(site).await,)* }
            }

            /// Injects the fault into the simulated world.
            pub async fn simulate(&self, site: &Site<World>) -> Injected {
                match self { $(Fault::$fault(fault) => fault.simulate(site).await,)* }
            }
        }
    };
}

faults! {
    Restart, Kill, KillLoop, Pause, NewPorts,
    PowerLoss, PowerLossAll, ArmedCrash, CheckpointCrash,
    CutPair, CutOneWay, Isolate, Split, Reset, Swizzle, Flapping,
    BadLinks, BadLink, OldMessages,
    DiskStall, SlowDisk, DiskError, DiskFull, FullStart, Overload,
    ClockJump, ClockDrift, ClockFreeze,
    Damage, BitFlip, BitRot, EmptyFolder, OldFolder,
    SplitAt, Move, Drain, Configure, RemoveMember, RemoveStore, RemoveVoter, LoseMajority,
    AtMoment, Rush, Upkeep,
    Stranger, BadFrames, RudeClients,
    CutLink, BadNames, WrongAddress,
    MergeAt, MergeAndSplit,
    CutAll, LostAnswers, CutClients, CrashMachine, PauseMachine,
    ReadErrors, AtProbe, InnerCalls,
    WallClockStep,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<15} {}", self.name(), self.words())?;
        if self.lasts().is_zero() { Ok(()) } else { write!(f, ", for {}", show::time(self.lasts())) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::knobs::seeded_rng;

    #[test]
    fn what_is_drawn_is_counted_as_the_kind_that_drew_it() {
        let knobs = Knobs { replicas: 3, old_builds: false, ..Knobs::draw(1) };
        for kind in Fault::kinds() {
            let mut rng = seeded_rng(1, kind.name);
            for _ in 0..50 {
                let fault = kind.draw(&knobs, &mut rng);
                assert_eq!((fault.name(), fault.check(&knobs)), (kind.name, Ok(())));
            }
        }
    }
}
