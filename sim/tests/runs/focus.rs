//! Focused runs pass, and test what they claim to test.

use std::{collections::BTreeSet, sync::Mutex};

use matrixkv::buggify;
use matrixkv_sim::{
    focus::{Gaps, SITUATIONS, Situation, cycle},
    knobs::Knobs,
    plan::{Plan, Profile},
    plan_file::{PlanFile, check},
    record::Counters,
    run::{LENGTH, Options, Verdict, run},
    seed::Length,
    workload,
};

use crate::support::{secs, share};

/// A fault or an audit that needs more cycles is too rare for a hunt to rely on.
const CYCLES_MAX: u64 = 12;

fn focused(seed: u64) -> Options {
    Options::of_profile(seed, LENGTH, &Profile::focused())
}

#[test]
fn each_family_is_in_a_situation_with_an_audit() {
    let audited = SITUATIONS.iter().filter(|situation| situation.share > 0 && !situation.audits.is_empty());
    let named = BTreeSet::from_iter(audited.flat_map(|situation| situation.families).copied());
    assert_eq!(named, workload::families().iter().map(|family| family.name).collect());
}

#[test]
fn situations_name_sites_that_exist() {
    let declared = buggify::all_sites();
    for name in SITUATIONS.iter().flat_map(|situation| situation.sites) {
        assert!(declared.iter().any(|site| site.name == *name), "{name}");
    }
}

#[test]
fn any_cycle_of_seeds_gives_each_situation_its_share() {
    for first in [0, 17, 1 << 40] {
        let names: Vec<_> = (first..).take(cycle().len()).map(|seed| Situation::of(seed).name).collect();
        for Situation { name, share, .. } in SITUATIONS {
            assert_eq!(names.iter().filter(|other| *other == name).count(), *share as usize, "{name}");
        }
    }
}

/// A failure is kept as a file, and its report names its seed and its length.
#[test]
fn a_focused_run_can_be_repeated() {
    for seed in 0..cycle().len() as u64 {
        let Options { knobs, plan, .. } = focused(seed);
        assert_eq!(check(&knobs, &plan), Ok(()), "seed {seed}");
        let again = Options::of_profile(seed, Length::of_flag(Some(plan.end_at.as_secs())), &Profile::focused());
        assert!(again.knobs == knobs && again.plan == plan, "seed {seed}");
        let file = PlanFile { about: None, bug: None, breaks: None, knobs, plan };
        let read = PlanFile::parse(&file.text().unwrap()).unwrap();
        assert!(read.knobs == file.knobs && read.plan == file.plan, "seed {seed}");
    }
}

/// Runs only the seeds that could close a gap, so no seed is picked for what it happens to reach.
#[test]
#[ignore = "takes minutes: run by `.ci/run`"]
fn each_family_fault_and_audit_really_runs() {
    let mut audits = BTreeSet::new();
    for situation in SITUATIONS {
        audits.extend(situation.audits.iter().map(|audit| (situation.name, *audit)));
    }
    let mut counters = Counters::default();
    let mut seeds: Vec<_> = (0..CYCLES_MAX * cycle().len() as u64).map(focused).collect();
    loop {
        let mut faults = Gaps::of(&counters).faults;
        let mut situations = BTreeSet::from_iter(audits.iter().map(|(situation, _)| *situation));
        let mut round: Vec<_> =
            seeds.extract_if(.., |options| situations.remove(Situation::of(options.knobs.seed).name)).collect();
        if round.is_empty() {
            let has_fault = |options: &mut Options| {
                options.plan.faults.iter().filter(|timed| faults.remove(timed.fault.name())).count() > 0
            };
            round.extend(seeds.extract_if(.., has_fault));
        }
        if round.is_empty() {
            break;
        }
        for (situation, counted) in must_pass(round) {
            audits.retain(|(name, audit)| *name != situation || counted.get(audit) == 0);
            counters.add_all(&counted);
        }
    }
    assert_eq!(audits, BTreeSet::new(), "these audits never ran");
    assert_eq!(Gaps::of(&counters).faults, BTreeSet::new(), "these faults never happened");
}

/// The situation and the counters of each run.
fn must_pass(runs: Vec<Options>) -> Vec<(&'static str, Counters)> {
    let counted = Mutex::new(Vec::new());
    share(runs, |options| {
        let report = run(options);
        assert_eq!(report.verdict(), Verdict::Passed, "{report}");
        let situation = Situation::of(report.knobs.seed).name;
        println!("{} ({situation})", report.summary());
        counted.lock().expect("no holder panics").push((situation, report.counters));
    });
    counted.into_inner().expect("no holder panics")
}

#[test]
fn a_plan_has_one_usable_disk_for_each_node() {
    let (knobs, plan) = (Knobs { starts: vec![secs(0); 5], nodes: 5, ..Knobs::usual() }, Plan::empty(secs(10)));
    let with = |disks_used| check(&Knobs { disks_used, ..knobs.clone() }, &plan);
    assert_eq!(with(vec![90; knobs.nodes]), Ok(()));
    assert!(with(vec![90; knobs.nodes + 1]).is_err() && with(vec![100; knobs.nodes]).is_err());
}
