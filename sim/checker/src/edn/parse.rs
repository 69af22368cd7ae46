//! Reads EDN, and what Clojure prints beyond it: `#object[Foo 0x1f "a"]`, `#:db{:id 1}`, `#"a*"`, `#<Foo a>`.

use std::collections::{BTreeMap, BTreeSet};

use super::{Edn, excerpt, token};
use crate::text::BYTE_ORDER_MARK;

/// The maximum nesting depth. Parsing, comparing and dropping a value are recursive, so this limit prevents a stack
/// overflow.
pub const DEPTH_MAX: usize = 100;

/// An error from parsing EDN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParseError {
    /// The text ends before the value does.
    CutOff,
    /// The value is nested deeper than [`DEPTH_MAX`].
    TooDeep,
    /// A syntax error, with its message and the number of input bytes that remain after it.
    Wrong(String, usize),
}

/// Parses the first value of `text`, and returns it with the remaining text.
pub fn read(text: &str) -> Result<(Edn<'_>, &str), ParseError> {
    let mut reader = Reader { rest: text };
    Ok((reader.value(0)?, reader.rest))
}

/// Parses `text` as exactly one value. Returns `None` on an error or on trailing text.
pub fn read_all(text: &str) -> Option<Edn<'_>> {
    read(text).ok().filter(|(_, rest)| rest.trim().is_empty()).map(|(value, _)| value)
}

/// Skips leading whitespace, commas, comments and discarded values, and returns the rest of `text`.
pub fn skip_blanks(text: &str) -> Result<&str, ParseError> {
    let mut reader = Reader { rest: text };
    reader.skip_blanks(0)?;
    Ok(reader.rest)
}

fn is_blank(letter: char) -> bool {
    letter.is_whitespace() || letter == ',' || letter == BYTE_ORDER_MARK
}

struct Reader<'t> {
    rest: &'t str,
}

impl<'t> Reader<'t> {
    fn wrong(&self, why: String) -> ParseError {
        ParseError::Wrong(why, self.rest.len())
    }

