//! Tests that plant their own bug.

use matrixkv::planted::{Bug, CAN_PLANT_BUGS, plant};
use matrixkv_story::bugs::{Finder, finders};

/// Runs `test`, which must pass, and once more with `bug`, which must make it fail.
pub fn fails_only_with(bug: Bug, test: fn()) {
    test();
    if CAN_PLANT_BUGS {
        plant(Some(bug));
        let result = std::panic::catch_unwind(test);
        plant(None);
        assert!(result.is_err(), "{} is not noticed", bug.name());
    }
}

#[test]
fn the_table_names_tests_that_plant_their_bugs() {
    let sources = [
        include_str!("engine/damage.rs"),
        include_str!("engine/space.rs"),
        include_str!("data_dir_lifecycle.rs"),
        include_str!("prophet/restore.rs"),
        include_str!("schedule/space.rs"),
    ];
    for (bug, finder) in finders() {
        let Finder::Core(name) = finder else { continue };
        let mut tests = sources.iter().flat_map(|source| source.split("#[test]"));
        let plants = |test: &str| test.contains(&format!("fn {name}(")) && test.contains(&format!("Bug::{bug:?}"));
        assert!(tests.any(plants), "no test {name} plants {}", bug.name());
    }
}
