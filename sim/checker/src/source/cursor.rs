//! A position in a text that tracks its line number. Lines end in LF, CRLF or CR.

use crate::{
    edn::{DEPTH_MAX, ParseError},
    history::HistoryError,
    text::BYTE_ORDER_MARK,
};

/// The error message for a truncated event.
pub const CUT_OFF: &str = "the file ends in the middle of this event, so it was cut off; remove it to check the rest";

#[derive(Clone, Copy)]
pub struct Cursor<'t> {
    pub rest: &'t str,
    /// The zero-based line at which `rest` begins.
    pub line: usize,
}

impl<'t> Cursor<'t> {
    pub fn new(text: &'t str) -> Self {
        Self { rest: text, line: 0 }
    }

    /// Advances to `rest`, which must be a suffix of the remaining text.
    pub fn go_on(&mut self, rest: &'t str) {
        self.line += self.lines_in(self.rest.len() - rest.len());
        self.rest = rest;
    }

    /// Counts the line endings in the next `length` bytes.
    fn lines_in(&self, length: usize) -> usize {
        let bytes = self.rest.as_bytes();
        let is_end = |at: &usize| bytes[*at] == b'\n' || bytes[*at] == b'\r' && bytes.get(at + 1) != Some(&b'\n');
        (0..length).filter(is_end).count()
    }

    /// Consumes the next line. Returns it, and whether it had a line ending.
    pub fn next_line(&mut self) -> Option<(&'t str, bool)> {
        let text = Some(self.rest).filter(|rest| !rest.is_empty())?;
        let (line, end) = text.split_at(text.find(['\n', '\r']).unwrap_or(text.len()));
        self.rest = end.strip_prefix("\r\n").or(end.get(1..)).unwrap_or_default();
        self.line += 1;
        Some((line.trim_start_matches(BYTE_ORDER_MARK), !end.is_empty()))
    }

    /// Advances to the first line that is not a comment.
    pub fn skip_comments(&mut self) {
        let mut ahead = *self;
        while ahead.next_line().is_some_and(|(line, _)| is_comment(line)) {
            *self = ahead;
        }
    }

    /// Converts a parse error in the event at the cursor to a `HistoryError`.
    pub fn error(&self, notation: &str, error: ParseError) -> HistoryError {
        match error {
            ParseError::CutOff => {
                let more = self.lines_in(self.rest.trim_end().len());
                let end =
                    if more > 0 { format!(" (the last line is {})", self.line + more + 1) } else { String::new() };
                HistoryError::at(self.line, format!("not {notation}: {CUT_OFF}{end}"))
            }
            ParseError::TooDeep => {
                HistoryError::at(self.line, format!("values are nested deeper than the limit of {DEPTH_MAX} levels"))
            }
            ParseError::Wrong(why, after) => {
                let more = self.lines_in(self.rest.len().saturating_sub(after));
                let place = if more > 0 { format!(" on line {}", self.line + more + 1) } else { String::new() };
                HistoryError::at(self.line, format!("not {notation}: {why}{place}"))
            }
        }
    }
}

/// Returns whether a line before the first event can be skipped. A leading `#` is not enough, because it may also begin
/// an event, as in `#jepsen.history.Op{:index 0`.
fn is_comment(line: &str) -> bool {
    let line = line.trim_start();
    let is_tag = |tag: &str| !tag.is_empty() && tag.chars().all(|c| c.is_alphanumeric() || "._-/".contains(c));
    let is_event = |rest: &str| rest.split_once('{').is_some_and(|(tag, _)| is_tag(tag.trim_end()));
    line.is_empty()
        || line.starts_with(';')
        || line.starts_with("//")
        || line.strip_prefix('#').is_some_and(|rest| !is_event(rest))
}
