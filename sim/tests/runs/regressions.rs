//! Runs that failed once, shrunk or not, from `sim/tests/regressions/*.toml`, and the plans of `cfg/plans`. Each must
//! pass.

use std::{collections::BTreeMap, path::Path};

use matrixkv_sim::{
    plan::file::PlanFile,
    run::{Options, Verdict, run},
};

use crate::support::share;

/// The plans in a folder, by file name.
fn plans(folder: &str) -> BTreeMap<String, PlanFile> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
    let entries = std::fs::read_dir(&folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let files = entries.map(|entry| {
        let path = entry.expect("the folder can be listed").path();
        let file = PlanFile::read(&path).unwrap_or_else(|error| panic!("{error}"));
        (path.file_name().expect("it has a name").to_string_lossy().into_owned(), file)
    });
    files.collect()
}

#[test]
#[ignore = "takes a minute: run by `.ci/run`"]
fn what_failed_once_passes() {
    must_pass("tests/regressions");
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
