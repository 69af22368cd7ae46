//! The faults of a focused run. They come one after the other, so that most requests are done in spite of them.

use std::{collections::BTreeSet, time::Duration};

use matrixkv::types::Rng;

use super::Situation;
use crate::{
    check::Moment,
    fault::{AtMoment, Fault, FaultType, Harm, Isolate, Kind, Loss, Pause},
    knobs::{Knobs, millis, pick, seeded_rng},
    plan::{Length, Plan, Profile, Timed},
    target::Target,
    workload::Etcd,
};

/// The time for a new cluster to replicate its shards.
const FORMED: Duration = Duration::from_millis(2500);

/// The length of a storm.
const STORM: Duration = Duration::from_secs(18);

/// The length of a drizzle.
const DRIZZLE: Duration = Duration::from_secs(14);

/// The longest delay of an inner call in it.
const DRIZZLE_DELAY_MAX: Duration = Duration::from_millis(300);

/// When the long fault of a run comes. By then the clients have written rows for it to harm.
const LONG_FAULT_AT: Duration = Duration::from_secs(7);

/// The shortest and the longest time that a run gives to its long fault.
const LONG_FAULT_TIME: (Duration, Duration) = (Duration::from_secs(9), Duration::from_secs(30));

/// The kinds that every promise must bear, since they wipe a node's memory or leave two leaders.
const ALWAYS: [&str; 6] = ["at-probe", "at-probe", "at-moment", "kill-leader", "cut-leader", "power-loss-all"];

/// The kinds that cannot come again and again, although they take no voter away.
const ONCE_IN_A_PLAN: [&str; 3] = ["bit-rot", "new-ports", "inner-calls"];

/// The further kinds of a run, which no family of it names.
const FURTHER_KINDS: usize = 2;

/// How the faults of a run follow each other.
#[derive(Clone, Copy)]
struct Pace {
    /// The longest pause between two of them.
    pause_max: Duration,
    /// Each is the shortest of so many draws.
    draws: usize,
}

/// Faults that last about as long as an election, one in each second.
const DENSE: Pace = Pace { pause_max: Duration::from_millis(900), draws: 3 };

/// Fewer faults, of which some outlast deadlines and leases. Between them the faults at inner calls meet more requests.
const SPARSE: Pace = Pace { pause_max: Duration::from_millis(2500), draws: 1 };

/// Faults that leave the cluster whole for most of the time.
const RARE: Pace = Pace { pause_max: Duration::from_secs(4), draws: 3 };

/// Faults that hardly hold the clients up.
const MILD: Pace = Pace { pause_max: Duration::from_secs(10), draws: 5 };

/// Steps of moves and merges, which take milliseconds. Reshaping brings them about.
const STEPS: [Moment; 6] =
    [Moment::Promoted, Moment::Removed, Moment::Transferring, Moment::Frozen, Moment::Absorbing, Moment::Merged];

/// A plan of short faults.
pub(super) fn storm(situation: &Situation, knobs: &Knobs, length: Length) -> Plan {
    let pace = pick(&mut seeded_rng(knobs.seed, "pace"), &[DENSE, SPARSE]);
    let mut plan = short_faults(situation, knobs, length.or(STORM), pace);
    if knobs.has_etcd() {
        Etcd::aim(&mut plan, knobs, &Profile::all());
    }
    plan.keep_bearable(knobs);
    plan
}

/// A plan with two or three short faults.
pub(super) fn drizzle(situation: &Situation, knobs: &Knobs, length: Length) -> Plan {
    let mut plan = short_faults(situation, knobs, length.or(DRIZZLE), MILD);
    plan.keep_bearable(knobs);
    plan
}

/// A plan in which one node is away for about an election timeout, again and again.
pub(super) fn laggards(knobs: &Knobs, length: Length) -> Plan {
    let (rng, length) = (&mut seeded_rng(knobs.seed, "laggards"), length.or(DRIZZLE));
    let (mut plan, mut at) = (Plan { heal_at: length * 19 / 20, ..Plan::empty(length) }, FORMED);
    // The same node each time, so that it soon leads nothing, and the others go on writing.
    let node = Target::Node(rng.below(knobs.nodes as u64) as usize);
    while at < plan.heal_at {
        let lasts = rng.duration(millis(500), millis(1200));
        plan =
            if rng.chance(0.8) { plan.with(at, Pause { node, lasts }) } else { plan.with(at, Isolate { node, lasts }) };
        at += lasts + millis(300);
    }
    plan
}

/// Leaves a drizzle short delays, which widen the windows of races, and few of the sites that fail. After a failure a
/// lock or a sequencer may be stuck for a second, so with all of them no two requests would meet.
pub(super) fn soften_inner_calls(plan: &mut Plan, rng: &mut Rng) {
    let failing_share = pick(rng, &[0.0, 0.2, 0.5]);
    for timed in &mut plan.faults {
        if let Fault::InnerCalls(fault) = &mut timed.fault {
            fault.delay_max = fault.delay_max.min(DRIZZLE_DELAY_MAX);
            fault.keep_failures(failing_share, rng);
        }
    }
}

