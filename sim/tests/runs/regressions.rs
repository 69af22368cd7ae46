//! The plans of `sim/tests/regressions` and of `cfg/plans`. A regression proves itself: the table of planted bugs names
//! the reversal of its fix, and the plan must fail with that bug and pass without it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use matrixkv::planted::Bug;
use matrixkv_sim::{
    bugs::{Finder, finders},
    mutants::may_break,
    plan::file::PlanFile,
    run::{Options, Until, Verdict, run},
};

use crate::support::share;

const REGRESSIONS: &str = "tests/regressions";

/// The plans in a folder, by file name. Those of its subfolders are left out.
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

/// The file name of each regression, with the reversal of its fix.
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
fn each_regression_fails_with_its_reversal() {
    let plans = plans(REGRESSIONS);
    share(reversals(), |(name, bug)| {
        let PlanFile { knobs, plan, .. } = plans[name].clone();
        let report = run(Options { bug: Some(bug), until: Until::FirstViolation, ..Options::of_plan(knobs, plan) });
        let is_broken = report.violations.first().is_some_and(|violation| may_break(bug, violation.invariant));
        assert!(is_broken, "{name} does not notice {}: {report}", bug.name());
    });
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn each_regression_passes() {
    must_pass(REGRESSIONS);
}

/// These runs failed once, and no reversal of their fixes is known to break them today.
#[test]
#[ignore = "long: run by `just soak`"]
fn unproven_regressions_pass() {
    must_pass("tests/regressions/unproven");
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn plans_that_come_with_the_product_pass() {
    must_pass("../cfg/plans");
}

fn must_pass(folder: &str) {
    let plans = plans(folder);
    assert!(!plans.is_empty(), "{folder} is empty");
    share(plans.into_iter().collect(), |(name, PlanFile { knobs, plan, .. })| {
        let report = run(Options::of_plan(knobs, plan));
        assert_eq!(report.verdict(), Verdict::Passed, "{name}: {report}");
    });
}
