//! Errors and warnings about a configuration file.

use std::fmt;

use super::{default_toml::missing_file_hint, hints::suggest_key};
use crate::text::{lookalike_hint, printable};

/// The reason why a configuration was rejected. At this point the node has not opened any files or ports.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The configuration file does not exist.
    #[error("{file}: there is no such file. {}", missing_file_hint(file))]
    Missing {
        /// The name of the configuration file.
        file: String,
    },
    /// The file cannot be read.
    #[error("{file}: cannot be read: {source}")]
    Unreadable {
        /// The name of the configuration file.
        file: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The file is not valid TOML.
    #[error("{file}: is not TOML: {message}")]
    Syntax {
        /// The name of the configuration file.
        file: String,
        /// The parser's message, with the position.
        message: String,
    },
    /// The file contains unknown keys or sections.
    #[error("{}", format_unknown_key_errors(file, keys))]
    UnknownKeys {
        /// The name of the configuration file.
        file: String,
        /// The unknown keys, each with its section.
        keys: Vec<String>,
    },
    /// An environment variable matches no key, but looks like a misspelled variable of the section `[security]`.
    #[error("the environment: {name}: unknown variable; did you mean {meant}?")]
    UnknownVariable {
        /// The name of the unknown variable.
        name: String,
        /// The valid `[security]` variable whose name is closest to `name`, suggested as a correction.
        meant: String,
    },
    /// The value is not valid for its key.
    #[error("{file}: {key} = {value}: expected {valid}")]
    UnacceptableValue {
        /// The file, environment variable or flag that set the value.
        file: String,
        /// The key with its section, such as `raft.tick-interval`.
        key: String,
        /// The invalid value, as TOML.
        value: String,
        /// A description of the valid values.
        valid: String,
    },
}

/// Formats one error line for each unknown key, with a suggestion if a known key is similar.
fn format_unknown_key_errors(file: &str, keys: &[String]) -> String {
    let line = |key: &String| {
        let hint = match suggest_key(key) {
            Some(meant) => format!("did you mean {meant}?"),
            None => "`matrixkv config default` lists all keys".into(),
        };
        format!("{file}: {}: unknown key; {hint}", printable(key))
    };
    Vec::from_iter(keys.iter().map(line)).join("\n")
}

/// A setting that has no effect, or whose effect may be unintended. The node still starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Warning {
    /// The key has no effect because of another one.
    Ignored {
        /// The file, environment variable or flag that set the key.
        file: String,
        /// The key with its section.
        key: String,
        /// Why the key is ignored.
        why: String,
    },
    /// The value is ambiguous, and may not mean what the user intended.
    AmbiguousValue {
        /// The file, environment variable or flag that set the key.
        file: String,
        /// The key with its section.
        key: String,
        /// A message that explains how the value is interpreted, and what the user may have meant instead.
        why: String,
    },
    /// An environment variable or a flag overrides the data directory or the node identity that the configuration file
    /// sets.
    Overridden {
        /// The name of the configuration file.
        file: String,
        /// The name of the overridden configuration key, including its section.
        key: String,
        /// A message that names the variable or flag, and gives the value that it sets and what that value replaces.
        why: String,
    },
}

impl Warning {
    pub(super) fn ambiguous(file: &str, key: &str, reason: String) -> Warning {
        Warning::AmbiguousValue { file: file.to_owned(), key: key.to_owned(), why: reason }
    }

    /// Returns whether the warning indicates a likely mistake, in which case `config check` fails.
    pub fn is_likely_mistake(&self) -> bool {
        matches!(self, Self::AmbiguousValue { .. })
    }
}

impl ConfigError {
    /// Appends the `warnings` that are likely mistakes to this error, since a misspelled variable may have caused it.
    pub(super) fn with_related_warnings(mut self, warnings: &[Warning]) -> ConfigError {
        if let Self::UnacceptableValue { valid, .. } = &mut self {
            valid.extend(
                warnings.iter().filter(|warning| warning.is_likely_mistake()).map(|warning| format!("\n{warning}")),
            );
        }
        self
    }
}

/// A cluster setting whose value in this node's file is ignored, because the cluster has a different one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverruledSetting {
    /// The setting's name.
    pub key: &'static str,
    /// The value of the setting in this node's configuration file, which the cluster's value overrules.
    pub local_value: String,
    /// The cluster's value.
    pub cluster_value: String,
}

impl fmt::Display for OverruledSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let OverruledSetting { key, local_value: ours, cluster_value: theirs } = self;
        // If the value contains double quotes, wrap it in single quotes in the suggested command. A shell would
        // otherwise remove the double quotes.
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
            Self::AmbiguousValue { file, key, why } | Self::Overridden { file, key, why } => {
                write!(f, "{file}: {key}: {why}")
            }
            Self::Ignored { file, key, why } => write!(f, "{file}: {key}: ignored, because {why}"),
        }
    }
}

/// Formats a parse `error` in the TOML `text`, adding a hint if the offending line contains a character that only
/// [looks like ASCII](lookalike_hint).
pub fn describe_toml_error(text: &str, error: &toml::de::Error) -> String {
    let before = error.span().and_then(|span| text.get(..span.start));
    let line = before.and_then(|before| text[before.rfind('\n').map_or(0, |end| end + 1)..].lines().next());
    let cause = line.and_then(lookalike_hint).map_or_else(String::new, |cause| format!("\n{cause}"));
    format!("{}{cause}", error.to_string().trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syntax_error_points_out_lookalike_characters() {
        let error = |text: &str| describe_toml_error(text, &text.parse::<toml::Table>().unwrap_err());
        assert!(error("a = 1\nb =\u{a0} 2\n").contains("a no-break space (U+00A0)"));
        assert!(error("a = \u{201c}x\u{201d}").contains("a typographic quote"));
        assert!(error("dir\u{2011}data = 1").contains("a typographic dash"));
        assert!(!error("# a\u{a0}b\na = ").contains("it has"), "another line is not the cause");
    }
}
