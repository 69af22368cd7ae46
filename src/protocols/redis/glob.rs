//! The glob patterns of `SCAN` and `KEYS`: `*`, `?`, `[a-z]`, `[^a]`, and backslash escapes.
//!
//! A pattern is compiled into an automaton with one bit per state (the shift-and algorithm). Matching never backtracks,
//! and processes 64 pattern elements per machine word.

use std::ops::RangeInclusive;

use matrixkv_base::types::KeyRange;
use matrixkv_node::error::Error;

/// The maximum length of a pattern, in bytes.
const PATTERN_BYTES_MAX: usize = 16 << 10;
const DISTINCT_BYTE_VALUES: usize = 256;

/// A glob pattern, compiled to a nondeterministic automaton. The pattern consists of elements that each match exactly
/// one byte, so `*` does not count as an element. State `n` of the automaton means that the first `n` elements have
/// matched.
pub(super) struct GlobPattern {
    /// The literal prefix with which every matching key starts.
    prefix: Vec<u8>,
    element_count: usize,
    /// For each byte value, the bitmap of the states whose next element matches that byte. Each bitmap has the length
    /// of `star_mask`.
    state_masks_by_byte: Vec<u64>,
    /// The bitmap of the automaton states at which the pattern has a `*`. These states stay active on any input byte.
    star_mask: Vec<u64>,
}

impl GlobPattern {
    pub fn new(mut pattern: &[u8]) -> Result<GlobPattern, Error> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(Error::invalid(format!(
                "pattern: {} bytes; the maximum is {PATTERN_BYTES_MAX}",
                pattern.len()
            )));
        }
        let words = pattern.len() / 64 + 1;
        let mut element_count = 0;
        let mut state_masks_by_byte = vec![0; DISTINCT_BYTE_VALUES * words];
        let mut star_mask = vec![0; words];
        let prefix = literal_prefix(pattern);
        loop {
            let word = element_count / 64;
            let bit = 1 << (element_count % 64);
            let mut take = |byte: u8| state_masks_by_byte[usize::from(byte) * words + word] |= bit;
            pattern = match pattern {
                [] => {
                    return Ok(GlobPattern { prefix, element_count, state_masks_by_byte, star_mask });
                }
                [b'*', rest @ ..] => {
                    star_mask[word] |= bit;
                    pattern = rest;
                    continue;
                }
                [b'?', rest @ ..] => {
                    (0..=u8::MAX).for_each(take);
                    rest
                }
                [b'[', rest @ ..] => {
                    let (members, rest) = parse_class(rest);
                    (0..=u8::MAX).filter(|byte| members[usize::from(*byte)]).for_each(take);
                    rest
                }
                [b'\\', byte, rest @ ..] | [byte, rest @ ..] => {
                    take(*byte);
                    rest
                }
            };
            element_count += 1;
        }
    }

    /// Returns a key range that contains all matching keys of at most `key_bytes_max` bytes.
    pub fn covering_key_range(&self, key_bytes_max: usize) -> KeyRange {
        KeyRange::of_prefix(&self.prefix[..self.prefix.len().min(key_bytes_max)])
    }

    /// Returns whether the pattern matches the whole of `text`.
    pub fn matches(&self, text: &[u8]) -> bool {
        if text.len() < self.element_count {
            return false;
        }
        let mut states = vec![0_u64; self.element_count / 64 + 1];
        states[0] = 1;
        for byte in text {
            let mask = &self.state_masks_by_byte[usize::from(*byte) * self.star_mask.len()..];
            let mut carry = 0;
            let mut any = 0;
            for ((state, mask), stars) in states.iter_mut().zip(mask).zip(&self.star_mask) {
                let moved = *state & mask;
                *state = (moved << 1) | carry | (*state & stars);
                carry = moved >> 63;
                any |= *state;
            }
            if any == 0 {
                return false;
            }
        }
        (states[self.element_count / 64] >> (self.element_count % 64)) & 1 == 1
    }
}

