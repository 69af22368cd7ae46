//! Requests of clients as a list. The random requests of a seed's clients are recorded as one, and can be repeated as a
//! whole or in part.

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use humantime::format_duration;
use matrixkv::config::parse_user_duration;
use serde::{Deserialize, Serialize};

/// How much later than planned a client may have asked and still have asked at once.
const AT_ONCE: Duration = Duration::from_millis(1);

/// A request for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Act {
    /// Its value.
    Get,
    /// Write a value of this many bytes, or a few more: each value but the empty one has a name.
    Set(usize),
    /// Write a value of this many bytes, with a TTL of so many milliseconds.
    SetFor(usize, u64),
    /// Write a value of about so many bytes, in several copies of one write.
    SetOnce(usize),
    /// Append about so many bytes; write them where the clients do not speak the Redis protocol.
    Append(usize),
    /// Read it, and replace the value by one of about so many bytes if no other client has written to it since.
    Swap(usize),
    /// Scan from this key on, up to this many keys.
    Scan(usize),
    /// Export its shard from this key on, page by page.
    Export,
    /// Delete it.
    Delete,
    /// Export its shard, with pauses of so many milliseconds between the first pages.
    ExportSlowly(u64),
    /// Delete the range from this key on, up to this many keys.
    DeleteRange(usize),
}

impl Act {
    /// Whether it changes nothing.
    pub fn is_read(self) -> bool {
        matches!(self, Act::Get | Act::Scan(_) | Act::Export | Act::ExportSlowly(_))
    }
}

/// One request of a client, and how long it waits before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Step {
    /// First it waits for this long, whatever happens.
    pub rest: Duration,
    /// Then for this long, or until all clients ask at once.
    pub think: Duration,
    /// Then it asks this node.
    pub node: usize,
    /// The request.
    pub act: Act,
    /// Of this one of the clients' keys.
    pub key: usize,
}

/// A client's request with its time.
#[derive(Clone, Copy, Debug)]
pub struct Asked {
    /// Which client.
    pub client: usize,
    /// The request.
    pub step: Step,
    /// When it asked.
    pub began: Duration,
    /// When it was answered, or gave up; as long as it waits, when it asked.
    pub ended: Duration,
}

/// The requests of one client, in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Script {
    /// Which client, from 0 on.
    pub client: usize,
    /// Its requests; after the last one it is done.
    pub asks: Vec<Step>,
}

impl Script {
    /// Scripts that repeat these requests at about the same times.
    pub fn of(asked: &[Asked]) -> Vec<Script> {
        let mut scripts: BTreeMap<usize, (Duration, Script)> = BTreeMap::new();
        for Asked { client, mut step, began, ended } in asked.iter().copied() {
            let new = || (Duration::ZERO, Script { client, asks: Vec::new() });
            let (free_at, script) = scripts.entry(client).or_insert_with(new);
            let waited = began.saturating_sub(*free_at);
            // The rest of the wait was the time of earlier requests that are left out now.
            if waited > step.rest + step.think + AT_ONCE {
                step.rest = waited - step.think;
            }
            script.asks.push(step);
            *free_at = ended;
        }
        scripts.into_values().map(|(_, script)| script).collect()
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (word, span) in [("rest", self.rest), ("think", self.think)] {
            if !span.is_zero() {
                write!(f, "{word} {}, ", format_duration(span))?;
            }
        }
        let (node, key) = (self.node, self.key);
        match self.act {
            Act::Get => write!(f, "node{node}: get {key}"),
            Act::Set(bytes) => write!(f, "node{node}: set {key} to {bytes} bytes"),
            Act::SetFor(bytes, millis) => write!(f, "node{node}: set {key} to {bytes} bytes for {millis} ms"),
            Act::SetOnce(bytes) => write!(f, "node{node}: set {key} once to {bytes} bytes"),
            Act::Append(bytes) => write!(f, "node{node}: append {bytes} bytes to {key}"),
            Act::Swap(bytes) => write!(f, "node{node}: swap {key} for {bytes} bytes"),
            Act::Scan(keys) => write!(f, "node{node}: scan {keys} from {key}"),
            Act::Export => write!(f, "node{node}: export from {key}"),
            Act::ExportSlowly(millis) => write!(f, "node{node}: export from {key} with pauses of {millis} ms"),
            Act::DeleteRange(keys) => write!(f, "node{node}: delete {keys} from {key}"),
            Act::Delete => write!(f, "node{node}: delete {key}"),
        }
    }
}

