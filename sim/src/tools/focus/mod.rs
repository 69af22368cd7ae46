//! Focused runs, the profile `focused`. Each promise has a fixed share of them, and each run is a cluster that
//! begins in one [`Situation`] of its promise, with busy clients and one fault after the other.
//!
//! Consecutive seeds take the situations in turn, so any [`cycle`] of seeds has them all. In mixed seeds a new family
//! makes each other one rarer, and chance may leave one out for hundreds of seeds.

mod faults;
mod gaps;
mod situations;
mod steering;

use std::time::Duration;

use matrixkv::{probe::Subsystem, types::Rng};

pub use self::{gaps::Gaps, situations::SITUATIONS, steering::Steering};
use crate::{
    fault::Loss,
    knobs::{Knobs, LastingFault, Links, Mix, PROPHET_NODES, micros, millis, pick, seeded_rng, thresholds},
    plan::{Length, Plan, Profile},
    workload::{self, Copies, Damage, Family, Merges, Restarts},
};

/// How many times as often as in a mixed seed the clients of a workload ask.
const LOAD_FACTOR: u32 = 5;

/// The share of the runs with faults at inner calls, and of the storms in which the busy shards are reshaped.
const WITH_INNER_FAULTS: f64 = 0.85;
const WITH_RESHAPING: f64 = 0.75;

/// The share of the runs with faults of machines that have the shape of a sharded store.
const WIDE: f64 = 0.55;

/// The bytes of a log with a few small entries.
const SHORT_LOG_BYTES: u64 = 256;

/// The start of a focused run.
pub struct Situation {
    /// Its name in reports.
    pub name: &'static str,
    /// Its runs in each cycle.
    pub share: u32,
    /// The families that shape its cluster and name its faults.
    pub families: &'static [&'static str],
    /// The starts of the names of its thresholds, of which half are tiny.
    thresholds: &'static [&'static str],
    /// The sites that its promise is about. Each of its runs with faults at inner calls has them, even a drizzle.
    pub sites: &'static [&'static str],
    /// Changes the knobs after those families.
    knobs: fn(&mut Knobs, &mut Rng),
    course: Course,
    /// The counters that show that its clients got their work done, and that its audits came to a verdict.
    pub audits: &'static [&'static str],
}

/// The faults of a situation.
#[derive(Clone, Copy)]
enum Course {
    /// Short faults follow each other closely.
    Storm,
    /// Few faults of machines, in a quick cluster. In a storm clients mostly wait. Here they get several times as many
    /// requests done, each of which may meet another request, a fault at an inner call or a change of its shard.
    Drizzle,
    /// Storms and drizzles in turn.
    Showers,
    /// One node stands still or is cut off again and again, just long enough to fall behind a short log.
    Laggards,
    /// One of these faults, which need a whole cluster and take long, amid a few short ones.
    Around(&'static [&'static str]),
    /// The loss of a majority in this way, amid a few short faults.
    Disaster(Loss),
    /// One of these faults alone, with tight bounds in time.
    Trial(&'static [&'static str]),
    /// A minority fails for good.
    Minority,
    /// A fault that is never healed. The function gets the seed, and the number of this run among those of its situation.
    Lasting(fn(u64, u64) -> LastingFault),
    /// No fault. The situation begins in an audit.
    Calm,
}

/// The situations of consecutive seeds. The runs of each are spread evenly, so a part of a cycle keeps the shares too.
pub fn cycle() -> Vec<&'static Situation> {
    let mut turns = Vec::new();
    for (place, situation) in (0..).zip(SITUATIONS) {
        // The golden ratio keeps neighbours in the list apart, which are of one promise and cost about the same.
        let offset = (f64::from(place) * 0.618).fract();
        let share = f64::from(situation.share);
        turns.extend((0..situation.share).map(|turn| ((f64::from(turn) + offset) / share, situation)));
    }
    turns.sort_by(|a, b| a.0.total_cmp(&b.0));
    turns.into_iter().map(|(_, situation)| situation).collect()
}

