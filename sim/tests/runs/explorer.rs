//! The schedule explorer passes on sound code, depends on its seed alone, and makes a story of a planted bug.

use matrixkv::planted::{Bug, plant};
use matrixkv_sim::{
    bugs::{Finder, found_by},
    explore::{Failure, Options, Search, shrink},
    mutants::may_break,
    story,
};

/// Searches until a schedule fails or so many have run.
fn search(bug: Option<Bug>, jobs: usize, schedules: u64) -> (Search, Option<Failure>) {
    let mut search = Search::new(Options { seed: 1, bug, jobs, is_steered: true });
    let mut failure = None;
    while failure.is_none() && search.schedules < schedules {
        failure = search.round();
    }
    (search, failure)
}

#[test]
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

/// A wrong read, a broken invariant of the observer, a wrong version, a copy that acts again, a replica that stays,
/// and wrong sums after a split.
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
