//! Values of EDN, the notation of Jepsen's histories. Histories in JSON are read into the same values.
//!
//! Two values are equal if they are in Clojure: a list equals a vector, `12N` equals `12`, and `4`, `4.0` and `"4"`
//! all differ.

mod parse;
#[cfg(test)]
mod tests;
mod token;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Write as _},
};

pub use parse::{DEPTH_MAX, ParseError, read, read_all, skip_blanks};

/// The maximum number of characters of a value that a message shows.
const EXCERPT_CHARS: usize = 60;

/// An EDN value. Its strings borrow from the input where possible.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Edn<'t> {
    Nil,
    Bool(bool),
    Int(i64),
    /// Any other number, in a normalized form: `0.5`, `0.5M`, `1/3`, `##Inf`, or a large integer with `N`.
    Number(String),
    Char(char),
    Str(Cow<'t, str>),
    /// A keyword, without its colon.
    Key(Cow<'t, str>),
    Symbol(Cow<'t, str>),
    /// A vector or a list.
    Vector(Vec<Self>),
    Set(BTreeSet<Self>),
    Map(BTreeMap<Self, Self>),
    Tagged(Cow<'t, str>, Box<Self>),
}

impl<'t> Edn<'t> {
    /// Returns the field `name` of a map, or `None` if it is missing or `nil`. Matches both EDN's keyword keys and
    /// JSON's string keys.
    pub fn get(&self, name: &'static str) -> Option<&Self> {
        let Self::Map(fields) = self else { return None };
        let value = fields.get(&Self::Key(name.into())).or_else(|| fields.get(&Self::Str(name.into())));
        value.filter(|value| **value != Self::Nil)
    }

    /// Removes the field `name` from an event and returns it, or `nil` if it is missing.
    pub fn take(&mut self, name: &'static str) -> Self {
        let Self::Map(fields) = self else { return Self::Nil };
        fields.remove(&Self::Key(name.into())).unwrap_or(Self::Nil)
    }

    /// Returns the text of a keyword, a string or a symbol.
    pub fn word(&self) -> Option<&str> {
        match self {
            Self::Key(word) | Self::Str(word) | Self::Symbol(word) => Some(word),
            _ => None,
        }
    }

    /// Returns the elements of a vector or a list.
    pub fn list(&self) -> Option<&[Self]> {
        if let Self::Vector(all) = self { Some(all) } else { None }
    }

    /// Returns the value as an integer, if it is one.
    pub fn int(&self) -> Option<i64> {
        if let Self::Int(number) = self { Some(*number) } else { None }
    }

    /// Returns the value as an integer, also accepting forms that a database may return, such as `10M` and `10.0`. The
    /// magnitude is limited to 64 bits, so that sums cannot overflow.
    pub fn whole(&self) -> Option<i128> {
        let Self::Number(text) = self else { return self.int().map(i128::from) };
        let digits = text.strip_suffix(['M', 'N']).or(text.strip_suffix(".0"))?;
        digits.parse().ok().filter(|number: &i128| number.unsigned_abs() <= u64::MAX.into())
    }

    /// Returns the value as the name of a key or an account. Names are compared as text, because JSON turns every map
    /// key into a string.
    pub fn name(&self) -> String {
        self.word().map_or_else(|| self.to_string(), str::to_owned)
    }

    /// Whether Clojure printed `...` in place of some elements, as it does past `*print-length*`.
    pub fn is_shortened(&self) -> bool {
        match self {
            Self::Symbol(word) => word == "...",
            Self::Vector(all) => all.iter().any(Self::is_shortened),
            Self::Set(all) => all.iter().any(Self::is_shortened),
            Self::Map(fields) => fields.values().any(Self::is_shortened),
            Self::Tagged(_, inner) => inner.is_shortened(),
            _ => false,
        }
    }

    /// Returns the value as text, truncated for use in a message.
    pub fn excerpt(&self) -> String {
        excerpt(&self.to_string())
    }
}

/// Truncates `text` for use in a message, and makes its control characters printable.
pub fn excerpt(text: &str) -> String {
    match text.char_indices().nth(EXCERPT_CHARS) {
        Some((end, _)) => crate::text::printable(&text[..end]) + "...",
        None => crate::text::printable(text),
    }
}

/// Formats `count` followed by `noun`, adding an "s" for the plural.
pub fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

impl fmt::Display for Edn<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nil => f.write_str("nil"),
            Self::Bool(is_true) => write!(f, "{is_true}"),
            Self::Int(number) => write!(f, "{number}"),
            Self::Number(text) => f.write_str(text),
            Self::Char(letter) if letter.is_whitespace() || letter.is_control() => {
                write!(f, "\\u{:04x}", u32::from(*letter))
            }
            Self::Char(letter) => write!(f, "\\{letter}"),
            Self::Str(text) => write_string(f, text),
            Self::Key(word) => write!(f, ":{word}"),
            Self::Symbol(word) => f.write_str(word),
            Self::Vector(all) => write_all(f, ["[", "]"], all.iter()),
            Self::Set(all) => write_all(f, ["#{", "}"], all.iter()),
            Self::Map(fields) => write_all(f, ["{", "}"], fields.iter().flat_map(|(name, value)| [name, value])),
            Self::Tagged(tag, inner) => write!(f, "#{tag} {inner}"),
        }
    }
}

fn write_all<'a>(
    f: &mut fmt::Formatter<'_>,
    [open, close]: [&str; 2],
    all: impl Iterator<Item = &'a Edn<'a>>,
) -> fmt::Result {
    f.write_str(open)?;
    for (place, value) in all.enumerate() {
        write!(f, "{}{value}", if place > 0 { " " } else { "" })?;
    }
    f.write_str(close)
}

fn write_string(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    f.write_char('"')?;
    for letter in text.chars() {
        match letter {
            '"' | '\\' | '\n' | '\r' | '\t' => write!(f, "{}", letter.escape_default())?,
            _ if letter.is_control() => write!(f, "\\u{:04x}", u32::from(letter))?,
            _ => f.write_char(letter)?,
        }
    }
    f.write_char('"')
}
