//! Faults that are never healed, and the knobs of the plain cluster that they strike. `trial::lasting` injects them and
//! checks the outcome.

use std::{num::NonZeroU64, time::Duration};

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

use super::{KeyShape, Knobs, LONG_DOWN_TIME, Links, Transport, micros, millis, pick, seeded_rng, usual_links};
use crate::span;

/// Limits that keep a run short, and its times within the range of the simulated clock.
const SPAN_MAX: Duration = Duration::from_secs(60);
const SLOWDOWN_MAX: u32 = 1_000_000;
const CLIENTS_MAX: usize = 1000;
const TRANSFER_SECONDS_MAX: u64 = 3600;

/// A permanent fault of a node, its disk or its link.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "fault", rename_all = "kebab-case", rename_all_fields = "kebab-case", deny_unknown_fields)]
pub enum LastingFault {
    /// A leader is far from all other nodes.
    DistantNode {
        /// The time that each round trip takes longer.
        #[serde(with = "span")]
        round_trip: Duration,
    },
    /// The disk of a leader writes slowly.
    NarrowDisk {
        /// Its bandwidth.
        bytes_per_second: NonZeroU64,
    },
    /// A leader runs for a tenth of the time.
    StarvedNode {
        /// The time for which it waits for the CPU, again and again.
        #[serde(with = "span")]
        waits: Duration,
    },
    /// The CPU of a leader is slow.
    SlowCpu {
        /// Its turns take so many times as long as on a server's core.
        slowdown: u32,
    },
    /// All nodes are equally far from each other.
    AllDistant {
        /// The time that each round trip takes longer.
        #[serde(with = "span")]
        round_trip: Duration,
    },
    /// A leader neither runs nor closes its connections.
    // The braces let serde refuse unknown keys.
    FrozenNode {},
    /// Clients list all keys again and again, on machines with slow CPUs.
    GreedyScans {
        /// How many.
        clients: usize,
    },
    /// A node misses writes, and returns behind a narrow link.
    NarrowLink {
        /// The bandwidth of the link.
        bytes_per_second: NonZeroU64,
        /// Bytes of the values that it misses.
        missed_bytes: u64,
    },
    /// The disk of a follower is too small for the keys, which are then deleted.
    SmallDisk {
        /// Whether its file system can punch holes.
        holes: bool,
        /// Whether most nodes have such a disk.
        #[serde(default)]
        majority: bool,
    },
    /// Bits flip in the values of nodes, each in another value.
    DamagedValues {
        /// How many nodes.
        nodes: usize,
    },
    /// A bit flips in a page of the data file, on one node or on two at once.
    DamagedFiles {
        /// How many nodes.
        nodes: usize,
    },
    /// A bit flips in a page of a running node, whose disk has no space for a copy of that file.
    WrongBlock {},
    /// Bits flip in the same values on all nodes, so that no copy is left.
    LostValues {
        /// Whether a write needs one of them before any node knows of it, which stops its shard.
        stalls: bool,
    },
    /// Bits flip in a value on all nodes but one.
    LastCopy {
        /// The harm to that one.
        keeper: Keeper,
    },
    /// Values of a node are damaged, and a row is missing, and no client or administrator asks.
    ColdDamage {},
}

/// What happens to the node that holds the last intact copy of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::VariantArray)]
#[serde(rename_all = "kebab-case")]
pub enum Keeper {
    /// It is down while an administrator deletes the keys of lost values.
    Away,
    /// An administrator removes its replica.
    Removed,
    /// A page of it is damaged, so that it has to be refilled.
    Refilled,
    /// It sets its files aside, and only then the other copies are damaged.
    SetAside,
    /// Its disk is full before the value is written, so it can get its copy only from the logs of the others.
    Behind,
}

impl Keeper {
    pub(crate) const ALL: &[Keeper] = <Self as strum::VariantArray>::VARIANTS;
}

impl LastingFault {
    fn draw(seed: u64) -> Self {
        let rng = &mut seeded_rng(seed, "lasting kind");
        let of_disk = Self::draw_each_of_disk(rng);
        match rng.below(12) {
            0 => LastingFault::LastCopy { keeper: pick(rng, Keeper::ALL) },
            1..4 => pick(rng, &of_disk),
            _ => Self::draw_slow(seed),
        }
    }

    /// Draws a fault that slows down a node, a link or all requests.
    pub(crate) fn draw_slow(seed: u64) -> Self {
        let rng = &mut seeded_rng(seed, "lasting fault");
        let kilobytes = |kilobytes: u64| NonZeroU64::new(kilobytes * 1000).expect("it is not zero");
        match rng.below(8) {
            0 => LastingFault::DistantNode { round_trip: millis(pick(rng, &[2, 200, 600, 600])) },
            1 => LastingFault::NarrowDisk { bytes_per_second: kilobytes(pick(rng, &[30, 100, 10_000])) },
            2 => LastingFault::StarvedNode { waits: millis(pick(rng, &[5, 90, 450])) },
            3 => LastingFault::NarrowLink {
                bytes_per_second: kilobytes(pick(rng, &[500, 1250, 12_500])),
                missed_bytes: pick(rng, &[1 << 20, 4 << 20, 12 << 20]),
            },
            4 => LastingFault::AllDistant { round_trip: millis(pick(rng, &[30, 200, 550])) },
            5 => LastingFault::FrozenNode {},
            6 => LastingFault::GreedyScans { clients: pick(rng, &[16, 64]) },
            _ => LastingFault::SlowCpu { slowdown: pick(rng, &[2, 200, 2000]) },
        }
    }

