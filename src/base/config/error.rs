//! Errors and warnings about a configuration file.

use std::fmt;

use super::{default_toml::how_to_get_one, doubts::likely_meant};
use crate::text::{lookalike, printable};

/// The reason why a configuration is refused. The node has opened nothing yet.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file does not exist.
    #[error("{file}: there is no such file. {}", how_to_get_one(file))]
    Missing {
        /// The file.
        file: String,
    },
    /// The file cannot be read.
    #[error("{file}: cannot be read: {source}")]
    Unreadable {
        /// The file.
        file: String,
        /// The system's error.
        source: std::io::Error,
    },
    /// The text is not TOML.
    #[error("{file}: is not TOML: {message}")]
    Syntax {
        /// The file.
        file: String,
        /// The parser's message, with the position.
        message: String,
    },
    /// The file has keys or sections that do not exist.
    #[error("{}", unknown_keys(file, keys))]
    UnknownKeys {
        /// The file.
        file: String,
        /// Each key with its section.
        keys: Vec<String>,
    },
    /// A variable sets no key, but seems to be meant for the section `[security]`.
    #[error("the environment: {name}: unknown variable; did you mean {meant}?")]
    UnknownVariable {
        /// Its name.
        name: String,
        /// The most similar variable of that section.
        meant: String,
    },
    /// The value is not valid for its key.
    #[error("{file}: {key} = {value}: expected {valid}")]
    Value {
        /// The file.
        file: String,
        /// The key with its section, as `raft.tick-interval`.
        key: String,
        /// The value, as TOML.
        value: String,
        /// The valid values.
        valid: String,
    },
}

/// A line for each key, with the known key that was probably meant.
fn unknown_keys(file: &str, keys: &[String]) -> String {
    let line = |key: &String| {
        let hint = match likely_meant(key) {
            Some(meant) => format!("did you mean {meant}?"),
            None => "`matrixkv config default` lists all keys".into(),
        };
        format!("{file}: {}: unknown key; {hint}", printable(key))
    };
    Vec::from_iter(keys.iter().map(line)).join("\n")
}

/// Something in a file without effect, or with one that may not be meant. The node starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Warning {
    /// The key has no effect because of another one.
    Ignored {
        /// The file.
        file: String,
        /// The key with its section.
        key: String,
        /// The reason.
        why: String,
    },
    /// The value may mean two things.
    Ambiguous {
        /// The file.
        file: String,
        /// The key with its section.
        key: String,
        /// The meaning that counts, and how to write each one.
        why: String,
    },
    /// A variable or a flag gives the node another data folder or identity than it would have without.
    Overridden {
        /// The file.
        file: String,
        /// The key with its section.
        key: String,
        /// Both values, and the source of the one that counts.
        why: String,
    },
}

impl Warning {
    pub(super) fn ambiguous(file: &str, key: &str, why: String) -> Warning {
        Warning::Ambiguous { file: file.to_owned(), key: key.to_owned(), why }
    }

    /// Whether the file likely says something else than was meant, so that `config check` fails.
    pub fn is_mistake(&self) -> bool {
        matches!(self, Self::Ambiguous { .. })
    }
}

impl ConfigError {
    /// This error with the mistakes among `warnings`, since a misspelt variable may be its cause.
    pub(super) fn with_mistakes(mut self, warnings: &[Warning]) -> ConfigError {
        if let Self::Value { valid, .. } = &mut self {
            valid.extend(warnings.iter().filter(|warning| warning.is_mistake()).map(|warning| format!("\n{warning}")));
        }
        self
    }
}

/// A setting in this node's file that differs from the cluster's, which counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overruled {
    /// The setting's name.
    pub key: &'static str,
    /// The value in this node's file.
    pub ours: String,
    /// The cluster's value.
    pub theirs: String,
}

impl fmt::Display for Overruled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Overruled { key, ours, theirs } = self;
        // A shell would remove the quotes.
        let quote = if ours.contains('"') { "'" } else { "" };
        write!(
            f,
            "{key} = {ours} in this node's configuration has no effect: the cluster has {theirs}. To change it for all nodes: \
             matrixkv ctl config set {key} {quote}{ours}{quote}"
        )
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ambiguous { file, key, why } | Self::Overridden { file, key, why } => {
                write!(f, "{file}: {key}: {why}")
            }
            Self::Ignored { file, key, why } => write!(f, "{file}: {key}: ignored, because {why}"),
        }
    }
}

/// The message of an `error` in the TOML `text`, with a [`lookalike`] of its line.
pub fn toml_error(text: &str, error: &toml::de::Error) -> String {
    let before = error.span().and_then(|span| text.get(..span.start));
    let line = before.and_then(|before| text[before.rfind('\n').map_or(0, |end| end + 1)..].lines().next());
    let cause = line.and_then(lookalike).map_or_else(String::new, |cause| format!("\n{cause}"));
    format!("{}{cause}", error.to_string().trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_character_that_looks_right_is_named() {
        let error = |text: &str| toml_error(text, &text.parse::<toml::Table>().unwrap_err());
        assert!(error("a = 1\nb =\u{a0} 2\n").contains("a no-break space (U+00A0)"));
        assert!(error("a = \u{201c}x\u{201d}").contains("a typographic quote"));
        assert!(error("dir\u{2011}data = 1").contains("a typographic dash"));
        assert!(!error("# a\u{a0}b\na = ").contains("it has"), "another line is not the cause");
    }
}
