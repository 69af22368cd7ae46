//! Checks that the simulator still accepts the commands, plans, profiles, targets and programs shown in the last
//! release's manual. The files are in the workspace's `tests/releases/`.

#[path = "../../../tests/releases/39e3a0cc/checker.rs"]
mod checker;
#[path = "../../../tests/releases/39e3a0cc/testing.rs"]
mod testing;
#[path = "../../../tests/support/transcript.rs"]
mod transcript;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use matrixkv_sim::{foreign::TargetFile, plan::Profile, plan_file::PlanFile, run::Options};

use crate::support::{passes_as, share};

const RELEASE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/releases/39e3a0cc");

/// Returns the files in one directory of the release.
fn files(folder: &str) -> Vec<PathBuf> {
    let files = Vec::from_iter(fs::read_dir(Path::new(RELEASE).join(folder)).unwrap().map(|file| file.unwrap().path()));
    assert!(!files.is_empty(), "the release has no {folder}");
    files
}

#[test]
fn documented_commands_and_the_checkers_api_work() {
    let copy = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("release-{}", std::process::id()));
    assert!(Command::new("cp").args(["-R", RELEASE]).arg(&copy).status().unwrap().success());
    let simulator = transcript::recorded_program().unwrap_or(env!("CARGO_BIN_EXE_matrixkv-sim").into());
    transcript::replay(&Path::new(RELEASE).join("simulator.txt"), |request| match request.split_once(' ') {
        Some(("matrixkv-sim", arguments)) => transcript::run(Command::new(&simulator).current_dir(&copy), arguments),
        Some(("file", name)) => serde_json::json!({ "body": transcript::body(&fs::read(copy.join(name)).unwrap()) }),
        _ => panic!("{request:?} is no request"),
    });
    checker::main(&copy.join("histories"));
    fs::remove_dir_all(copy).unwrap();
}

#[test]
fn documented_tests_of_a_program_work() {
    testing::main();
}

#[test]
fn every_fault_profile_and_target_of_the_release_is_read() {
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
fn a_plan_may_name_each_probe_of_the_release() {
    let names = fs::read_to_string(Path::new(RELEASE).join("probes.txt")).unwrap();
    assert!(!names.is_empty());
    let refused = Vec::from_iter(names.lines().filter(|name| !name.starts_with('#') && plan_aimed_at(name).is_err()));
    assert!(
        refused.is_empty(),
        "plans of the release may name these probes; a deliberate break removes them from probes.txt: {refused:#?}"
    );
    assert!(plan_aimed_at("no release has this probe").is_err());
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn plans_of_the_release_pass() {
    share(files("plans"), |path| {
        let PlanFile { knobs, plan, .. } = PlanFile::read(&path).unwrap();
        passes_as(&path.to_string_lossy(), Options::of_plan(knobs, plan));
    });
}
