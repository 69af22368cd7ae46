//! Scenarios and features pass, and test what they claim to test.

use std::{collections::BTreeSet, sync::Mutex};

use matrixkv::{probe, threshold};
use matrixkv_sim::{
    fault::Fault,
    knobs::Knobs,
    plan::{LENGTH, Plan, Profile},
    plan_file::{PlanFile, check},
    run::Options,
    search::scenarios::{Coverage, DIRECTED, Length, Scenario, features},
};

use crate::support::{passes_as, secs, share};

/// A fault or audit that takes more runs of its scenario than this to occur is too rare for a hunt to rely on.
const TURNS_MAX: u64 = 16;

#[test]
fn features_name_faults_probes_and_thresholds_that_exist() {
    let (kinds, probes, thresholds) = (Fault::kinds(), probe::all_probes(), threshold::all_thresholds());
    for feature in features::ALL {
        for fault in feature.faults {
            assert!(kinds.iter().any(|kind| kind.name == *fault), "{}: {fault}", feature.name);
        }
        for subsystem in feature.subsystems {
            assert!(probes.iter().any(|probe| probe.subsystem == *subsystem), "{}: {subsystem:?}", feature.name);
        }
        for prefix in feature.thresholds {
            assert!(thresholds.iter().any(|known| known.name.starts_with(prefix)), "{}: {prefix}", feature.name);
        }
    }
}

#[test]
fn consecutive_seeds_take_each_directed_scenario() {
    for (profile, every) in [(Profile::focused(), 1), (Profile::all(), 3)] {
        for first in [0, 17, 1 << 40] {
            let seeds = (first..).take(every * DIRECTED.len());
            let names = BTreeSet::from_iter(seeds.map(|seed| Scenario::of(seed, &profile).name));
            assert!(DIRECTED.iter().all(|scenario| names.contains(scenario.name)), "{names:?}");
        }
    }
}

/// A run must be reproducible both from its saved plan file, and from the seed and length in its report.
#[test]
fn a_drawn_run_is_valid_and_can_be_repeated() {
    for profile in [Profile::crossed(), Profile::focused(), Profile::all()] {
        for seed in 0..100 {
            let Options { knobs, plan, .. } = Options::of_profile(seed, LENGTH, &profile);
            assert_eq!(check(&knobs, &plan), Ok(()), "seed {seed} of {profile}");
            let again = Options::of_profile(seed, Length::of_flag(Some(plan.end_at.as_secs())), &profile);
            assert!(again.knobs == knobs && again.plan == plan, "seed {seed} of {profile}");
            let file = PlanFile { about: None, bug: None, breaks: None, knobs, plan };
            let read = PlanFile::parse(&file.text().unwrap()).unwrap();
            assert!(read.knobs == file.knobs && read.plan == file.plan, "seed {seed} of {profile}");
        }
    }
}

/// Runs only the seeds that could close a coverage gap, so that the test needs no hand-picked seeds.
#[test]
#[ignore = "takes minutes: run by `.ci/run`"]
fn each_feature_scenario_and_fault_really_runs() {
    let draw = |profile: Profile, count| {
        (0..count).map(move |seed| (Scenario::of(seed, &profile), Options::of_profile(seed, LENGTH, &profile)))
    };
    let directed = draw(Profile::focused(), TURNS_MAX * DIRECTED.len() as u64);
    let mut seeds = Vec::from_iter(draw(Profile::crossed(), TURNS_MAX * 3).chain(directed));
    let coverage = Mutex::new(Coverage::default());
    let mut has_run = BTreeSet::new();
    loop {
        let (audits, mut faults) = {
            let coverage = coverage.lock().unwrap();
            (coverage.missing_audits(), coverage.missing_faults())
        };
        let lacks_feature = features::ALL.iter().flat_map(|feature| feature.audits).any(|audit| audits.contains(audit));
        let is_needed = |scenario: &Scenario| {
            let lacks_audit = scenario.audits.iter().any(|audit| audits.contains(audit));
            !has_run.contains(scenario.name) || lacks_audit || lacks_feature && scenario.name == "crossed"
        };
        let mut chosen = BTreeSet::new();
        let mut round =
            Vec::from_iter(seeds.extract_if(.., |(scenario, _)| is_needed(scenario) && chosen.insert(scenario.name)));
        if round.is_empty() {
            let mut has_fault =
                |plan: &Plan| plan.faults.iter().filter(|timed| faults.remove(timed.fault.name())).count() > 0;
            round.extend(seeds.extract_if(.., |(_, options)| has_fault(&options.plan)));
        }
        if round.is_empty() {
            break;
        }
        has_run.extend(chosen);
        share(round, |(scenario, options)| {
            let report = passes_as(scenario.name, options);
            println!("{} ({})", report.summary(), scenario.name);
            coverage.lock().unwrap().add(scenario, &report.counters);
        });
    }
    let coverage = coverage.into_inner().unwrap();
    assert_eq!(coverage.missing_audits(), BTreeSet::new(), "these audits never ran");
    assert_eq!(coverage.missing_faults(), BTreeSet::new(), "these faults never happened");
}

#[test]
fn a_plan_has_one_usable_disk_for_each_node() {
    let (knobs, plan) = (Knobs { starts: vec![secs(0); 5], nodes: 5, ..Knobs::usual() }, Plan::empty(secs(10)));
    let with = |disks_used| check(&Knobs { disks_used, ..knobs.clone() }, &plan);
    assert_eq!(with(vec![90; knobs.nodes]), Ok(()));
    assert!(with(vec![90; knobs.nodes + 1]).is_err() && with(vec![100; knobs.nodes]).is_err());
}
