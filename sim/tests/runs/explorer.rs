//! Checks that the schedule explorer passes on correct code, is deterministic, and turns a planted bug into a story.

use matrixkv::planted::{Bug, plant};
use matrixkv_sim::{
    bugs::{Finder, found_by},
    check::Invariant,
    search::{
        explore::{Failure, Options, Search, shrink},
        mutants::may_break,
    },
    story,
};

/// Explores until a schedule fails or `schedules` of them have run.
fn search(bug: Option<Bug>, jobs: usize, schedules: u64) -> (Search, Option<Failure>) {
    let mut search = Search::new(Options { seed: 1, bug, jobs, is_steered: true });
    let mut failure = None;
    while failure.is_none() && search.schedules < schedules {
        failure = search.round();
    }
    (search, failure)
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn schedules_pass_and_do_not_depend_on_the_jobs() {
    let [one, two] = [1, 2].map(|jobs| {
        let (search, failure) = search(None, jobs, 200);
        assert!(failure.is_none(), "{}", shrink(&failure.unwrap(), None));
        assert_eq!(search.undecided, 0);
        (search.situations(), search.probes)
    });
    assert!(one.0 > 100, "the schedules reach only {} situations", one.0);
    assert_eq!(one, two);
}

/// The bugs cause a wrong read, a violated observer invariant, a wrong version, a duplicate write that is applied
/// again, and a replica that is never removed.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_planted_bug_becomes_a_short_story_that_fails_only_with_it() {
    for bug in found_by(Finder::Explorer) {
        let failure = search(Some(bug), 2, 5000).1.unwrap_or_else(|| panic!("{} is not found", bug.name()));
        assert!(may_break(bug, failure.violation.invariant), "{}: {}", bug.name(), failure.violation);
        let file = shrink(&failure, Some(bug));
        assert!(file.lines().filter(|line| !story::is_output(line)).count() < failure.lines.len(), "{file}");
        let (sound, verdict) = story::run(&file);
        assert!(verdict.violations.is_empty(), "{sound}");
        plant(Some(bug));
        let (again, verdict) = story::run(&file);
        plant(None);
        assert_eq!(again, file);
        assert_eq!(verdict.violations[0].invariant, failure.violation.invariant);
    }
}

/// A transaction has committed in the first shard, and still locks `m` in the second one. Store 1 leads both.
const COMMITTED: &str = "check; hush; stores 3; halves 1 2 3; tick 20 1; deliver; set 1 m old; deliver; \
    transact f1 m=new; step f1; deliver; step f1; deliver; step f1; deliver";

#[test]
fn an_export_may_show_an_old_value_only_until_its_key_is_released() {
    let export_after = |commands: &str| {
        let (output, verdict) =
            story::run(&format!("{COMMITTED}; {commands}; export 1 m; deliver").replace("; ", "\n"));
        assert!(output.contains("exported m=old"), "{output}");
        verdict.violations.first().map(|violation| violation.invariant)
    };
    assert_eq!(export_after("deliver"), None);
    // A new leader releases the key, and the deposed leader serves the export.
    plant(Some(Bug::ReadWithoutQuorum));
    let stale = export_after("cut 1; pause 1; run 60; step f1; deliver");
    plant(None);
    assert_eq!(stale, Some(Invariant::Linearizable));
}
