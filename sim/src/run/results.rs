//! Machine-readable results of runs: JSON with one object per line, and JUnit XML for CI servers.

use std::time::Duration;

use serde::Serialize;

use super::{Report, Verdict};
use crate::{junit, linear::operation_json};

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct RunResult {
    /// The run's seed.
    pub seed: u64,
    /// The run's verdict.
    pub verdict: Verdict,
    operations: u64,
    operations_done: u64,
    /// Wall-clock duration.
    seconds: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    trace: Option<String>,
    violations: Vec<Violated>,
    #[serde(skip_serializing_if = "Option::is_none")]
    undecided: Option<String>,
    /// The command that repeats the run.
    again: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
struct Violated {
    /// The letter of the invariant.
    invariant: String,
    /// Seconds from the beginning of the run.
    at: f64,
    why: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<&'static str>,
    /// The operations that demonstrate the violation. `faults` lists the faults that were active during them.
    piece: Vec<serde_json::Value>,
    faults: Vec<String>,
}

fn seconds(duration: Duration) -> f64 {
    duration.as_millis() as f64 / 1000.0
}

impl From<&Report> for RunResult {
    fn from(report: &Report) -> Self {
        let (operations_done, operations) = report.counters.operations();
        let violated = report.violations.iter().map(|violation| Violated {
            invariant: violation.invariant.letter().to_string(),
            at: seconds(violation.at),
            why: violation.message.clone(),
            kind: violation.kind,
            piece: violation.operations.iter().map(operation_json).collect(),
            faults: violation.faults.clone(),
        });
        RunResult {
            seed: report.knobs.seed,
            verdict: report.verdict(),
            operations,
            operations_done,
            seconds: seconds(report.wall),
            trace: report.trace_hash.map(|hash| format!("{hash:016x}")),
            violations: violated.collect(),
            undecided: report.undecided.clone(),
            again: report.again(),
        }
    }
}

/// Formats `results` as JSON, one object per line.
pub fn json_lines(results: &[RunResult]) -> String {
    results.iter().map(|result| serde_json::to_string(result).expect("a result serializes to JSON") + "\n").collect()
}

/// Formats `results` as JUnit XML, with one test case per run.
pub fn junit(results: &[RunResult]) -> String {
    junit::xml(&results.iter().map(RunResult::case).collect::<Vec<_>>())
}

impl RunResult {
    fn case(&self) -> junit::Case {
        let violated =
            self.violations.iter().map(|Violated { invariant, at, why, .. }| format!("[{invariant}] {at} s: {why}"));
        let lines: Vec<_> = violated.chain(self.undecided.clone()).collect();
        let failure = (self.verdict != Verdict::Passed).then(|| format!("{}\nagain: {}", lines.join("\n"), self.again));
        junit::Case { name: format!("seed {}", self.seed), seconds: self.seconds, failure }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(seed: u64, verdict: Verdict, why: &str) -> RunResult {
        let violated = Violated { invariant: "L".into(), at: 1.5, why: why.into(), ..Violated::default() };
        let violations = if why.is_empty() { Vec::new() } else { vec![violated] };
        let (operations, operations_done, again) = (10, 9, format!("run --seed {seed}"));
        RunResult {
            seed,
            verdict,
            operations,
            operations_done,
            seconds: 0.25,
            trace: None,
            violations,
            undecided: None,
            again,
        }
    }

    #[test]
    fn other_programs_can_read_results() {
        let results = [result(3, Verdict::Passed, ""), result(4, Verdict::Failed, "read \"a\" <\u{1}> & more")];
        let lines: Vec<serde_json::Value> =
            json_lines(&results).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines[1]["violations"][0]["why"], "read \"a\" <\u{1}> & more");
        assert_eq!((&lines[0]["verdict"], &lines[0]["operations-done"]), (&"passed".into(), &9.into()));
        let xml = junit(&results);
        assert!(xml.contains("tests=\"2\" failures=\"1\""), "{xml}");
        assert!(xml.contains("name=\"seed 3\" time=\"0.25\"></testcase>"), "{xml}");
        assert!(xml.contains("message=\"[L] 1.5 s: read &quot;a&quot; &lt;\u{fffd}&gt; &amp; more\""), "{xml}");
        assert!(xml.contains("again: run --seed 4</failure>"), "{xml}");
    }
}
