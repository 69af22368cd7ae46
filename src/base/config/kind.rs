//! The types of configuration values. Each [`SettingType`] parses and validates a value, and describes the valid values
//! for errors and for the reference.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use toml::Value;

use super::units::{
    AMBIGUOUS_M_UNIT_ERROR, format_duration, format_size, has_ambiguous_month_unit, host_port_from_url, parse_duration,
    parse_size, split_address,
};

/// The maximum length of a name. Names appear in every member list and in log lines.
const NAME_BYTES_MAX: usize = 128;

/// The type of a configuration key's value, with its valid range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingType {
    /// An address of the form `host:port`.
    Address,
    /// A URL of the form `http://host:port`.
    Url,
    /// A list of URLs.
    Urls,
    /// A single string of comma-separated URLs.
    CommaSeparatedUrls,
    /// The path of a directory.
    Directory,
    /// The path of a file.
    File,
    /// A short, non-empty string without control characters.
    Name,
    /// A list of distinct names.
    Names,
    /// A list of IP networks or addresses.
    Networks,
    /// A list of name-value pairs with distinct names.
    Labels,
    /// A list of non-empty keys in strictly ascending order.
    AscendingKeys,
    /// One of the given strings.
    OneOf(&'static [&'static str]),
    /// A boolean.
    Flag,
    /// A duration between a minimum and a maximum, both in milliseconds.
    Duration(u64, u64),
    /// A size between a minimum and a maximum, both in bytes.
    Size(u64, u64),
    /// An integer between a minimum and a maximum.
    Count(u64, u64),
    /// A number above 0 and at most 1.
    Ratio,
}

/// The parsed and validated value of a configuration key.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum SettingValue {
    Text(String),
    List(Vec<String>),
    Networks(Vec<IpNet>),
    Pairs(Vec<(String, String)>),
    Flag(bool),
    Duration(Duration),
    Number(u64),
    Ratio(f64),
}

impl SettingType {
    /// Parses a TOML value as this kind. Returns `None` if the value is invalid.
    pub(super) fn parse_toml_value(self, value: &Value) -> Option<SettingValue> {
        match self {
            Self::Address => to_owned_string(value).filter(|it| split_address(it).is_some()).map(SettingValue::Text),
            Self::Url => to_owned_string(value).and_then(|it| normalize_url(&it)).map(SettingValue::Text),
            Self::Urls => {
                to_string_list(value)?.iter().map(|it| normalize_url(it)).collect::<Option<_>>().map(SettingValue::List)
            }
            Self::CommaSeparatedUrls => {
                to_owned_string(value).and_then(|it| parse_comma_separated_urls(&it)).map(SettingValue::List)
            }
            Self::Directory | Self::File => {
                to_owned_string(value).filter(|it| !it.is_empty() && !it.contains('\0')).map(SettingValue::Text)
            }
            Self::Name => to_owned_string(value).filter(|it| is_valid_name(it)).map(SettingValue::Text),
            Self::Names => to_string_list(value).filter(|it| are_distinct_names(it)).map(SettingValue::List),
            Self::Networks => to_string_list(value)?
                .iter()
                .map(|it| parse_ip_network(it))
                .collect::<Option<_>>()
                .map(SettingValue::Networks),
            Self::Labels => parse_labels(value).map(SettingValue::Pairs),
            Self::AscendingKeys => to_string_list(value).filter(|it| keys_are_ascending(it)).map(SettingValue::List),
            Self::OneOf(words) => {
                to_owned_string(value).filter(|it| words.contains(&it.as_str())).map(SettingValue::Text)
            }
            Self::Flag => value.as_bool().map(SettingValue::Flag),
            Self::Duration(min, max) => parse_bounded_duration(value, min, max).map(SettingValue::Duration),
            Self::Size(min, max) => {
                parse_byte_size(value).filter(|it| (min..=max).contains(it)).map(SettingValue::Number)
            }
            Self::Count(min, max) => {
                parse_non_negative_integer(value).filter(|it| (min..=max).contains(it)).map(SettingValue::Number)
            }
            Self::Ratio => parse_ratio(value).map(SettingValue::Ratio),
        }
    }

