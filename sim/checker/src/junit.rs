//! Writes JUnit XML reports for CI servers.

use crate::xml;

/// A test case: a run, or the check of a history.
pub struct Case {
    /// The seed, or the file.
    pub name: String,
    /// The elapsed wall-clock time.
    pub seconds: f64,
    /// The reason, if it did not pass. Its first line is the summary.
    pub failure: Option<String>,
}

/// Renders `cases` as a report with one test suite.
pub fn xml(cases: &[Case]) -> String {
    let (count, failures) = (cases.len(), cases.iter().filter(|case| case.failure.is_some()).count());
    let mut xml = String::from("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites>\n");
    xml += &format!("<testsuite name=\"matrixkv-sim\" tests=\"{count}\" failures=\"{failures}\">\n");
    for Case { name, seconds, failure } in cases {
        xml += &format!("<testcase classname=\"matrixkv-sim\" name=\"{}\" time=\"{seconds}\">", escape(name));
        if let Some(failure) = failure {
            let summary = escape(failure.lines().next().unwrap_or_default());
            xml += &format!("\n<failure message=\"{summary}\">{}</failure>\n", escape(failure));
        }
        xml += "</testcase>\n";
    }
    xml + "</testsuite>\n</testsuites>\n"
}

/// Escapes `text` for XML, preserving its newlines and tabs.
fn escape(text: &str) -> String {
    let line = |line: &str| line.split('\t').map(xml::escape).collect::<Vec<_>>().join("\t");
    text.split('\n').map(line).collect::<Vec<_>>().join("\n")
}