impl Situation {
    /// The situation of `seed`.
    pub fn of(seed: u64) -> &'static Situation {
        let cycle = cycle();
        cycle[(seed % cycle.len() as u64) as usize]
    }

    /// The run of `seed` in this situation.
    pub fn draw(&self, seed: u64, length: Length) -> (Knobs, Plan) {
        let rng = &mut seeded_rng(seed, "focus");
        let course = match self.course {
            Course::Showers => self.in_turn(&[Course::Drizzle, Course::Storm], seed),
            course => course,
        };
        let knobs = self.draw_knobs(course, seed, rng);
        let empty = |seconds| Plan::empty(length.or(Duration::from_secs(seconds)));
        let mut plan = match course {
            Course::Storm | Course::Showers => faults::storm(self, &knobs, length),
            Course::Laggards => faults::laggards(&knobs, length),
            Course::Drizzle => faults::drizzle(self, &knobs, length),
            Course::Around(kinds) => faults::around(self.in_turn(kinds, seed), self, &knobs, length),
            Course::Disaster(loss) => faults::disaster(loss, self, &knobs, length),
            Course::Minority => empty(42).with_drawn_faults(&knobs, &Profile::all().only_minority()),
            Course::Trial(kinds) => {
                let knobs = knobs.for_trial();
                let plan = Plan::draw_trial(&knobs, empty(20).end_at, &Profile::all(), self.in_turn(kinds, seed));
                return (knobs, plan);
            }
            Course::Lasting(draw) => {
                let knobs = Knobs::draw_lasting(seed).enduring(draw(seed, self.turn(seed)));
                return (knobs.with(Damage { delays_repairs: rng.chance(WITH_INNER_FAULTS) }), empty(4));
            }
            Course::Calm => return (Knobs { last_faults: Vec::new(), ..knobs.for_trial() }, empty(3)),
        };
        if rng.chance(WITH_INNER_FAULTS) {
            plan = plan.with_inner_calls(&knobs, &self.areas());
        }
        if let Course::Drizzle | Course::Laggards = course {
            faults::soften_inner_calls(&mut plan, rng);
        }
        faults::enable_sites(&mut plan, self.sites);
        (knobs, plan)
    }

    /// The runs of a situation take its `kinds` in turn, since chance would leave one out for many cycles.
    fn in_turn<T: Copy>(&self, kinds: &[T], seed: u64) -> T {
        kinds[(self.turn(seed) % kinds.len() as u64) as usize]
    }

    /// How many earlier seeds are of this situation.
    fn turn(&self, seed: u64) -> u64 {
        let cycle = cycle();
        let before = &cycle[..(seed % cycle.len() as u64) as usize];
        let in_cycle = before.iter().filter(|other| other.name == self.name).count() as u64;
        seed / cycle.len() as u64 * u64::from(self.share) + in_cycle
    }

    fn draw_knobs(&self, course: Course, seed: u64, rng: &mut Rng) -> Knobs {
        let mut knobs = small_cluster(seed, rng);
        if let Course::Storm | Course::Drizzle = course {
            // The fourth node takes the replicas that move.
            knobs.nodes = pick(rng, &[3, 4, 4]);
            knobs.prophet_nodes = PROPHET_NODES;
            knobs.load_factor = LOAD_FACTOR;
            knobs.set(Restarts { rehearses_restarts: true });
            knobs.set(Merges { reshapes: rng.chance(WITH_RESHAPING) });
        }
        let may_be_wide = matches!(course, Course::Storm | Course::Drizzle | Course::Around(_) | Course::Disaster(_));
        if may_be_wide && rng.chance(WIDE) {
            widen(&mut knobs, course, rng);
        }
        knobs.starts = vec![Duration::ZERO; knobs.nodes];
        let tiny = self.thresholds.iter().flat_map(|prefix| thresholds::tiny_with_prefix(prefix));
        knobs.thresholds.extend(tiny.filter(|_| rng.chance(0.5)));
        for family in self.families() {
            (family.knobs)(&mut knobs, &mut seeded_rng(seed, family.name));
        }
        (self.knobs)(&mut knobs, rng);
        if let Course::Drizzle = course {
            quicken(&mut knobs, rng);
        }
        knobs.with_enough_time()
    }

    fn families(&self) -> impl Iterator<Item = &'static Family> {
        workload::families().into_iter().filter(|family| self.families.contains(&family.name))
    }

    fn areas(&self) -> Vec<Subsystem> {
        self.families().flat_map(|family| family.areas).copied().collect()
    }
}

/// Gives the cluster more nodes than replicas, many shards and short logs. So clients ask nodes without the replica, and
/// a node that returns installs snapshots, in many steps, while it is asked.
fn widen(knobs: &mut Knobs, course: Course, rng: &mut Rng) {
    knobs.nodes = pick(rng, &[5, 5, 5, 6, 7]);
    knobs.keys = rng.between(10, 16) as usize;
    knobs.shards = rng.between(4, 7) as usize;
    (knobs.compact_threshold, knobs.chunk_bytes) = (pick(rng, &[4, 4, 16]), pick(rng, &[64, 256]));
    // A leader keeps more entries for a follower that has just gained, as long as they have few bytes.
    knobs.compact_bytes = pick(rng, &[SHORT_LOG_BYTES, SHORT_LOG_BYTES, 16 << 10]);
    // Idle shards would otherwise take most of the run's time.
    knobs.quiet_after_ticks = pick(rng, &[2, 10]);
    knobs.zones = knobs.zones.max(pick(rng, &[0, 0, 2, 3]));
    // A long fault waits until all replicas are in their places.
    if matches!(course, Course::Storm | Course::Drizzle) && rng.chance(0.3) {
        // Prophet avoids a disk above 70 %, and refuses one above 80 %. Three nodes are left for the replicas.
        let used = (0..knobs.nodes).map(|node| pick(rng, if node < 3 { &[0, 0, 75] } else { &[0, 75, 90] }));
        knobs.disks_used = used.collect();
    }
}

/// Takes away the slow links and disks.
fn quicken(knobs: &mut Knobs, rng: &mut Rng) {
    let latency = pick(rng, &[(micros(50), micros(300)), (micros(200), millis(3))]);
    knobs.links = Links { latency, loss: 0.0, late: knobs.links.late.min(0.01), ..knobs.links };
    knobs.disk_latency = knobs.disk_latency.min((micros(50), millis(2)));
    knobs.zone_distance = Duration::ZERO;
}

/// The cluster of `seed` without what takes time from any situation: late starts, slow elections, many shards, and
/// clients of other promises.
fn small_cluster(seed: u64, rng: &mut Rng) -> Knobs {
    let mut knobs = Knobs {
        replicas: 3,
        shards: rng.between(1, 2) as usize,
        shard_capacity: Knobs::usual().shard_capacity,
        merge_after: Duration::ZERO,
        keys: rng.between(4, 10) as usize,
        clients: 2,
        think_max: millis(600),
        mix: Mix::Both,
        value_bytes_max: pick(rng, &[24, 24, 200]),
        request_deadline: millis(pick(rng, &[500, 1000, 2000])),
        tick: millis(60),
        heartbeat_ticks: 3,
        election_ticks: 9,
        founding_wait: millis(1000),
        shard_heartbeat: millis(600),
        store_heartbeat: millis(600),
        scrub_interval: Duration::ZERO,
        ..Knobs::draw(seed)
    };
    workload::draw(&mut knobs);
    knobs.with(Copies::default())
}