impl FromStr for Step {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("{text:?} is not a request such as \"rest 5ms, think 20ms, node1: set 3 to 24 bytes\"");
        let (mut rest, mut think) = Default::default();
        let mut left = text;
        for (word, span) in [("rest ", &mut rest), ("think ", &mut think)] {
            if let Some(behind) = left.strip_prefix(word) {
                let (time, behind) = behind.split_once(", ").ok_or_else(wrong)?;
                (*span, left) = (parse_user_duration(time).map_err(|_| wrong())?, behind);
            }
        }
        let (node, what) = left.strip_prefix("node").and_then(|left| left.split_once(": ")).ok_or_else(wrong)?;
        let number = |text: &str| text.parse().map_err(|_| wrong());
        let (act, key) = match what.split(' ').collect::<Vec<_>>()[..] {
            ["get", key] => (Act::Get, key),
            ["set", key, "to", bytes, "bytes"] => (Act::Set(number(bytes)?), key),
            ["set", key, "to", bytes, "bytes", "for", millis, "ms"] => {
                (Act::SetFor(number(bytes)?, millis.parse().map_err(|_| wrong())?), key)
            }
            ["set", key, "once", "to", bytes, "bytes"] => (Act::SetOnce(number(bytes)?), key),
            ["append", bytes, "bytes", "to", key] => (Act::Append(number(bytes)?), key),
            ["swap", key, "for", bytes, "bytes"] => (Act::Swap(number(bytes)?), key),
            ["delete", keys, "from", key] => (Act::DeleteRange(number(keys)?), key),
            ["scan", keys, "from", key] => (Act::Scan(number(keys)?), key),
            ["export", "from", key] => (Act::Export, key),
            ["export", "from", key, "with", "pauses", "of", millis, "ms"] => {
                (Act::ExportSlowly(millis.parse().map_err(|_| wrong())?), key)
            }
            ["delete", key] => (Act::Delete, key),
            _ => return Err(wrong()),
        };
        Ok(Step { rest, think, node: number(node)?, act, key: number(key)? })
    }
}

impl TryFrom<String> for Step {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Step> for String {
    fn from(step: Step) -> Self {
        step.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(client: usize, began_ms: u64, ended_ms: u64) -> Asked {
        let step = "rest 5ms, think 20ms, node1: get 3".parse().unwrap();
        let (began, ended) = (Duration::from_millis(began_ms), Duration::from_millis(ended_ms));
        Asked { client, step, began, ended }
    }

    #[test]
    fn remaining_requests_keep_their_times() {
        let all = [asked(0, 25, 40), asked(0, 65, 70), asked(1, 25, 80), asked(0, 80, 90)];
        let rests = |scripts: &[Script]| -> Vec<Vec<u64>> {
            let of_one = |script: &Script| script.asks.iter().map(|step| step.rest.as_millis() as u64).collect();
            scripts.iter().map(of_one).collect()
        };
        // The last one was asked early, since all clients were made to ask at once: it waits as it did.
        assert_eq!(rests(&Script::of(&all)), [vec![5, 5, 5], vec![5]]);
        // Without the first two, the last one of client 0 waits for their time as well.
        assert_eq!(rests(&Script::of(&all[2..])), [vec![60], vec![5]]);
    }

    #[test]
    fn a_step_reads_as_it_was_written() {
        let (rest, think) = (Duration::from_nanos(5_000_000_001), Duration::from_millis(20));
        let writes = [Act::Set(4000), Act::SetFor(9, 700), Act::SetOnce(9), Act::Append(9), Act::Swap(40), Act::Delete];
        for act in writes.into_iter().chain([Act::Get, Act::Scan(7), Act::Export, Act::ExportSlowly(50)]) {
            for (rest, think) in [(rest, think), (rest, Duration::ZERO), (Duration::ZERO, think)] {
                let step = Step { rest, think, node: 4, act, key: 17 };
                assert_eq!(step.to_string().parse(), Ok(step));
            }
        }
    }

    #[test]
    fn a_malformed_step_is_rejected() {
        for text in ["", "node1", "node1: get", "node1: set 3", "nodeX: get 3", "rest, node1: get 3", "node1: get 3 4"]
        {
            let reported = text.parse::<Step>().unwrap_err();
            assert!(reported.contains(&format!("{text:?}")), "{reported}");
        }
    }
}