    /// Parses the text of an environment variable or a flag, which may be TOML, an unquoted string or a comma-separated
    /// list.
    pub(super) fn parse_text(self, text: &str) -> Option<SettingValue> {
        if let Some(setting) = text.parse::<Value>().ok().and_then(|value| self.parse_toml_value(&value)) {
            return Some(setting);
        }
        // Strip any surrounding quotes. A value that comes from a file of environment variables may still have its
        // shell quotes.
        let unquoted = |quote| text.strip_prefix(quote)?.strip_suffix(quote);
        let text = unquoted('"').or_else(|| unquoted('\'')).unwrap_or(text);
        let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
        let value = match self {
            // Reject a malformed TOML list, whose brackets and quotes would become part of the names.
            Self::Names | Self::Labels | Self::AscendingKeys if text.contains('"') => return None,
            Self::Urls | Self::Names | Self::Networks | Self::AscendingKeys => items.collect::<Vec<_>>().into(),
            Self::Labels => {
                let pairs = items.map(|item| item.split_once('=').map(|(name, value)| vec![name.trim(), value.trim()]));
                // Ignore labels with an empty value. Kubernetes produces one if, for example, the machine has no zone.
                let pairs = pairs.collect::<Option<Vec<_>>>()?.into_iter().filter(|pair| !pair[1].is_empty());
                pairs.collect::<Vec<_>>().into()
            }
            Self::Flag | Self::Count(..) | Self::Ratio => text.to_ascii_lowercase().parse().ok()?,
            _ => text.into(),
        };
        self.parse_toml_value(&value)
    }

    /// Describes the input that [`Self::parse_text`] accepts, for error messages.
    pub(super) fn describe_accepted_text(self) -> String {
        match self {
            Self::Labels => "NAME=VALUE, several with commas, each name once".into(),
            Self::Urls | Self::Names | Self::Networks | Self::AscendingKeys => {
                format!("{self}, with commas between them")
            }
            Self::Duration(..) => format!("{self}, with its unit"),
            _ => self.to_string(),
        }
    }

    /// Returns an error message if `text` is a duration with the unit `M`, which may mean minutes or months.
    pub(super) fn explain_ambiguity(self, text: &str) -> Option<&'static str> {
        (matches!(self, Self::Duration(..)) && has_ambiguous_month_unit(text)).then_some(AMBIGUOUS_M_UNIT_ERROR)
    }

    /// Formats a value as it would be written in a configuration file.
    pub(super) fn format_setting(self, setting: &SettingValue) -> String {
        match setting {
            SettingValue::Text(text) => Value::from(text.as_str()).to_string(),
            SettingValue::List(list) => Value::from(list.clone()).to_string(),
            SettingValue::Networks(networks) => {
                Value::from(Vec::from_iter(networks.iter().map(IpNet::to_string))).to_string()
            }
            SettingValue::Pairs(pairs) => {
                let pairs = pairs.iter().map(|(name, value)| Value::from(vec![name.clone(), value.clone()]));
                Value::Array(pairs.collect()).to_string()
            }
            SettingValue::Flag(flag) => flag.to_string(),
            SettingValue::Duration(duration) => format!("{:?}", format_duration(*duration)),
            SettingValue::Number(bytes) if matches!(self, Self::Size(..)) => format!("{:?}", format_size(*bytes)),
            SettingValue::Number(number) => number.to_string(),
            SettingValue::Ratio(ratio) => ratio.to_string(),
        }
    }
}

