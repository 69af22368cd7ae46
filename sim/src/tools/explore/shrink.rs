//! Makes a short story of a failing schedule: it leaves out commands, and makes the others simpler, as long as the same
//! invariant is violated.

use matrixkv::planted::{Bug, plant};

use super::Failure;
use crate::{
    check::{Invariant, Violation},
    minimise::minimise,
    story::{self, Cluster},
};

/// The commands without which there is no cluster, or no check.
const FIXED: [&str; 5] = ["check", "hush", "stores", "shard", "halves"];

/// The file of a short story that fails in the same way, with its output while `bug` is planted.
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

/// Two panics or failed assertions are the same if their messages end with the same place.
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

/// Simpler commands that may do in place of `line`.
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
