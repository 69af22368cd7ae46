//! The plans that scenarios share. Their faults come one after the other, so that most requests still complete.

use std::time::Duration;

use matrixkv::types::Rng;

use super::draft::Draft;
use crate::{
    check::Moment,
    fault::{AtMoment, AtProbe, DiskFull, Fault, FaultType, InnerCalls, Kind, NodeFault, draw_soon},
    knobs::{Knobs, millis, pick, seeded_rng},
    plan::{Plan, Timed},
    target::Target,
};

/// The time that a new cluster needs to replicate its shards.
pub(super) const FORMED: Duration = Duration::from_millis(1800);

/// The length of a plan that has only short faults.
pub(super) const SHORT_PLAN: Duration = Duration::from_secs(10);

/// When a long fault starts. By then the clients have written rows for it to harm.
const LONG_FAULT_AT: Duration = Duration::from_secs(6);

/// The shortest and the longest time that a plan reserves for its long fault.
const LONG_FAULT_TIME: (Duration, Duration) = (Duration::from_secs(9), Duration::from_secs(30));

/// The share of the runs with faults at inner calls.
pub(super) const INNER_CALLS_CHANCE: f64 = 0.75;

/// The longest delay of an inner call in a run with a mild pace.
const MILD_DELAY_MAX: Duration = Duration::from_millis(300);

/// The kinds that matter to every feature, because they wipe a node's memory or leave two leaders.
const BASIC_KINDS: [&str; 7] =
    ["at-probe", "at-probe", "at-moment", "kill-leader", "cut-leader", "power-loss-all", "pause"];

/// The kinds that a plan may have only once, although they take no voter away.
const ONCE_IN_A_PLAN: [&str; 3] = ["bit-rot", "new-ports", InnerCalls::NAME];

/// The steps of moves and merges. Each takes only milliseconds, so a fault at a random time rarely meets one.
const STEPS: [Moment; 6] =
    [Moment::Promoted, Moment::Removed, Moment::Transferring, Moment::Frozen, Moment::Absorbing, Moment::Merged];

/// Probes that a run with etcd's API reaches again and again on the node of the sequencer.
const SEQUENCER_PROBES: [&str; 5] = [
    "an etcd sequencer sends a commit with revisions",
    "an etcd applier sends a transaction",
    "an etcd commit changes a lease beside other commands",
    "an etcd lease expires",
    "an etcd sequencer follows the leader of its shard",
];

/// How closely the faults of a run follow each other.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Pace {
    /// The longest pause between two faults.
    pause_max: Duration,
    /// Each fault is the shortest of so many draws.
    draws: usize,
}

impl Pace {
    /// About one fault a second, each as long as an election.
    pub const DENSE: Pace = Pace { pause_max: millis(700), draws: 3 };
    /// Fewer faults, of which some outlast deadlines and leases.
    pub const SPARSE: Pace = Pace { pause_max: millis(2000), draws: 1 };
    /// Faults that leave the cluster fully replicated most of the time, which a long fault waits for.
    const RARE: Pace = Pace { pause_max: millis(4000), draws: 3 };
    /// Two or three brief faults. Clients hardly wait, so their requests race with each other and with changes of shards.
    pub const MILD: Pace = Pace { pause_max: millis(6000), draws: 5 };
}

