//! A matcher for Lua 5.1 patterns that limits its steps and recursion depth. Lua's own matcher cannot be interrupted,
//! takes exponential time for some patterns, and overflows the stack for long ones.

use std::ops::Range;

/// The maximum recursion depth of a match. Each repetition and capture takes one stack frame.
const MATCH_RECURSION_DEPTH_MAX: usize = 200;
const CAPTURES_MAX: usize = 32;
/// The matcher charges its steps to the script's budget in batches of this size.
const UNCHARGED_STEPS_MAX: u64 = 4096;

/// A part of the text that a pattern has captured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Capture {
    /// A capture that starts at this offset and has not been closed yet.
    Open(usize),
    Text(Range<usize>),
    /// A position capture, written `()` in the pattern.
    Position(usize),
}

/// The reason why a pattern search failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum MatchError {
    /// The pattern is invalid. The message is the one that Lua would raise.
    InvalidPattern(&'static str),
    OutOfSteps,
    /// The match needs more than [`MATCH_RECURSION_DEPTH_MAX`] stack frames. Lua 5.1 has no such limit.
    TooDeep,
}

/// The state of a pattern search in one text.
pub(super) struct PatternMatcher<'a> {
    text: &'a [u8],
    /// Charges steps to the script's budget, and returns whether the search may continue.
    charge_steps: &'a dyn Fn(u64) -> bool,
    /// The number of pattern matching steps that have not been charged to the script's execution budget yet.
    pub uncharged_steps: u64,
    /// The captures of the match, once one has been found.
    pub captures: Vec<Capture>,
}

impl<'a> PatternMatcher<'a> {
    pub fn new(text: &'a [u8], charge_steps: &'a dyn Fn(u64) -> bool) -> Self {
        PatternMatcher { text, charge_steps, uncharged_steps: 0, captures: Vec::new() }
    }

    /// Returns the first match that starts at or after `from`. If `is_anchored` is set, the match must start at `from`.
    pub fn find(&mut self, pattern: &[u8], from: usize, is_anchored: bool) -> Result<Option<Range<usize>>, MatchError> {
        for start in from..=if is_anchored { from } else { self.text.len() } {
            if let Some(end) = self.match_at(start, pattern, 0)? {
                let is_open = self.captures.iter().any(|capture| matches!(capture, Capture::Open(_)));
                return if is_open {
                    Err(MatchError::InvalidPattern("unfinished capture"))
                } else {
                    Ok(Some(start..end))
                };
            }
        }
        Ok(None)
    }

    /// Returns the first literal occurrence of `wanted` at or after `from`.
    pub fn find_plain(&mut self, wanted: &[u8], from: usize) -> Result<Option<Range<usize>>, MatchError> {
        for start in from..=self.text.len() {
            if self.has_literal_at(start, wanted)? {
                return Ok(Some(start..start + wanted.len()));
            }
        }
        Ok(None)
    }

    fn charge_steps(&mut self, steps: usize) -> Result<(), MatchError> {
        self.uncharged_steps += steps as u64;
        if self.uncharged_steps < UNCHARGED_STEPS_MAX || (self.charge_steps)(std::mem::take(&mut self.uncharged_steps))
        {
            Ok(())
        } else {
            Err(MatchError::OutOfSteps)
        }
    }

    fn has_literal_at(&mut self, at: usize, wanted: &[u8]) -> Result<bool, MatchError> {
        let same = self.text[at..].iter().zip(wanted).take_while(|(found, wanted)| found == wanted).count();
        self.charge_steps(1 + same).map(|()| same == wanted.len())
    }

