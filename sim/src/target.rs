//! The ways in which a fault names the node that it targets.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, de::Error as _};
use toml::Value;

/// The node that a fault targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "String")]
pub enum Target {
    /// The node with this number.
    Node(usize),
    /// The current leader of some Raft group. The number picks the group.
    Leader(u64),
    /// The current leader of Prophet's metadata group.
    ProphetLeader,
}

impl Target {
    /// Returns whether the target is a leader rather than a fixed node.
    pub fn is_leader(self) -> bool {
        !matches!(self, Target::Node(_))
    }

    /// Returns the node's number, or `None` for a leader.
    pub fn named(self) -> Option<usize> {
        if let Target::Node(node) = self { Some(node) } else { None }
    }

    /// Describes the target. Omits a group's number, which is not an id and only picks one of the existing groups.
    pub fn words(self) -> String {
        match self {
            Target::Node(node) => format!("node{node}"),
            Target::Leader(_) => "the leader of a shard".into(),
            Target::ProphetLeader => "the leader of Prophet".into(),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Node(node) => write!(f, "node{node}"),
            Target::Leader(group) => write!(f, "leader of group {group}"),
            Target::ProphetLeader => write!(f, "leader of Prophet"),
        }
    }
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let node = text.strip_prefix("node").and_then(|number| number.parse().ok()).map(Target::Node);
        let leader = text.strip_prefix("leader of group ").and_then(|number| number.parse().ok()).map(Target::Leader);
        let prophet = (text == "leader of Prophet").then_some(Target::ProphetLeader);
        let example = "\"node2\", \"leader of key KEY\", \"leader of group 5\" or \"leader of Prophet\"";
        node.or(leader).or(prophet).ok_or_else(|| format!("{text:?} is none of {example}"))
    }
}

impl TryFrom<Value> for Target {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        match value {
            Value::String(text) => text.parse(),
            other => {
                let number = other.as_integer().and_then(|number| number.try_into().ok());
                number.map(Target::Node).ok_or_else(|| format!("{other} is no node such as \"node2\""))
            }
        }
    }
}

impl From<Target> for String {
    fn from(target: Target) -> Self {
        target.to_string()
    }
}

/// Deserializes a list of nodes, and rejects leaders in it.
pub(crate) fn read_nodes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<usize>, D::Error> {
    let number = |target: Target| target.named().ok_or_else(|| D::Error::custom(format!("{target} is no node")));
    Vec::<Target>::deserialize(deserializer)?.into_iter().map(number).collect()
}

/// Any node that a plan can name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Aim {
    /// A node, or the leader of a group.
    Target(Target),
    /// The leader of the shard that contains this key.
    Key(String),
}

impl FromStr for Aim {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.strip_prefix("leader of key ")
            .map_or_else(|| text.parse().map(Aim::Target), |key| Ok(Aim::Key(key.into())))
    }
}

impl fmt::Display for Aim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Aim::Target(target) => target.fmt(f),
            Aim::Key(key) => write!(f, "leader of key {key}"),
        }
    }
}
