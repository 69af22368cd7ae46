//! The faults. Each fault is a type, and one file of this directory holds everything about it: its fields in a plan
//! file, how a seed draws it, its description, and its effect on a cluster. [`Fault`] lists them all.
//!
//! A fault acts on any [`Breakable`] cluster. Power, disk and clock faults act only on the simulated [`World`], because
//! they cannot be injected into a real machine that is in use.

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
    folder::{CONTACT_MARGIN, EMPTY_TIMEOUT, EmptyFolder, OldFolder},
    inner_calls::InnerCalls,
    links::{BadLink, BadLinks, Degradation},
    merge::{MergeAndSplit, MergeAt},
    moment::{AtMoment, NodeFault, Rush},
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
    admin::{merge, remove_replica, split, store_of},
    damage::edit_at_rest,
    disaster::witness_keys,
    fields::NODE_FIELDS,
    links::check_links,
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

/// How often a fault polls for a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A type of fault.
pub trait FaultType: Serialize + Sized + Sync {
    /// The names under which this type is drawn and counted. A profile gives each name a probability.
    const NAMES: &'static [&'static str];
    /// Whether half of the drawn faults of this type target a leader.
    const AIMS_AT_LEADERS: bool = false;
    /// Whether the fault waits for some event, so that its timing is not known in advance.
    const WAITS: bool = false;
    /// Whether a node permanently loses its data directory.
    const LOSES_A_DATA_DIR: bool = false;
    /// Whether a voter may be lost permanently.
    const TAKES_A_VOTER: bool = Self::LOSES_A_DATA_DIR;
    /// Whether the fault is meant for a user's program, rather than for the simulator's own clients.
    const IS_FOR_PROGRAMS: bool = false;

    /// Returns the entry of [`Self::NAMES`] under which this fault is counted.
    fn name(&self) -> &'static str {
        Self::NAMES[0]
    }

    /// Draws a random fault that is counted as `name`.
    fn draw(name: &str, drawn: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self;

    /// Returns the planned duration. The default is the field `lasts` or `down`.
    fn lasts(&self) -> Duration {
        fields::duration(self)
    }

    /// Describes the fault's target and parameters. The default lists the nodes that its fields name.
    fn words(&self) -> String {
        show::list(fields::targets(self).into_iter().map(Target::words))
    }

    /// Checks that the fault is valid with these knobs. The caller has already checked that its nodes exist.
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

/// Why a fault could not be injected. A report prints it after "since".
pub type SkipReason = &'static str;

/// Whether a fault was injected, or why it was skipped.
pub type Injected = Result<(), SkipReason>;

/// The context in which a fault is injected: the cluster, the state shared between faults, and the fault's identity.
#[derive(Clone)]
pub struct Site<C> {
    /// The cluster.
    pub cluster: C,
    /// The state that all network faults share.
    pub network: Network,
    /// The state that all drains share.
    pub drained: Drained,
    /// The fault's index in its plan.
    pub number: usize,
    /// The name under which the fault is counted.
    pub name: &'static str,
}

impl<C: Cluster> Site<C> {
    /// Records that the fault was injected, and how long it lasts.
    fn report(&self, lasts: Duration, what: &str) {
        self.cluster.record().fault(self.name, self.cluster.now(), lasts, what);
    }
}

/// Resolves `node`, and fails unless that node is running.
fn running(world: &World, node: Target) -> Result<usize, SkipReason> {
    world.resolve(node).filter(|node| world.state(*node) == State::Up).ok_or(skip::NODE_AWAY)
}

/// Randomly drawn values that most types of faults need.
pub struct Drawn {
    /// A random node. For a type that targets leaders, this is `leader` half of the time.
    pub node: Target,
    /// The leader of a random shard, or of Prophet.
    pub leader: Target,
    /// How long a node stays down.
    pub down: Duration,
    /// How long the fault lasts.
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

/// Returns the variant that has the same position in its enum as `name` has in `names`.
fn variant<T: strum::VariantArray + Copy>(names: &[&str], name: &str) -> T {
    T::VARIANTS[names.iter().position(|known| *known == name).expect("the name is one of NAMES")]
}

fn draw_node(knobs: &Knobs, rng: &mut Rng) -> usize {
    rng.below(knobs.nodes as u64) as usize
}

/// Draws a duration from a roughly log-uniform distribution, so that short durations are as likely as long ones.
fn draw_span(rng: &mut Rng, low_ms: u64, high_ms: u64) -> Duration {
    let doublings = (high_ms / low_ms).ilog2() as u64;
    let low = low_ms << rng.below(doublings + 1);
    Duration::from_millis(rng.between(low, (low * 2).min(high_ms)))
}

/// Draws a duration long enough for all silenced connections to break, and for the nodes to work around the fault.
fn draw_lasting(rng: &mut Rng) -> Duration {
    Duration::from_millis(rng.between(8000, 16_000))
}

/// Draws two different nodes.
fn draw_pair(knobs: &Knobs, rng: &mut Rng) -> (usize, usize) {
    let nodes = knobs.nodes as u64;
    let a = rng.below(nodes);
    let b = (a + rng.between(1, nodes - 1)) % nodes;
    (a as usize, b as usize)
}

/// Returns whether a single-node cluster can have this kind of fault.
pub fn needs_no_link(kind: &str) -> bool {
    [Restart::NAMES, Kill::NAMES, KillLoop::NAMES, Pause::NAMES].concat().contains(&kind)
}

/// A kind of fault: the unit that profiles weight and counters count.
#[derive(Clone, Copy)]
pub struct Kind {
    /// The name in plans, profiles and counters.
    pub name: &'static str,
    /// See [`FaultType::LOSES_A_DATA_DIR`].
    pub loses_a_data_dir: bool,
    /// See [`FaultType::TAKES_A_VOTER`].
    pub takes_a_voter: bool,
    /// See [`FaultType::IS_FOR_PROGRAMS`].
    pub is_for_programs: bool,
    draw: fn(&'static str, &Knobs, &mut Rng) -> Fault,
}

impl Kind {
    /// Returns the kind with this name. Panics if there is none.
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
            /// Returns all kinds. A sweep has tested only those that it injected at least once.
            pub fn kinds() -> Vec<Kind> {
                let mut kinds = Vec::new();
                $(kinds.extend($fault::NAMES.iter().map(|name| Kind {
                    name,
                    loses_a_data_dir: $fault::LOSES_A_DATA_DIR,
                    takes_a_voter: $fault::TAKES_A_VOTER,
                    is_for_programs: $fault::IS_FOR_PROGRAMS,
                    draw: |name, knobs, rng| {
                        let drawn = Drawn::new($fault::AIMS_AT_LEADERS, knobs, rng);
                        $fault::draw(name, drawn, knobs, rng).into()
                    },
                }));)*
                kinds
            }

            /// Returns the name of the fault's kind.
            pub fn name(&self) -> &'static str {
                match self { $(Fault::$fault(fault) => fault.name(),)* }
            }

            /// Returns the planned duration.
            pub fn lasts(&self) -> Duration {
                match self { $(Fault::$fault(fault) => fault.lasts(),)* }
            }

            /// Returns the nodes that the fault names by number.
            pub fn nodes(&self) -> Vec<usize> {
                fields::targets(self).into_iter().filter_map(Target::named).collect()
            }

            /// Returns whether the fault waits for some event, so that its timing is not known in advance.
            pub fn waits(&self) -> bool {
                match self { $(Fault::$fault(_) => $fault::WAITS,)* }
            }

            /// Returns whether a node permanently loses its data directory.
            pub fn loses_a_data_dir(&self) -> bool {
                match self { $(Fault::$fault(_) => $fault::LOSES_A_DATA_DIR,)* }
            }

            /// Returns whether a voter may be lost permanently.
            pub fn takes_a_voter(&self) -> bool {
                match self { $(Fault::$fault(_) => $fault::TAKES_A_VOTER,)* }
            }

            fn words(&self) -> String {
                match self { $(Fault::$fault(fault) => fault.words(),)* }
            }

            /// Checks that the fault is valid with these knobs.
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