    /// Matches `pattern` at the offset `at`, and returns the end of the match.
    fn match_at(&mut self, mut at: usize, mut pattern: &[u8], depth: usize) -> Result<Option<usize>, MatchError> {
        if depth > MATCH_RECURSION_DEPTH_MAX {
            return Err(MatchError::TooDeep);
        }
        loop {
            self.charge_steps(1)?;
            let next = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok(Some(at).filter(|at| *at == self.text.len())),
                [b'(', b')', rest @ ..] => return self.open_capture(Capture::Position(at), at, rest, depth),
                [b'(', rest @ ..] => return self.open_capture(Capture::Open(at), at, rest, depth),
                [b')', rest @ ..] => return self.close_capture(at, rest, depth),
                [b'%', b'b', open, close, rest @ ..] => self.match_balanced(at, *open, *close)?.map(|end| (end, rest)),
                [b'%', b'b', ..] => return Err(MatchError::InvalidPattern("unbalanced pattern")),
                [b'%', b'f', rest @ ..] => self.match_frontier(at, rest)?.map(|rest| (at, rest)),
                [b'%', digit @ b'0'..=b'9', rest @ ..] => self.match_back_reference(at, *digit)?.map(|end| (end, rest)),
                _ => match self.split_class(pattern)? {
                    (class, [quantifier @ (b'?' | b'*' | b'+' | b'-'), rest @ ..]) => {
                        return self.match_repetition(at, class, *quantifier, rest, depth);
                    }
                    (class, rest) => self.class_matches_at(class, at)?.then_some((at + 1, rest)),
                },
            };
            let Some(next) = next else { return Ok(None) };
            (at, pattern) = next;
        }
    }

    fn match_repetition(
        &mut self,
        at: usize,
        class: &[u8],
        quantifier: u8,
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>, MatchError> {
        let mut end = at;
        if quantifier == b'-' {
            loop {
                match self.match_at(end, rest, depth + 1)? {
                    None if self.class_matches_at(class, end)? => end += 1,
                    found => return Ok(found),
                }
            }
        }
        while (quantifier != b'?' || end == at) && self.class_matches_at(class, end)? {
            end += 1;
        }
        for end in (at + usize::from(quantifier == b'+')..=end).rev() {
            if let Some(found) = self.match_at(end, rest, depth + 1)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    fn open_capture(
        &mut self,
        capture: Capture,
        at: usize,
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>, MatchError> {
        if self.captures.len() >= CAPTURES_MAX {
            return Err(MatchError::InvalidPattern("too many captures"));
        }
        self.captures.push(capture);
        let found = self.match_at(at, rest, depth + 1)?;
        self.captures.pop_if(|_| found.is_none());
        Ok(found)
    }

    fn close_capture(&mut self, at: usize, rest: &[u8], depth: usize) -> Result<Option<usize>, MatchError> {
        let open = |(index, capture): (usize, &Capture)| match capture {
            Capture::Open(start) => Some((index, *start)),
            _ => None,
        };
        let last = self.captures.iter().enumerate().rev().find_map(open);
        let (index, start) = last.ok_or(MatchError::InvalidPattern("invalid pattern capture"))?;
        self.captures[index] = Capture::Text(start..at);
        let found = self.match_at(at, rest, depth + 1)?;
        if found.is_none() {
            self.captures[index] = Capture::Open(start);
        }
        Ok(found)
    }

    /// Matches a back-reference such as `%1`, which repeats the text of an earlier capture.
    fn match_back_reference(&mut self, at: usize, digit: u8) -> Result<Option<usize>, MatchError> {
        match self.captures.get(usize::from(digit.wrapping_sub(b'1'))).cloned() {
            Some(Capture::Text(range)) => {
                Ok(self.has_literal_at(at, &self.text[range.clone()])?.then_some(at + range.len()))
            }
            Some(Capture::Position(_)) => Ok(None),
            _ => Err(MatchError::InvalidPattern("invalid capture index")),
        }
    }

    /// Matches a balanced pair of delimiters, as in `%b()`, and returns the end of the match.
    fn match_balanced(&mut self, at: usize, open: u8, close: u8) -> Result<Option<usize>, MatchError> {
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut unclosed = 1;
        for (index, byte) in self.text.iter().enumerate().skip(at + 1) {
            self.charge_steps(1)?;
            unclosed += if *byte == close { -1 } else { i64::from(*byte == open) };
            if unclosed == 0 {
                return Ok(Some(index + 1));
            }
        }
        Ok(None)
    }

    /// Matches the frontier `%f[set]`, where the byte at `at` is in the set and the previous byte is not. Returns the
    /// pattern after the set.
    fn match_frontier<'p>(&mut self, at: usize, pattern: &'p [u8]) -> Result<Option<&'p [u8]>, MatchError> {
        if pattern.first() != Some(&b'[') {
            return Err(MatchError::InvalidPattern("missing '[' after '%f' in pattern"));
        }
        let (set, rest) = self.split_class(pattern)?;
        let byte = |at: Option<usize>| at.and_then(|at| self.text.get(at)).copied().unwrap_or(0);
        Ok((!class_contains(set, byte(at.checked_sub(1))) && class_contains(set, byte(Some(at)))).then_some(rest))
    }

    /// Splits `pattern` into its leading single-character class and the rest.
    fn split_class<'p>(&mut self, pattern: &'p [u8]) -> Result<(&'p [u8], &'p [u8]), MatchError> {
        let length = match pattern {
            [b'%'] => return Err(MatchError::InvalidPattern("malformed pattern (ends with '%')")),
            [b'%', ..] => 2,
            [b'[', ..] => {
                bracket_class_len(pattern).ok_or(MatchError::InvalidPattern("malformed pattern (missing ']')"))?
            }
            _ => 1,
        };
        self.charge_steps(length - 1).map(|()| pattern.split_at(length))
    }

    fn class_matches_at(&mut self, class: &[u8], at: usize) -> Result<bool, MatchError> {
        self.charge_steps(class.len()).map(|()| self.text.get(at).is_some_and(|byte| class_contains(class, *byte)))
    }
}

/// Returns the length of the set at the start of `pattern`, including its brackets. The first member may itself be `]`.
fn bracket_class_len(pattern: &[u8]) -> Option<usize> {
    let mut at = if pattern.get(1) == Some(&b'^') { 2 } else { 1 };
    loop {
        at += if *pattern.get(at)? == b'%' { 2 } else { 1 };
        if *pattern.get(at)? == b']' {
            return Some(at + 1);
        }
    }
}

fn class_contains(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', name] => is_in_named_class(*name, byte),
        [b'[', b'^', members @ .., b']'] => !set_contains(members, byte),
        [b'[', members @ .., b']'] => set_contains(members, byte),
        _ => class == [byte],
    }
}

fn set_contains(mut members: &[u8], byte: u8) -> bool {
    loop {
        let is_found;
        (is_found, members) = match members {
            [] => return false,
            [b'%', name, rest @ ..] => (is_in_named_class(*name, byte), rest),
            [from, b'-', to, rest @ ..] => ((*from..=*to).contains(&byte), rest),
            [one, rest @ ..] => (*one == byte, rest),
        };
        if is_found {
            return true;
        }
    }
}

/// Returns whether `byte` is in the class `%name`, such as `%a`. An upper-case name negates the class. If `name` names
/// no class, it matches only itself.
fn is_in_named_class(name: u8, byte: u8) -> bool {
    let is_member = match name.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return name == byte,
    };
    is_member != name.is_ascii_uppercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_stops_at_its_step_and_depth_limits() {
        let text = [b'a'; 1000];
        let find = |pattern: String| PatternMatcher::new(&text, &|_| false).find(pattern.as_bytes(), 0, false);
        assert_eq!(find("a*".repeat(20) + "b"), Err(MatchError::OutOfSteps));
        assert_eq!(find("a?".repeat(300_000)), Err(MatchError::TooDeep));
    }
}
