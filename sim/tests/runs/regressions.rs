//! Runs the plans in `sim/tests/regressions` and `cfg/plans`. Each regression is shown to be effective: the table of
//! planted bugs names a bug that reverts its fix, and the plan must fail with that bug and pass without it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use matrixkv::planted::Bug;
use matrixkv_sim::{
    bugs::{Finder, finders},
    knobs::Knobs,
    plan_file::PlanFile,
    run::{Options, Until},
    search::{mutants::may_break, run},
};

use crate::support::{passes_as, share};

const REGRESSIONS: &str = "tests/regressions";

/// How many seeds a plan may try to trigger its bug. One extra message shifts every later latency, so a plan that
/// relied on a single seed would soon stop triggering it.
const SEEDS_MAX: u64 = 40;

/// Returns the plans in `folder` by file name, ignoring subdirectories.
fn plans(folder: &str) -> BTreeMap<String, PlanFile> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
    let entries = std::fs::read_dir(&folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let paths = entries.map(|entry| entry.expect("the folder can be listed").path()).filter(|path| !path.is_dir());
    let files = paths.map(|path| {
        let file = PlanFile::read(&path).unwrap_or_else(|error| panic!("{error}"));
        (path.file_name().expect("it has a name").to_string_lossy().into_owned(), file)
    });
    files.collect()
}

/// Returns the file name of each regression, with the planted bug that reverts its fix.
fn reversals() -> Vec<(&'static str, Bug)> {
    let plan = |(bug, finder)| if let Finder::Plan(name) = finder { Some((name, bug)) } else { None };
    finders().filter_map(plan).collect()
}

#[test]
fn each_regression_names_the_reversal_of_its_fix() {
    let named: BTreeSet<_> = reversals().into_iter().map(|(name, _)| name.to_owned()).collect();
    let files: BTreeSet<_> = plans(REGRESSIONS).into_keys().collect();
    assert_eq!(files, named, "each plan needs a `Finder::Plan` in sim/story/src/bugs.rs, and each of those a plan");
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn each_regression_fails_with_its_reversal_and_passes_without() {
    let plans = plans(REGRESSIONS);
    share(reversals(), |(name, bug)| {
        let PlanFile { knobs, plan, .. } = &plans[name];
        let options = |seed| Options::of_plan(Knobs { seed, ..knobs.clone() }, plan.clone());
        let is_broken = |seed: &u64| {
            let report = run(Options { bug: Some(bug), until: Until::FirstViolation, ..options(*seed) });
            report.violations.first().is_some_and(|violation| may_break(bug, violation.invariant))
        };
        let seed = (knobs.seed..knobs.seed + SEEDS_MAX).find(is_broken);
        passes_as(name, options(seed.unwrap_or_else(|| panic!("{name} does not notice {}", bug.name()))));
    });
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn plans_that_come_with_the_product_pass() {
    let plans = plans("../cfg/plans");
    assert!(!plans.is_empty(), "cfg/plans is empty");
    share(plans.into_iter().collect(), |(name, PlanFile { knobs, plan, .. })| {
        passes_as(&name, Options::of_plan(knobs, plan));
    });
}