/// Returns the unescaped bytes of `pattern` before its first wildcard.
fn literal_prefix(mut pattern: &[u8]) -> Vec<u8> {
    let mut prefix = Vec::new();
    loop {
        match pattern {
            [] | [b'*' | b'?' | b'[', ..] => return prefix,
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => {
                prefix.push(*byte);
                pattern = rest;
            }
        }
    }
}

/// Parses the character class at the start of `pattern`, after its `[`. Returns the bytes that it matches, and the rest
/// of the pattern. An unterminated class extends to the end of the pattern.
fn parse_class(pattern: &[u8]) -> ([bool; DISTINCT_BYTE_VALUES], &[u8]) {
    let (is_negated, mut rest) = match pattern {
        [b'^', rest @ ..] => (true, rest),
        rest => (false, rest),
    };
    let mut members = [is_negated; DISTINCT_BYTE_VALUES];
    loop {
        let range: RangeInclusive<u8>;
        (range, rest) = match rest {
            [] => return (members, rest),
            [b']', rest @ ..] => return (members, rest),
            [b'\\', one, rest @ ..] => (*one..=*one, rest),
            [from, b'-', to, rest @ ..] => (*from.min(to)..=*from.max(to), rest),
            [one, rest @ ..] => (*one..=*one, rest),
        };
        members[usize::from(*range.start())..=usize::from(*range.end())].fill(!is_negated);
    }
}

#[cfg(test)]
mod tests {
    use matrixkv_base::types::Rng;

    use super::*;

    fn matches(pattern: &[u8], text: &[u8]) -> bool {
        let pattern = GlobPattern::new(pattern).unwrap();
        assert!(!pattern.matches(text) || pattern.covering_key_range(200).contains(text), "a scan would miss the key");
        pattern.matches(text)
    }

    /// A naive reference matcher, for patterns without character classes.
    fn reference_match(pattern: &[u8], text: &[u8]) -> bool {
        match (pattern, text) {
            ([], _) => text.is_empty(),
            ([b'*', rest @ ..], _) => (0..=text.len()).any(|skipped| reference_match(rest, &text[skipped..])),
            ([wanted, rest @ ..], [byte, later @ ..]) => [*byte, b'?'].contains(wanted) && reference_match(rest, later),
            _ => false,
        }
    }

    #[test]
    fn long_patterns_agree_with_the_reference_matcher() {
        let mut rng = Rng::new(1);
        let mut matched = 0;
        for _ in 0..1000 {
            let text: Vec<u8> = (0..rng.below(200)).map(|_| b"ab"[rng.below(2) as usize]).collect();
            let mut pattern = text.clone();
            for _ in 0..rng.below(5) {
                let start = rng.below(pattern.len() as u64 + 1) as usize;
                let end = pattern.len().min(start + rng.below(3) as usize);
                pattern.splice(start..end, [b"**?a"[rng.below(4) as usize]]);
            }
            assert_eq!(matches(&pattern, &text), reference_match(&pattern, &text), "{}", pattern.escape_ascii());
            matched += usize::from(reference_match(&pattern, &text));
        }
        assert!((200..800).contains(&matched), "{matched}");
    }

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, text) in [
            ("*", ""),
            ("h?llo", "hallo"),
            ("h*llo", "heeeello"),
            ("h[ae]llo", "hello"),
            ("h[^e]llo", "hallo"),
            ("h[a-b]llo", "hbllo"),
            ("h[b-a]llo", "hbllo"),
            ("a\\*b", "a*b"),
            ("[\\]]", "]"),
            ("*a*b", "xaxbxab"),
            ("**", "x"),
            ("[a", "a"),
        ] {
            assert!(matches(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
        }
        for (pattern, text) in [("", "a"), ("h?llo", "hllo"), ("h[^e]llo", "hello"), ("a\\*b", "axb"), ("*a", "ab")] {
            assert!(!matches(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
        }
        assert!(!matches("a*".repeat(30).as_bytes(), "a".repeat(29).as_bytes()));
    }
}
