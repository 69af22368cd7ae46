//! The numbers of a run. A sweep adds them up: a fault that never happened was not tested.

use std::{collections::BTreeMap, fmt};

use matrixkv_checker::judge::Successes;

/// Numbers by name, in the order of the names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    numbers: BTreeMap<String, u64>,
    probes: BTreeMap<&'static str, Reaches>,
    /// The skipped faults, by their reason and their kind.
    skipped: BTreeMap<(&'static str, &'static str), u64>,
}

/// How often a probe was reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reaches {
    /// In how many runs.
    pub runs: u64,
    /// How often in all of them.
    pub times: u64,
}

impl Counters {
    /// Adds `n` to `name`.
    pub fn add(&mut self, name: impl Into<String>, n: u64) {
        *self.numbers.entry(name.into()).or_default() += n;
    }

    /// Adds another run's.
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

    /// This run reached the probe of `situation` so many times.
    pub fn probe(&mut self, situation: &'static str, times: u64) {
        self.probes.insert(situation, Reaches { runs: 1, times });
    }

    /// How often the probe of `situation` was reached.
    pub fn reaches(&self, situation: &str) -> Reaches {
        self.probes.get(situation).copied().unwrap_or_default()
    }

    /// The number under `name`.
    pub fn get(&self, name: &str) -> u64 {
        self.numbers.get(name).copied().unwrap_or_default()
    }

    /// A fault of `kind` happened.
    pub fn fault(&mut self, kind: &str) {
        self.add(fault_name(kind), 1);
    }

    /// How often a fault of `kind` happened.
    pub fn faults(&self, kind: &str) -> u64 {
        self.get(&fault_name(kind))
    }

    /// A fault of `kind` found nothing to harm, for this reason.
    pub fn skip(&mut self, kind: &'static str, why: &'static str) {
        self.add(format!("skipped {kind}"), 1);
        *self.skipped.entry((why, kind)).or_default() += 1;
    }

    /// A line for each reason for which faults were skipped, with their kinds and numbers.
    pub fn skip_reasons(&self) -> Vec<String> {
        let mut by_reason: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for ((why, kind), n) in &self.skipped {
            by_reason.entry(why).or_default().push(format!("{kind} {n}"));
        }
        by_reason.into_iter().map(|(why, kinds)| format!("skipped {}, since {why}", kinds.join(", "))).collect()
    }

    /// Why a fault of `kind` was skipped since the counters were as in `before`, if one was.
    pub fn skipped_since(&self, before: &Counters, kind: &str) -> Option<&'static str> {
        let is_new = |(key, n): &(&(&'static str, &'static str), &u64)| before.skipped.get(*key) != Some(*n);
        self.skipped.iter().filter(is_new).find(|((_, own), _)| *own == kind).map(|((why, _), _)| *why)
    }

    /// How often a fault of `kind` was skipped.
    pub fn skips(&self, kind: &str) -> u64 {
        self.get(&format!("skipped {kind}"))
    }

    /// The site of a fault at inner calls has struck `n` more times.
    pub fn strike(&mut self, site: &str, n: u64) {
        self.add(format!("site {site}"), n);
    }

    /// How often `site` has struck.
    pub fn strikes(&self, site: &str) -> u64 {
        self.get(&format!("site {site}"))
    }

    /// A client has called `function`. A write whose condition was false has worked.
    pub fn call(&mut self, function: &str, has_worked: bool) {
        self.add(format!("{CALLS}{function}"), 1);
        self.add(format!("working {CALLS}{function}"), has_worked.into());
    }

    /// Names a function that was called often and never worked.
    pub fn never_worked(&self) -> Option<String> {
        let mut successes = Successes::default();
        for (name, calls) in &self.numbers {
            let Some(function) = name.strip_prefix(CALLS) else { continue };
            // Counters of workloads may begin with the same words, and lack this partner.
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

    /// Operations of clients: done, and all.
    pub fn operations(&self) -> (u64, u64) {
        let done = self.get(DONE);
        (done, done + self.get(REFUSED) + self.get(UNKNOWN))
    }
}

/// Operations that were done.
pub const DONE: &str = "operations done";
/// Operations that did not happen.
pub const REFUSED: &str = "operations refused";
/// Operations of unknown outcome.
pub const UNKNOWN: &str = "operations unknown";

/// The start of the name of a function's counter.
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