impl Draft<'_> {
    /// A plan without faults that takes `own`, unless the user has chosen the length.
    pub fn empty_plan(&self, own: Duration) -> Plan {
        let length = self.length.or(own);
        Plan { heal_at: length * 19 / 20, ..Plan::empty(length) }
    }

    /// A plan of short faults.
    pub fn short_faults(&mut self, pace: Pace) -> Plan {
        self.faults_within(SHORT_PLAN, pace)
    }

    /// A plan of short faults that takes `length`, unless the user has chosen another one.
    pub fn faults_within(&mut self, length: Duration, pace: Pace) -> Plan {
        let mut plan = self.fill(self.empty_plan(length), pace);
        if self.knobs.has_etcd() && pace != Pace::MILD {
            self.aim_at_sequencer(&mut plan);
        }
        plan.keep_survivable(&self.knobs);
        self.add_inner_calls(plan, pace)
    }

    /// Draws a fault of the kind `name`.
    pub fn fault(&mut self, name: &str) -> Fault {
        Kind::named(name).draw(&self.knobs, &mut self.rng)
    }

    /// A plan with one long `fault`, and with the short faults that a cluster can survive beside it.
    pub fn long_fault(&mut self, fault: Fault) -> Plan {
        let name = fault.name();
        let needed = LONG_FAULT_AT + fault.lasts().clamp(LONG_FAULT_TIME.0, LONG_FAULT_TIME.1);
        // A report repeats the run with `--seconds`, which takes no fraction.
        let mut plan = self.fill(self.empty_plan(Duration::from_secs(needed.as_secs())), Pace::RARE);
        // `keep_survivable` would drop the long fault for this kind.
        plan.faults.retain(|timed| timed.fault.name() != "remove-replica");
        let at = LONG_FAULT_AT.min(plan.end_at / 2);
        let mut plan = plan.with(at, fault);
        plan.keep_survivable(&self.knobs);
        let seed = self.knobs.seed;
        assert!(plan.faults.iter().any(|timed| timed.fault.name() == name), "seed {seed} has lost its {name}");
        self.add_inner_calls(plan, Pace::RARE)
    }

    /// Makes the run a trial: one fault of `kind` in a cluster with the usual limits, which must keep bounds in time.
    pub fn trial(&mut self, kind: &str) -> Plan {
        self.knobs = self.knobs.clone().for_trial();
        Plan::draw_trial(&self.knobs, self.length.or(Duration::from_secs(16)), self.profile, kind)
    }

    /// A short plan without faults, for a scenario that does its work in an audit.
    pub fn no_faults(&mut self) -> Plan {
        self.knobs = Knobs { last_faults: Vec::new(), ..self.knobs.clone().for_trial() };
        Plan::empty(self.length.or(Duration::from_secs(3)))
    }

    /// Adds the fault at inner calls to most plans. All other faults must be in `plan` already.
    pub fn add_inner_calls(&mut self, plan: Plan, pace: Pace) -> Plan {
        if self.profile.frequency(InnerCalls::NAME).is_none() || !self.rng.chance(INNER_CALLS_CHANCE) {
            return plan;
        }
        let mut plan = plan.with_inner_calls(&self.knobs, &self.subsystems);
        // Short delays widen the windows of races. A failure can block a lock or a sequencer for a second, so a mild
        // run keeps few of the sites that fail.
        for timed in plan.faults.iter_mut().filter(|_| pace == Pace::MILD) {
            if let Fault::InnerCalls(fault) = &mut timed.fault {
                fault.delay_max = fault.delay_max.min(MILD_DELAY_MAX);
                fault.keep_failures(pick(&mut self.rng, &[0.0, 0.2, 0.5]), &mut self.rng);
            }
        }
        plan
    }

    /// Adds faults of the sequencer's node, and to some plans a time in which all disks are full.
    fn aim_at_sequencer(&mut self, plan: &mut Plan) {
        use NodeFault::{Deaf, DiskStall, Isolate, Kill, LostAnswer, Pause, Stop};
        let (rng, until) = (&mut self.rng, plan.heal_at);
        let harms = [Kill, Pause, Isolate, Deaf, DiskStall, Stop, Stop, LostAnswer, LostAnswer];
        for _ in 0..self.profile.frequency("at-probe").map_or(0, |_| rng.between(1, 2)) {
            let (probe, harm) = (pick(rng, &SEQUENCER_PROBES).into(), pick(rng, &harms));
            let (delay, lasts) = (draw_soon(rng, 4), rng.duration(millis(200), millis(3000)));
            let fault = AtProbe { probe, hit: 1, patience: Duration::ZERO, delay, further: 0, harm, lasts };
            plan.faults.push(Timed::new(rng.duration(until / 6, until * 5 / 6), fault.into()));
        }
        if self.profile.frequency("disk-full").is_some() && rng.chance(0.15) {
            let (at, lasts) = (rng.duration(until / 4, until * 2 / 3), rng.duration(until / 12, until / 4));
            // Too little space for writes, and enough for a compaction.
            let full = |node| DiskFull { node: Target::Node(node), left: self.knobs.disk_reserve() * 7 / 8, lasts };
            plan.faults.extend((0..self.knobs.nodes).map(|node| Timed::new(at, full(node).into())));
        }
        plan.faults.sort_by_key(|timed| timed.at);
    }

    /// Adds short faults to `plan` until its healing. Each is a basic kind, one that the run prefers, or any other.
    fn fill(&self, mut plan: Plan, pace: Pace) -> Plan {
        let (knobs, rng) = (&self.knobs, &mut seeded_rng(self.knobs.seed, "short faults"));
        let is_short = |kind: &Kind| !kind.takes_a_voter && !ONCE_IN_A_PLAN.contains(&kind.name);
        let usable = |names: &[&str]| -> Vec<Kind> {
            let allowed = names.iter().filter(|name| self.profile.frequency(name).is_some());
            allowed.map(|name| Kind::named(name)).filter(|kind| is_short(kind) && kind.is_possible(knobs)).collect()
        };
        let (basic, preferred) = (usable(&BASIC_KINDS), usable(&self.faults));
        let any = usable(&Vec::from_iter(self.profile.kinds()));
        let mut groups = vec![&basic, &basic, &preferred, &preferred, &any];
        groups.retain(|kinds| !kinds.is_empty());
        let mut at = FORMED.max(knobs.founding_wait * 2);
        while at < plan.heal_at && !groups.is_empty() {
            let kinds = pick(rng, &groups);
            let kind = pick(rng, kinds);
            let draws = (0..pace.draws).map(|_| kind.draw(knobs, rng));
            let mut fault = draws.min_by_key(Fault::lasts).expect("a pace has at least one draw");
            match &mut fault {
                Fault::AtProbe(fault) if !self.subsystems.is_empty() => {
                    fault.aim(&self.subsystems, rng);
                    fault.patience = millis(1000);
                }
                Fault::AtMoment(fault) if fault.name() == "at-moment" => vary(fault, knobs, rng),
                _ => {}
            }
            // The next fault often starts before this one has ended.
            let overlap = fault.lasts().min(knobs.election_timeout() * 3) / 2;
            plan.faults.push(Timed::new(at, fault));
            at += overlap + rng.duration(Duration::ZERO, pace.pause_max);
        }
        plan
    }
}

/// Lets the fault wait for more kinds of steps, and harm other nodes than the one that makes the step.
fn vary(fault: &mut AtMoment, knobs: &Knobs, rng: &mut Rng) {
    if rng.chance(0.4) {
        fault.moment = pick(rng, &STEPS);
    }
    let any = Target::Node(rng.below(knobs.nodes as u64) as usize);
    fault.victim = pick(rng, &[None, None, Some(Target::ProphetLeader), Some(any)]);
    if rng.chance(0.15) {
        fault.harm = NodeFault::Deaf;
    }
}
