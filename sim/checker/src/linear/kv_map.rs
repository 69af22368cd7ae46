//! Reads a history of a map with `get`, `put` and `append`, one event a line:
//! `{:process 1, :type :ok, :f :get, :key "0", :value "x"}`.
//!
//! There a missing key reads `""`, so the empty string is taken for a missing key: a `get` that answers `""` found
//! nothing and a `put` of `""` is a delete. An `append` of `""` would tell the two apart and is refused.

use clojure_reader::edn;
use serde_json::Value as Json;

use super::{
    edn::{event, in_our_words},
    lines::{Broken, Lines, by_line},
    record::Record,
};

/// How each line begins.
pub(super) const MARK: &str = "{:process ";

/// Reads a whole history.
pub(super) fn read(text: &str) -> Result<Lines, Broken> {
    by_line(text, parse).map(in_our_words)
}

fn parse(line: &str) -> Result<Record, String> {
    let mut record = event(&edn::read_string(line).map_err(|error| error.to_string())?)?;
    if record.value == "" {
        record.value = Json::Null;
    }
    if record.f == "append" && record.value.is_null() {
        return Err("an append of \"\" would tell an empty value from a missing key".into());
    }
    Ok(record)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_an_event_or_an_error_with_its_number() {
        let lines = read(r#"{:process 1, :type :ok, :f :get, :key "0", :value "x, :f y"}"#).unwrap();
        assert_eq!((&lines[0].1.process, &lines[0].1.value), (&1.into(), &"x, :f y".into()));
        assert_eq!(read("\n{:process 1, :type :ok}").unwrap_err().0, 1);
    }
}
