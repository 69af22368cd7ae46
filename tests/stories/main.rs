//! Stories on a cluster that is turned by hand. Each text file of this folder has commands, and below each one the
//! output of the stores. `STORY=split cargo test --test stories` runs those with that word in their name. `BLESS=1`
//! records the output; read the difference before you accept it. `sim/story/README.md` lists the commands.

#![allow(clippy::disallowed_methods, reason = "a test reads its stories")]

#[path = "../support/garble.rs"]
mod garble;
mod garbled;
#[path = "../support/skipped.rs"]
mod skipped;

use std::{
    fs,
    path::{Path, PathBuf},
};

use matrixkv::planted::{Bug, CAN_PLANT_BUGS, plant};
use matrixkv_story::{
    bugs::{Finder, finders},
    story,
};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/stories");

fn file(name: &str) -> PathBuf {
    Path::new(FOLDER).join(format!("{name}.txt"))
}

/// A story as its file has it, and with the output of this build.
fn run(name: &str) -> (String, String) {
    let expected = fs::read_to_string(file(name)).unwrap();
    let (actual, verdict) = story::run(&expected);
    assert!(verdict.violations.is_empty() && !verdict.is_undecided, "{name} fails its checks\n{actual}");
    (expected, actual)
}

#[test]
fn each_story_has_its_recorded_output() {
    let only = std::env::var("STORY").unwrap_or_default();
    let files = fs::read_dir(FOLDER).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = files.filter_map(|file| Some(file.strip_suffix(".txt")?.to_owned())).collect();
    names.retain(|name| name.contains(&only));
    names.sort();
    assert!(!names.is_empty(), "no story has {only:?} in its name");
    names.retain(|name| std::panic::catch_unwind(|| compare(name)).is_err());
    assert!(names.is_empty(), "these stories failed: {names:?}");
}

fn compare(name: &str) {
    let (expected, actual) = run(name);
    if std::env::var_os("BLESS").is_some() {
        fs::write(file(name), actual).unwrap();
    } else {
        let difference = story::difference(&expected, &actual);
        assert!(difference.is_empty(), "{name} has another output; BLESS=1 records it\n{difference}");
    }
}

/// These bugs show only in rare combinations of faults, which a story forces.
#[test]
fn planted_bugs_change_their_stories() {
    if !CAN_PLANT_BUGS {
        return skipped::skipped("this build cannot plant bugs");
    }
    let is_missed = |(bug, finder): &(Bug, Finder)| {
        let Finder::Story(name) = finder else { return false };
        assert!(file(name).exists(), "{}: there is no story {name}", bug.name());
        let with_bug = std::panic::catch_unwind(|| {
            plant(Some(*bug));
            run(name)
        });
        plant(None);
        with_bug.is_ok_and(|(expected, actual)| story::difference(&expected, &actual).is_empty())
    };
    let missed: Vec<_> = finders().filter(is_missed).collect();
    assert!(missed.is_empty(), "these stories are the same with their bugs: {missed:?}");
}
