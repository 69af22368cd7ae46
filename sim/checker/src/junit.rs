//! JUnit's XML, which build servers show.

/// A test case: a run, or the check of a history.
pub struct Case {
    /// The seed, or the file.
    pub name: String,
    /// Real time.
    pub seconds: f64,
    /// The reason, if it did not pass. Its first line is the summary.
    pub failure: Option<String>,
}

/// One suite with these cases.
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

/// `text` for XML, which has no control characters.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\n' | '\t' => escaped.push(character),
            other if other.is_control() => escaped.push('\u{fffd}'),
            other => escaped.push(other),
        }
    }
    escaped
}