impl fmt::Display for SettingType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = |it: &u64| format_duration(Duration::from_millis(*it));
        match self {
            Self::Address => write!(f, "\"host:port\", port 1 to 65535"),
            Self::Url => write!(f, "\"http://host:port\", port 1 to 65535"),
            Self::Urls => write!(f, "a list of \"http://host:port\""),
            Self::CommaSeparatedUrls => write!(f, "\"\", or \"http://host:port\", several with commas"),
            Self::Directory => write!(f, "a folder's path"),
            Self::File => write!(f, "a file's path"),
            Self::Name => write!(f, "a name of 1 to {NAME_BYTES_MAX} bytes"),
            Self::Names => write!(f, "a list of different names"),
            Self::Networks => write!(f, "a list of IP networks such as \"10.0.0.0/8\", or of IP addresses"),
            Self::Labels => write!(f, "a list of pairs [\"name\", \"value\"], each name once"),
            Self::AscendingKeys => write!(f, "a list of non-empty keys, strictly ascending"),
            Self::OneOf(words) => write!(f, "\"{}\"", words.join("\" or \"")),
            Self::Flag => write!(f, "true or false"),
            Self::Duration(min, max) => write!(f, "a duration from \"{}\" to \"{}\"", millis(min), millis(max)),
            Self::Size(min, max) => write!(f, "a size from \"{}\" to \"{}\"", format_size(*min), format_size(*max)),
            Self::Count(min, max) => write!(f, "a number from {min} to {max}"),
            Self::Ratio => write!(f, "a number over 0, up to 1"),
        }
    }
}

fn to_owned_string(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

fn to_string_list(value: &Value) -> Option<Vec<String>> {
    value.as_array()?.iter().map(to_owned_string).collect()
}

/// Validates and normalizes a URL, dropping any trailing slash so that equal URLs compare equal.
fn normalize_url(text: &str) -> Option<String> {
    host_port_from_url(text).ok().map(|address| format!("http://{address}"))
}

fn parse_comma_separated_urls(text: &str) -> Option<Vec<String>> {
    if text.trim().is_empty() {
        return Some(Vec::new());
    }
    text.split(',').map(|part| normalize_url(part.trim())).collect()
}

/// Parses an IP network. A plain address denotes the network that contains only that address.
fn parse_ip_network(text: &str) -> Option<IpNet> {
    text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)).ok()
}

fn is_valid_name(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.chars().any(char::is_control)
}

fn are_distinct_names(texts: &[String]) -> bool {
    let different: BTreeSet<_> = texts.iter().collect();
    different.len() == texts.len() && texts.iter().all(|it| is_valid_name(it))
}

fn parse_labels(value: &Value) -> Option<Vec<(String, String)>> {
    let pairs = value.as_array()?.iter().map(parse_label).collect::<Option<Vec<_>>>()?;
    let names: Vec<String> = pairs.iter().map(|(name, _)| name.clone()).collect();
    are_distinct_names(&names).then_some(pairs)
}

fn parse_label(value: &Value) -> Option<(String, String)> {
    let pair: [String; 2] = to_string_list(value)?.try_into().ok()?;
    let [name, value] = pair;
    is_valid_name(&value).then_some((name, value))
}

fn keys_are_ascending(keys: &[String]) -> bool {
    keys.iter().all(|key| !key.is_empty()) && keys.is_sorted_by(|left, right| left < right)
}

fn parse_bounded_duration(value: &Value, min: u64, max: u64) -> Option<Duration> {
    let range = Duration::from_millis(min)..=Duration::from_millis(max);
    parse_duration(value.as_str()?).filter(|it| range.contains(it))
}

fn parse_byte_size(value: &Value) -> Option<u64> {
    match value {
        Value::String(text) => parse_size(text),
        other => parse_non_negative_integer(other),
    }
}

fn parse_non_negative_integer(value: &Value) -> Option<u64> {
    value.as_integer().and_then(|it| u64::try_from(it).ok())
}

fn parse_ratio(value: &Value) -> Option<f64> {
    let number = match value {
        Value::Integer(1) => 1.0,
        other => other.as_float()?,
    };
    (number > 0.0 && number <= 1.0).then_some(number)
}
