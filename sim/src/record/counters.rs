//! The counters of a run. A sweep sums them to show its coverage, because a fault that never happened was not tested.

use std::{collections::BTreeMap, fmt};

use matrixkv_checker::judge::Successes;

/// Named counters, sorted by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    numbers: BTreeMap<String, u64>,
    probes: BTreeMap<&'static str, Reaches>,
    /// The number of skipped faults, by reason and kind.
    skipped: BTreeMap<(&'static str, &'static str), u64>,
}

/// How often a probe was reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reaches {
    /// The number of runs that reached the probe.
    pub runs: u64,
    /// The total number of hits in those runs.
    pub times: u64,
}

impl Counters {
    /// Adds `n` to `name`.
    pub fn add(&mut self, name: impl Into<String>, n: u64) {
        *self.numbers.entry(name.into()).or_default() += n;
    }

    /// Adds the counters of another run to these.
    pub fn add_all(&mut self, other: &Counters) {
        for (name, n) in &other.numbers {
            self.add(name.as_str(), *n);
        }
        for (reason_and_kind, n) in &other.skipped {
            *self.skipped.entry(*reason_and_kind).or_default() += n;
        }
        for (situation, more) in &other.probes {
            let reaches = self.probes.entry(situation).or_default();
            reaches.runs += more.runs;
            reaches.times += more.times;
        }
    }

    /// Records that this run hit the probe `situation` the given number of `times`.
    pub fn probe(&mut self, situation: &'static str, times: u64) {
        self.probes.insert(situation, Reaches { runs: 1, times });
    }

    /// Returns how often the probe `situation` was reached.
    pub fn reaches(&self, situation: &str) -> Reaches {
        self.probes.get(situation).copied().unwrap_or_default()
    }

    /// Returns the counter `name`, or zero if it does not exist.
    pub fn get(&self, name: &str) -> u64 {
        self.numbers.get(name).copied().unwrap_or_default()
    }

    /// Counts an injected fault of `kind`.
    pub fn fault(&mut self, kind: &str) {
        self.add(fault_name(kind), 1);
    }

    /// Returns how many faults of `kind` were injected.
    pub fn faults(&self, kind: &str) -> u64 {
        self.get(&fault_name(kind))
    }

    /// Counts a fault of `kind` that was skipped because it had no target. `why` gives the reason.
    pub fn skip(&mut self, kind: &'static str, why: &'static str) {
        self.add(format!("skipped {kind}"), 1);
        *self.skipped.entry((why, kind)).or_default() += 1;
    }

    /// Returns one line per reason for skipping faults, with the kinds and counts of those faults.
    pub fn skip_reasons(&self) -> Vec<String> {
        let mut by_reason: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for ((why, kind), n) in &self.skipped {
            by_reason.entry(why).or_default().push(format!("{kind} {n}"));
        }
        by_reason.into_iter().map(|(why, kinds)| format!("skipped {}, since {why}", kinds.join(", "))).collect()
    }

    /// Returns why a fault of `kind` was skipped since the snapshot `before`, or `None` if none was.
    pub fn skipped_since(&self, before: &Counters, kind: &str) -> Option<&'static str> {
        let is_new = |(key, n): &(&(&'static str, &'static str), &u64)| before.skipped.get(*key) != Some(*n);
        self.skipped.iter().filter(is_new).find(|((_, own), _)| *own == kind).map(|((why, _), _)| *why)
    }

    /// Returns how many faults of `kind` were skipped.
    pub fn skips(&self, kind: &str) -> u64 {
        self.get(&format!("skipped {kind}"))
    }

    /// Counts `n` more faults injected at `site`, a site of the fault `inner-calls`.
    pub fn strike(&mut self, site: &str, n: u64) {
        self.add(format!("site {site}"), n);
    }

    /// Returns how many faults were injected at `site`.
    pub fn strikes(&self, site: &str) -> u64 {
        self.get(&format!("site {site}"))
    }

    /// Counts a client's call of `function`. A write whose condition was false counts as having worked.
    pub fn call(&mut self, function: &str, has_worked: bool) {
        self.add(format!("{CALLS}{function}"), 1);
        self.add(format!("working {CALLS}{function}"), has_worked.into());
    }

    /// Returns a message about a function that was called often but never succeeded, if there is one.
    pub fn never_worked(&self) -> Option<String> {
        let mut successes = Successes::default();
        for (name, calls) in &self.numbers {
            let Some(function) = name.strip_prefix(CALLS) else { continue };
            // A workload's counter may have the same prefix, but it has no matching `working` counter.
            let Some(&worked) = self.numbers.get(&format!("working {name}")) else { continue };
            successes.add(if matches!(function, "get" | "scan") { "reads" } else { "writes" }, *calls, worked);
            successes.add(name, *calls, worked);
        }
        for name in ["transactions", "commands"] {
            let [done, unmet, refused, unknown] =
                ["done", "unmet", "refused", "unknown"].map(|outcome| self.get(&format!("{name} {outcome}")));
            successes.add(name, done + unmet + refused + unknown, done + unmet);
        }
        successes.never_worked()
    }

    /// Returns the number of completed client operations, and the total number.
    pub fn operations(&self) -> (u64, u64) {
        let done = self.get(DONE);
        (done, done + self.get(REFUSED) + self.get(UNKNOWN))
    }
}

/// The counter of operations that completed.
pub const DONE: &str = "operations done";
/// The counter of operations that definitely did not take effect.
pub const REFUSED: &str = "operations refused";
/// The counter of operations whose outcome is unknown.
pub const UNKNOWN: &str = "operations unknown";

/// The name prefix of the per-function call counters.
const CALLS: &str = "calls of ";

fn fault_name(kind: &str) -> String {
    format!("fault {kind}")
}

impl fmt::Display for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, n) in &self.numbers {
            writeln!(f, "  {name:<34} {n:>12}")?;
        }
        Ok(())
    }
}
