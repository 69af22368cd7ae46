//! Reads the log that Jepsen keeps of one register: `INFO  jepsen.util - 3 :ok :cas [1 2]`.
//!
//! After the mark stand process, type, function, value and perhaps an error, as EDN. A failed cas counts as not having
//! happened, as everywhere here: that it saw another value than the expected one is not used.

use clojure_reader::edn::{self, Edn};

use super::{
    edn::{event, in_our_words},
    lines::{Broken, Lines, by_line},
    record::Record,
};

/// The text before the event on each line.
pub(super) const MARK: &str = "jepsen.util - ";

/// Reads a whole log.
pub(super) fn read(text: &str) -> Result<Lines, Broken> {
    by_line(text, |line| parse(line).ok_or_else(|| format!("not an event of a Jepsen log: {line:?}"))).map(in_our_words)
}

fn parse(line: &str) -> Option<Record> {
    let words = format!("[{}]", line.split_once(MARK)?.1);
    let words = edn::read_string(&words).ok()?;
    let Edn::Vector(words) = &words else { return None };
    let names = ["process", "type", "f", "value", "error"].map(|name| Edn::Key(name.into()));
    event(&Edn::Map(names.into_iter().zip(words.iter().cloned()).collect())).ok()
}
