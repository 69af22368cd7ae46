//! The random settings of a schedule. Each schedule disables many kinds of moves and requests and favours others (swarm
//! testing, Groce et al. 2012). Reaching a rare state takes many moves of a few kinds, and none of those that undo
//! them.

use matrixkv::types::Rng;
use strum::VariantArray;

use crate::story::Kind;

/// Returns a random element of `items`, or `None` if there are none.
pub(super) fn any<T: Clone>(rng: &mut Rng, items: &[T]) -> Option<T> {
    (!items.is_empty()).then(|| items[rng.below(items.len() as u64) as usize].clone())
}

/// Returns a random element of `items`, which must not be empty.
pub(super) fn pick<T: Clone>(rng: &mut Rng, items: &[T]) -> T {
    any(rng, items).expect("there is something to pick")
}

/// Each knob, the probability that a schedule overrides its default, and the values to choose from.
const KNOBS: &[(&str, f64, &[u64])] = &[
    ("skew", 0.7, &[700, 200_000]),
    ("election", 0.5, &[5, 6]),
    ("quiet", 0.4, &[1, 3, 8]),
    ("compact", 0.8, &[1, 1, 2, 3]),
    ("compact-bytes", 0.1, &[1, 100]),
    ("keep", 0.3, &[2, 5, 100]),
    ("appends", 0.3, &[1, 60]),
    ("inflight", 0.2, &[1, 2]),
    ("batch", 0.3, &[1, 30]),
    ("chunk", 0.7, &[1, 1, 20]),
    ("chunks", 0.3, &[1, 2]),
    ("snapshots", 0.1, &[1, 2]),
    ("pending", 0.1, &[2, 4]),
    ("requests", 0.05, &[3]),
    ("answers", 0.05, &[1]),
    ("capacity", 0.1, &[16, 40]),
    ("unsynced", 0.4, &[1]),
    ("slices", 0.4, &[1]),
    ("history", 0.1, &[1, 400]),
];

/// The stores and keys of a schedule.
#[derive(Clone)]
pub(super) struct Layout {
    pub stores: Vec<u64>,
    pub keys: Vec<&'static str>,
    /// Number of commands that set up the cluster.
    pub commands: usize,
}

impl Layout {
    /// Returns a random layout, and the commands that set up its cluster.
    pub fn draw(rng: &mut Rng) -> (Layout, Vec<String>) {
        let stores = pick(rng, &[3, 3, 3, 4, 4, 5]);
        let voters = pick(rng, &[1, 2, 3, 3, 3, 3, 3, 3, stores, stores]);
        let keys = pick(rng, &[&["m"][..], &["m"], &["c", "t"], &["m", "t"], &["c", "m", "t"], &["c", "g", "m", "t"]]);
        let mut lines = vec!["check".into(), "hush".into(), format!("knob seed {}", rng.below(1000))];
        for (knob, chance, values) in KNOBS {
            if rng.chance(*chance) {
                lines.push(format!("knob {knob} {}", pick(rng, values)));
            }
        }
        let on: Vec<_> = (1..=voters).map(|id| id.to_string()).collect();
        let shards = if keys.len() > 1 && rng.chance(0.2) { "halves" } else { "shard" };
        lines.extend([format!("stores {stores}"), format!("{shards} {}", on.join(" ")), "learn asked".into()]);
        (Layout { stores: (1..=stores).collect(), keys: keys.to_vec(), commands: lines.len() }, lines)
    }
}

/// One step of a schedule. It expands to anything from one command to a few dozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Move {
    Request,
    Writes,
    Deliver,
    Wave,
    Run,
    Tick,
    Wait,
    Turn,
    Pace,
    Pause,
    Absence,
    Cut,
    Hold,
    Delay,
    Release,
    Drop,
    Pass,
    Record,
    Repeat,
    Crash,
    Suspect,
    HandOver,
    Change,
    Relocate,
    Split,
    Route,
    FillDisk,
    Mend,
    Transact,
    Moment,
    Follow,
    Merge,
}

