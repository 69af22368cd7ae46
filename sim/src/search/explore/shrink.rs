//! Minimises a failing schedule into a short story. It removes commands and simplifies the rest, as long as the same
//! invariant is violated.

use matrixkv::planted::{Bug, plant};

use super::Failure;
use crate::{
    check::{Invariant, Violation},
    minimise::minimise,
    story::{self, Cluster},
};

/// Commands that are never removed, because they set up the cluster or enable the checks.
const FIXED: [&str; 5] = ["check", "hush", "stores", "shard", "halves"];

/// Returns the file contents of a minimal story that fails in the same way, including its output with `bug` planted.
pub fn shrink(failure: &Failure, bug: Option<Bug>) -> String {
    plant(bug);
    let fails = |lines: &[String]| {
        let mut cluster = Cluster::default();
        lines.iter().for_each(|line| cluster.try_command(line));
        cluster.verdict().violations.first().is_some_and(|first| is_same(first, &failure.violation))
    };
    let mut lines = failure.lines.clone();
    loop {
        let shorter = simplify(leave_out(&lines, fails), fails);
        if shorter == lines {
            break;
        }
        lines = shorter;
    }
    let head = format!("# The schedule explorer found this story: {}.", failure.violation.invariant.words());
    let (file, _) = story::run(&format!("{head}\n{}", lines.join("\n")));
    plant(None);
    file
}

/// Returns whether two violations are of the same invariant. Panics and failed assertions must also have the same
/// source location.
fn is_same(one: &Violation, other: &Violation) -> bool {
    let [place, other_place] = [one, other].map(|violation| violation.message.rsplit('(').next());
    one.invariant == other.invariant
        && (!matches!(one.invariant, Invariant::Panic | Invariant::Assertion) || place == other_place)
}

fn leave_out(lines: &[String], fails: impl Fn(&[String]) -> bool) -> Vec<String> {
    let is_fixed = |place: usize| lines[place].split(' ').next().is_some_and(|word| FIXED.contains(&word));
    let with = |kept: &[usize]| -> Vec<String> {
        let places = (0..lines.len()).filter(|place| is_fixed(*place) || kept.binary_search(place).is_ok());
        places.map(|place| lines[place].clone()).collect()
    };
    let optional = (0..lines.len()).filter(|place| !is_fixed(*place)).collect();
    with(&minimise(optional, |lists| lists.iter().position(|kept| fails(&with(kept)))))
}

fn simplify(mut lines: Vec<String>, fails: impl Fn(&[String]) -> bool) -> Vec<String> {
    for place in 0..lines.len() {
        let with = |line: &String| [&lines[..place], std::slice::from_ref(line), &lines[place + 1..]].concat();
        if let Some(simpler) = simpler(&lines[place]).iter().map(with).find(|lines| fails(lines)) {
            lines = simpler;
        }
    }
    lines
}

/// Returns simpler commands to try in place of `line`.
fn simpler(line: &str) -> Vec<String> {
    let words: Vec<_> = line.split(' ').collect();
    match words[..] {
        ["run" | "deliver", ..] if line.contains(" until ") => {
            let (command, kinds) = line.split_once(" until ").expect("looked at just now");
            let single = kinds.split(' ').filter(|kind| *kind != kinds).map(|kind| format!("{command} until {kind}"));
            [command.to_owned()].into_iter().chain(single).collect()
        }
        ["run", ticks] => {
            let ticks: u64 = ticks.parse().expect("the story has run");
            ["deliver".into()].into_iter().chain((ticks > 1).then(|| format!("run {}", ticks / 2))).collect()
        }
        ["stores", "5"] => vec!["stores 3".into(), "stores 4".into()],
        ["stores", "4"] => vec!["stores 3".into()],
        ["deliver", _] => vec!["deliver".into()],
        ["die" | "blackout", store] => vec![format!("restart {store}")],
        ["read" | "fetch", store, key] => vec![format!("get {store} {key}")],
        ["write" | "once", store, key, value, ..] | ["edit", store, key, _, value, ..] => {
            vec![format!("set {store} {key} {value}")]
        }
        _ => Vec::new(),
    }
}
