//! Today's simulator takes the commands, plans, profiles, targets and programs of each release. The files are in
//! `tests/releases/` of the workspace.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a test runs programs in the real world")]

#[path = "../../../tests/releases/28b82ad/checker.rs"]
mod checker_28b82ad;
#[path = "../../../tests/releases/abd7be7/checker.rs"]
mod checker_abd7be7;
#[path = "../../../tests/releases/bce6fbf1/checker.rs"]
mod checker_bce6fbf1;
#[path = "../../../tests/releases/c0d92ee7/checker.rs"]
mod checker_c0d92ee7;
#[path = "../../../tests/releases/819765a0/testing.rs"]
mod testing_819765a0;
#[path = "../../../tests/releases/bce6fbf1/testing.rs"]
mod testing_bce6fbf1;
#[path = "../../../tests/support/transcript.rs"]
mod transcript;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use matrixkv_sim::{
    foreign::TargetFile,
    plan::Profile,
    plan_file::PlanFile,
    run::{Options, Verdict, run},
};

use crate::support::share;

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/releases");

/// The files in the folders of this name, of all releases.
fn files(name: &str) -> Vec<PathBuf> {
    let list = |folder: &Path| fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path());
    let files: Vec<_> = list(Path::new(RELEASES)).flat_map(|release| list(&release.join(name))).collect();
    assert!(!files.is_empty(), "no release has {name}");
    files
}

/// Replays the release's `simulator.txt` and runs its program, in a copy of its folder.
fn replay(release: &str, program: fn(&Path)) {
    let original = Path::new(RELEASES).join(release);
    let copy = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{release}-{}", std::process::id()));
    assert!(Command::new("cp").arg("-R").args([&original, &copy]).status().unwrap().success());
    let simulator = transcript::recorded_program().unwrap_or(env!("CARGO_BIN_EXE_matrixkv-sim").into());
    transcript::replay(&original.join("simulator.txt"), |request| match request.split_once(' ') {
        Some(("matrixkv-sim", arguments)) => transcript::run(Command::new(&simulator).current_dir(&copy), arguments),
        Some(("file", name)) => serde_json::json!({ "body": transcript::body(&fs::read(copy.join(name)).unwrap()) }),
        _ => panic!("{request:?} is no request"),
    });
    program(&copy);
    fs::remove_dir_all(copy).unwrap();
}

#[test]
fn commands_and_a_program_of_abd7be7_work() {
    replay("abd7be7", checker_abd7be7::main);
}

#[test]
fn commands_and_a_program_of_28b82ad_work() {
    replay("28b82ad", checker_28b82ad::main);
}

#[test]
fn commands_and_a_program_of_c0d92ee7_work() {
    replay("c0d92ee7", checker_c0d92ee7::main);
}

#[test]
fn commands_and_a_program_of_bce6fbf1_work() {
    replay("bce6fbf1", checker_bce6fbf1::main);
}

#[test]
fn a_test_of_a_program_of_bce6fbf1_works() {
    testing_bce6fbf1::main();
}

#[test]
fn commands_and_a_test_of_a_program_of_819765a0_work() {
    replay("819765a0", |_| testing_819765a0::main());
}

#[test]
fn commands_of_2002c912_work() {
    replay("2002c912", |_| ());
}

#[test]
fn commands_of_2b8eb62b_work() {
    replay("2b8eb62b", |_| ());
}

#[test]
fn every_fault_profile_and_target_of_a_release_is_read() {
    for path in files("vocabulary") {
        PlanFile::read(&path).unwrap();
    }
    for path in files("profiles") {
        path.to_str().unwrap().parse::<Profile>().unwrap();
    }
    for path in files("targets") {
        path.to_str().unwrap().parse::<TargetFile>().unwrap();
    }
}

fn plan_aimed_at(probe: &str) -> Result<PlanFile, String> {
    let fault = format!("{{ at = '1s', fault = 'at-probe', probe = {probe:?}, patience = '200ms' }}");
    PlanFile::parse(&format!("heal-at = '2s'\nknobs = {{ nodes = 3, clients = 1 }}\nfault = [{fault}]"))
}

#[test]
fn a_plan_may_name_each_probe_of_a_release() {
    let lists = fs::read_dir(RELEASES).unwrap().map(|release| release.unwrap().path().join("probes.txt"));
    let names = String::from_iter(lists.filter(|list| list.exists()).map(|list| fs::read_to_string(list).unwrap()));
    assert!(!names.is_empty());
    let refused = Vec::from_iter(names.lines().filter(|name| !name.starts_with('#') && plan_aimed_at(name).is_err()));
    assert!(refused.is_empty(), "add these probes to RETIRED in sim/src/fault/at_probe.rs: {refused:#?}");
    assert!(plan_aimed_at("no release has this probe").is_err());
}

#[test]
fn a_plan_with_a_retired_probe_passes() {
    let PlanFile { knobs, plan, .. } =
        plan_aimed_at("rows are read from the disk before their input reaches the store").unwrap();
    let report = run(Options::of_plan(knobs, plan));
    assert_eq!(report.verdict(), Verdict::Passed, "{report}");
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn plans_of_each_release_pass() {
    share(files("plans"), |path| {
        let PlanFile { knobs, plan, .. } = PlanFile::read(&path).unwrap();
        let report = run(Options::of_plan(knobs, plan));
        assert_eq!(report.verdict(), Verdict::Passed, "{}: {report}", path.display());
    });
}