/// Each move with its base weight, and the probability that a schedule enables it.
const MOVES: &[(Move, u64, f64)] = &[
    (Move::Request, 10, 1.0),
    (Move::Writes, 3, 0.8),
    (Move::Deliver, 4, 1.0),
    (Move::Wave, 5, 0.8),
    (Move::Run, 5, 1.0),
    (Move::Tick, 2, 0.4),
    (Move::Wait, 1, 0.3),
    (Move::Turn, 2, 0.5),
    (Move::Pace, 2, 0.5),
    (Move::Pause, 1, 0.4),
    (Move::Absence, 5, 0.8),
    (Move::Cut, 1, 0.3),
    (Move::Hold, 2, 0.5),
    (Move::Delay, 3, 0.6),
    (Move::Release, 2, 0.7),
    (Move::Drop, 2, 0.4),
    (Move::Pass, 3, 0.4),
    (Move::Record, 1, 0.4),
    (Move::Repeat, 3, 0.5),
    (Move::Crash, 2, 0.5),
    (Move::Suspect, 1, 0.4),
    (Move::HandOver, 1, 0.3),
    (Move::Change, 3, 0.4),
    (Move::Relocate, 2, 0.4),
    (Move::Split, 2, 0.4),
    (Move::Route, 1, 0.3),
    (Move::FillDisk, 1, 0.08),
    (Move::Mend, 3, 1.0),
    (Move::Transact, 8, 0.25),
    (Move::Moment, 4, 0.2),
    (Move::Follow, 8, 0.25),
    (Move::Merge, 4, 0.25),
];

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    Get,
    Read,
    Fetch,
    Local,
    Scan,
    Export,
    Set,
    Delete,
    Conditional,
    Once,
    Expiring,
    Edit,
    List,
    Look,
    Clear,
    Program,
}

const READS: &[(RequestKind, u64, f64)] = &[
    (RequestKind::Get, 2, 0.7),
    (RequestKind::Read, 2, 1.0),
    (RequestKind::Fetch, 1, 0.4),
    (RequestKind::Local, 2, 0.4),
    (RequestKind::Scan, 1, 0.4),
    (RequestKind::Export, 2, 0.25),
    (RequestKind::List, 1, 0.15),
    (RequestKind::Look, 1, 0.15),
];

const WRITES: &[(RequestKind, u64, f64)] = &[
    (RequestKind::Set, 3, 1.0),
    (RequestKind::Delete, 1, 0.5),
    (RequestKind::Conditional, 3, 0.4),
    (RequestKind::Once, 4, 0.35),
    (RequestKind::Expiring, 3, 0.3),
    (RequestKind::Edit, 3, 0.25),
    (RequestKind::Clear, 3, 0.25),
    (RequestKind::Program, 2, 0.15),
];

/// Choices with their weights.
#[derive(Clone)]
pub(super) struct Weights<T>(Vec<(T, u64)>);

impl<T: Copy + PartialEq> Weights<T> {
    fn draw(rng: &mut Rng, usual: &[(T, u64, f64)]) -> Weights<T> {
        let draw = |(item, weight, chance): &(T, u64, f64)| {
            rng.chance(*chance).then(|| (*item, weight * pick(rng, &[1, 2, 2, 4])))
        };
        Weights(usual.iter().filter_map(draw).collect())
    }

    pub fn has(&self, item: T) -> bool {
        self.0.iter().any(|(other, _)| *other == item)
    }

    pub fn choose(&self, rng: &mut Rng) -> T {
        let mut left = rng.below(self.0.iter().map(|(_, weight)| weight).sum());
        let is_chosen = |(_, weight): &&(T, u64)| left.checked_sub(*weight).map(|rest| left = rest).is_none();
        self.0.iter().find(is_chosen).expect("the number is below the sum").0
    }
}

/// The kinds of messages that a cluster sends all the time.
const ROUTINE: [Kind; 6] =
    [Kind::Append, Kind::AppendAck, Kind::Heartbeat, Kind::HeartbeatAck, Kind::Alive, Kind::Other];

/// Returns the kinds of messages that are not routine.
pub(super) fn rare_kinds() -> Vec<Kind> {
    Kind::VARIANTS.iter().copied().filter(|kind| !ROUTINE.contains(kind)).collect()
}

/// The probabilities with which a schedule chooses its moves and requests.
#[derive(Clone)]
pub(super) struct Mix {
    pub moves: Weights<Move>,
    pub reads: Weights<RequestKind>,
    pub writes: Weights<RequestKind>,
    /// The chance that a request reads.
    pub read_chance: f64,
    /// The chance that a move concerns the same store as the one before.
    pub focus_chance: f64,
    /// The kinds of messages at which the schedule may pause delivery in order to interfere.
    pub stops: Vec<Kind>,
    /// The probability that a delivery pauses at those kinds.
    pub stop_chance: f64,
}

impl Mix {
    pub fn draw(rng: &mut Rng) -> Mix {
        let is_stop = |kind: &Kind| rng.chance(if ROUTINE.contains(kind) { 0.02 } else { 0.4 });
        Mix {
            stops: Kind::VARIANTS.iter().copied().filter(is_stop).collect(),
            moves: Weights::draw(rng, MOVES),
            reads: Weights::draw(rng, READS),
            writes: Weights::draw(rng, WRITES),
            read_chance: pick(rng, &[0.3, 0.6, 0.8]),
            focus_chance: pick(rng, &[0.2, 0.6, 0.9]),
            stop_chance: pick(rng, &[0.0, 0.4, 0.8, 1.0]),
        }
    }
}