    fn take(&mut self, length: usize) -> &'t str {
        let (taken, rest) = self.rest.split_at(length);
        self.rest = rest;
        taken
    }

    fn skip(&mut self, start: &str) -> bool {
        self.rest.strip_prefix(start).map(|rest| self.rest = rest).is_some()
    }

    fn skip_blanks(&mut self, depth: usize) -> Result<(), ParseError> {
        loop {
            self.rest = self.rest.trim_start_matches(is_blank);
            if self.skip(";") {
                self.take(self.rest.find(['\n', '\r']).unwrap_or(self.rest.len()));
            } else if self.skip("#_") || self.skip("^") {
                self.value(depth + 1)?;
            } else {
                return Ok(());
            }
        }
    }

    /// Parses the next value, which is nested `depth` levels deep.
    fn value(&mut self, depth: usize) -> Result<Edn<'t>, ParseError> {
        if depth > DEPTH_MAX {
            return Err(ParseError::TooDeep);
        }
        self.skip_blanks(depth)?;
        let first = self.rest.chars().next().ok_or(ParseError::CutOff)?;
        match first {
            '[' => self.elements("]", depth).map(Edn::Vector),
            '(' => self.elements(")", depth).map(Edn::Vector),
            '{' => self.map(depth),
            ']' | ')' | '}' => Err(self.wrong(format!("a {first} stands where it closes nothing"))),
            '"' => self.string(),
            '#' => self.dispatch(depth),
            '\\' => self.character(),
            _ => {
                let word = self.word(0);
                token::atom(word).ok_or_else(|| self.bad_word(word, "number or keyword"))
            }
        }
    }

    /// Consumes the text up to the next delimiter, ignoring delimiters in the first `start` bytes.
    fn word(&mut self, start: usize) -> &'t str {
        let is_end = |letter| is_blank(letter) || matches!(letter, '[' | ']' | '(' | ')' | '{' | '}' | '"' | ';');
        self.take(self.rest[start..].find(is_end).map_or(self.rest.len(), |end| start + end))
    }

    fn bad_word(&self, word: &str, kind: &str) -> ParseError {
        if self.rest.trim().is_empty() {
            ParseError::CutOff
        } else {
            self.wrong(format!("{} is no {kind}", excerpt(word)))
        }
    }

    fn elements(&mut self, close: &str, depth: usize) -> Result<Vec<Edn<'t>>, ParseError> {
        self.take(1);
        let mut all = Vec::new();
        loop {
            self.skip_blanks(depth)?;
            if self.skip(close) {
                return Ok(all);
            }
            all.push(self.value(depth + 1)?);
        }
    }

    fn map(&mut self, depth: usize) -> Result<Edn<'t>, ParseError> {
        let mut all = self.elements("}", depth)?.into_iter();
        let mut fields = BTreeMap::new();
        while let Some(name) = all.next() {
            let value = all.next().ok_or_else(|| self.wrong(format!("a map has no value for {}", name.excerpt())))?;
            if fields.contains_key(&name) {
                return Err(self.wrong(format!("a map has the key {} twice", name.excerpt())));
            }
            fields.insert(name, value);
        }
        Ok(Edn::Map(fields))
    }

    fn set(&mut self, depth: usize) -> Result<Edn<'t>, ParseError> {
        let all = self.elements("}", depth)?;
        let count = all.len();
        let set = BTreeSet::from_iter(all);
        if set.len() < count { Err(self.wrong("a set has an element twice".into())) } else { Ok(Edn::Set(set)) }
    }

    /// Consumes a quoted string and returns its contents, still escaped.
    fn quoted(&mut self) -> Result<&'t str, ParseError> {
        self.take(1);
        let mut end = 0;
        loop {
            match self.rest.as_bytes().get(end).ok_or(ParseError::CutOff)? {
                b'"' => break,
                b'\\' => end += 2,
                _ => end += 1,
            }
        }
        Ok(&self.take(end + 1)[..end])
    }

    fn string(&mut self) -> Result<Edn<'t>, ParseError> {
        let text = self.quoted()?;
        token::unescape(text).map(Edn::Str).ok_or_else(|| self.wrong("a string has an unknown escape".into()))
    }

    fn character(&mut self) -> Result<Edn<'t>, ParseError> {
        let first = self.rest.chars().nth(1).ok_or(ParseError::CutOff)?;
        let length = 1 + first.len_utf8();
        let word = if first.is_alphanumeric() { self.word(length) } else { self.take(length) };
        token::character(&word[1..]).map(Edn::Char).ok_or_else(|| self.bad_word(word, "character"))
    }

    /// Parses a value that begins with `#`.
    fn dispatch(&mut self, depth: usize) -> Result<Edn<'t>, ParseError> {
        self.take(1);
        let text = |tag: &'t str, text: &'t str| Edn::Tagged(tag.into(), Box::new(Edn::Str(text.into())));
        match self.rest.chars().next().ok_or(ParseError::CutOff)? {
            '{' => self.set(depth),
            '"' => Ok(text("regex", self.quoted()?)),
            '<' => Ok(text("object", self.unreadable()?)),
            '\'' => Ok(text("var", self.word(0))),
            '#' => match self.word(0) {
                word @ ("#Inf" | "#-Inf" | "#NaN") => Ok(Edn::Number(format!("#{word}"))),
                word => Err(self.bad_word(&format!("#{word}"), "number")),
            },
            first if first.is_alphabetic() || first == ':' => {
                Ok(Edn::Tagged(self.word(0).into(), Box::new(self.value(depth + 1)?)))
            }
            _ => Err(self.wrong("a # is not followed by a tag".into())),
        }
    }

    /// Consumes `#<Foo a>`, which is how old versions of Clojure print an object.
    fn unreadable(&mut self) -> Result<&'t str, ParseError> {
        let mut open = 0;
        let end = self.rest.bytes().position(|byte| {
            open += i64::from(byte == b'<') - i64::from(byte == b'>');
            open == 0
        });
        Ok(self.take(end.ok_or(ParseError::CutOff)? + 1))
    }
}