/// Adds these sites to the fault at inner calls, if the plan has one.
pub(super) fn enable_sites(plan: &mut Plan, names: &[&str]) {
    for timed in &mut plan.faults {
        if let Fault::InnerCalls(fault) = &mut timed.fault {
            let mut sites = BTreeSet::from_iter(fault.enabled());
            sites.extend(names.iter().map(|name| name.to_string()));
            fault.sites = Some(sites.into_iter().collect());
        }
    }
}

/// A plan with one fault of the kind `name`, and with the short faults that the cluster can bear beside it.
pub(super) fn around(name: &str, situation: &Situation, knobs: &Knobs, length: Length) -> Plan {
    let rng = &mut seeded_rng(knobs.seed, name);
    let mut fault = Kind::named(name).draw(knobs, rng);
    if let Fault::OldFolder(old) = &mut fault
        && rng.chance(0.5)
    {
        // Mixed seeds seldom copy the folder of a node that runs.
        (old.node, old.ahead) = (1, Duration::ZERO);
    }
    amid_short_faults(fault, situation, knobs, length)
}

/// The same with `lose-majority`, in one of its ways.
pub(super) fn disaster(loss: Loss, situation: &Situation, knobs: &Knobs, length: Length) -> Plan {
    let mut fault = Kind::named("lose-majority").draw(knobs, &mut seeded_rng(knobs.seed, "disaster"));
    if let Fault::LoseMajority(drawn) = &mut fault {
        drawn.loss = loss;
    }
    amid_short_faults(fault, situation, knobs, length)
}

fn amid_short_faults(fault: Fault, situation: &Situation, knobs: &Knobs, length: Length) -> Plan {
    let name = fault.name();
    let needed = LONG_FAULT_AT + fault.lasts().clamp(LONG_FAULT_TIME.0, LONG_FAULT_TIME.1);
    // `--seconds` repeats a run, and takes no fraction.
    let length = length.or(Duration::from_secs(needed.as_secs()));
    let mut plan = short_faults(situation, knobs, length, RARE);
    // Beside this kind the rules for plans would leave the long fault out.
    plan.faults.retain(|timed| timed.fault.name() != "remove-replica");
    let mut plan = plan.with(LONG_FAULT_AT.min(length / 2), fault);
    plan.keep_bearable(knobs);
    assert!(plan.faults.iter().any(|timed| timed.fault.name() == name), "seed {} has lost its {name}", knobs.seed);
    plan
}

fn short_faults(situation: &Situation, knobs: &Knobs, length: Duration, pace: Pace) -> Plan {
    let rng = &mut seeded_rng(knobs.seed, "short faults");
    let mut plan = Plan { heal_at: length * 19 / 20, ..Plan::empty(length) };
    let kinds = kinds(situation, knobs);
    let mut left = Vec::new();
    let mut at = FORMED;
    while at < plan.heal_at {
        // Each kind comes once before any comes again.
        if left.is_empty() {
            left.clone_from(&kinds);
        }
        let kind = left.swap_remove(rng.below(left.len() as u64) as usize);
        let mut fault = (0..pace.draws).map(|_| kind.draw(knobs, rng)).min_by_key(Fault::lasts).expect("one is drawn");
        aim(&mut fault, situation, knobs, rng);
        // The next fault often begins before this one has ended.
        let overlap = fault.lasts().min(knobs.election_timeout() * 3) / 2;
        plan.faults.push(Timed::new(at, fault));
        at += overlap + rng.duration(Duration::ZERO, pace.pause_max);
    }
    plan
}

fn kinds(situation: &Situation, knobs: &Knobs) -> Vec<Kind> {
    let is_short = |kind: &Kind| !kind.takes_a_voter && !ONCE_IN_A_PLAN.contains(&kind.name);
    let fits = |kind: &Kind| is_short(kind) && !kind.is_for_programs && kind.is_possible(knobs);
    let all: Vec<_> = Fault::kinds().into_iter().filter(fits).collect();
    // Consecutive seeds go through all kinds.
    let further = (0..FURTHER_KINDS)
        .map(|nth| all[(knobs.seed as usize % all.len() + nth * all.len() / FURTHER_KINDS) % all.len()]);
    let own = situation.families().flat_map(|family| family.faults).chain(&ALWAYS);
    // A node that has stood still is behind, and gets requests at once.
    let own = own.chain((knobs.nodes > 4).then_some(&"pause"));
    own.map(|name| Kind::named(name)).filter(fits).chain(further).collect()
}

fn aim(fault: &mut Fault, situation: &Situation, knobs: &Knobs, rng: &mut Rng) {
    match fault {
        Fault::AtProbe(fault) => {
            fault.aim(&situation.areas(), rng);
            fault.patience = millis(1000);
        }
        Fault::AtMoment(fault) if fault.name() == "at-moment" => vary(fault, knobs, rng),
        _ => {}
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
        fault.harm = Harm::Deaf;
    }
}