    /// Draws one fault of each kind that concerns disk space or corruption, except for `LastCopy`.
    pub(crate) fn draw_each_of_disk(rng: &mut Rng) -> [Self; 6] {
        [
            LastingFault::DamagedValues { nodes: rng.between(1, 3) as usize },
            LastingFault::SmallDisk { holes: rng.chance(0.6), majority: rng.chance(0.4) },
            LastingFault::DamagedFiles { nodes: pick(rng, &[1, 2, 2]) },
            LastingFault::WrongBlock {},
            LastingFault::LostValues { stalls: rng.chance(0.5) },
            LastingFault::ColdDamage {},
        ]
    }

    /// Returns whether the fault flips bits or deletes rows.
    pub(crate) fn is_corruption(self) -> bool {
        use LastingFault::{ColdDamage, DamagedFiles, DamagedValues, LastCopy, LostValues, WrongBlock};
        matches!(
            self,
            DamagedValues { .. }
                | DamagedFiles { .. }
                | LostValues { .. }
                | LastCopy { .. }
                | ColdDamage {}
                | WrongBlock {}
        )
    }

    /// Checks that the fault is valid with these knobs.
    pub(crate) fn check(&self, knobs: &Knobs) -> Result<(), String> {
        match *self {
            _ if knobs.replicas != knobs.nodes => Err("each node needs every shard: set replicas to nodes".into()),
            _ if knobs.old_builds => Err("it cannot be combined with old-builds".into()),
            _ if knobs.key_shape == KeyShape::Longest => {
                Err("its keys are longer than the clients': choose another key-shape".into())
            }
            LastingFault::StarvedNode { waits } if !(millis(1)..=SPAN_MAX).contains(&waits) => {
                Err("waits: must be 1ms to 1m".into())
            }
            LastingFault::DistantNode { round_trip } | LastingFault::AllDistant { round_trip }
                if round_trip > SPAN_MAX =>
            {
                Err("round-trip: at most 1m".into())
            }
            LastingFault::GreedyScans { clients } if clients > CLIENTS_MAX => {
                Err(format!("clients: at most {CLIENTS_MAX}"))
            }
            LastingFault::SlowCpu { slowdown } if slowdown > SLOWDOWN_MAX => {
                Err(format!("slowdown: at most {SLOWDOWN_MAX}"))
            }
            LastingFault::NarrowLink { missed_bytes, bytes_per_second }
                if missed_bytes / bytes_per_second > TRANSFER_SECONDS_MAX =>
            {
                Err(format!("bytes-per-second: the link must carry missed-bytes within {TRANSFER_SECONDS_MAX} s"))
            }
            LastingFault::NarrowLink { missed_bytes, .. } if missed_bytes > 1 << 30 => {
                Err(format!("missed-bytes: at most {}", 1 << 30))
            }
            LastingFault::DamagedValues { nodes } if !(1..=knobs.nodes).contains(&nodes) => {
                Err(format!("nodes: {nodes}, must be 1 to {}", knobs.nodes))
            }
            LastingFault::DamagedFiles { nodes } if !(1..knobs.nodes).contains(&nodes) || knobs.prophet_nodes < 3 => {
                Err(format!("nodes: {nodes}, must leave a sound one, and Prophet needs three members"))
            }
            LastingFault::LastCopy { .. } | LastingFault::ColdDamage {} if knobs.prophet_nodes < 3 => {
                Err("it needs three nodes, and three members of Prophet".into())
            }
            LastingFault::ColdDamage {} if !(millis(1)..=SPAN_MAX).contains(&knobs.scrub_interval) => {
                Err("it needs a scrub-interval of 1ms to 1m".into())
            }
            _ => Ok(()),
        }
    }
}

impl Knobs {
    /// Draws the knobs of `seed` with a lasting fault: three nodes on byte streams, with Raft's default settings. The
    /// tiny limits of other seeds would make even a healthy cluster slow.
    pub fn draw_lasting(seed: u64) -> Self {
        Knobs {
            seed,
            nodes: 3,
            zones: 3,
            zone_distance: micros(pick(&mut seeded_rng(seed, "lasting zones"), &[0, 500])),
            cpu_slowdown: 1,
            starts: vec![Duration::ZERO; 3],
            shards: pick(&mut seeded_rng(seed, "lasting shards"), &[3, 6, 9]),
            clients: 2,
            think_max: millis(1000),
            request_deadline: millis(5000),
            compact_threshold: 256,
            compacts_replicated: true,
            chunk_bytes: 512 << 10,
            peer_down_time: LONG_DOWN_TIME,
            store_down_time: LONG_DOWN_TIME,
            transport: Transport::Streams,
            links: Links { latency: (micros(100), micros(500)), ..usual_links() },
            ..Knobs::usual()
        }
        .enduring(LastingFault::draw(seed))
    }

    /// Replaces the lasting fault, and sets the scrub interval that it needs.
    pub fn enduring(self, fault: LastingFault) -> Self {
        let scrub_interval = millis(if fault == (LastingFault::ColdDamage {}) { 8000 } else { 0 });
        Knobs { lasting_fault: Some(fault), scrub_interval, ..self }
    }
}
