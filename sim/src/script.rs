//! Scripted client requests. The random requests of a seed's clients are recorded as scripts, which can be replayed in
//! whole or in part.

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use humantime::format_duration;
use matrixkv::config::parse_user_duration;
use serde::{Deserialize, Serialize};

/// How late a request may be sent and still count as on time.
const AT_ONCE: Duration = Duration::from_millis(1);

/// An operation on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Act {
    /// Read the key's value.
    Get,
    /// Write a value of this many bytes, or slightly more, because every non-empty value contains an identifying name.
    Set(usize),
    /// Write a value of this many bytes, with a TTL of this many milliseconds.
    SetFor(usize, u64),
    /// Write a value of about this many bytes, sending several copies of the same write.
    SetOnce(usize),
    /// Append about this many bytes. Clients that do not speak the Redis protocol write the value instead.
    Append(usize),
    /// Read the key, then write a value of about this many bytes unless another client has written the key since.
    Swap(usize),
    /// Scan from this key on, up to this many keys.
    Scan(usize),
    /// Export the key's shard from this key on, page by page.
    Export,
    /// Delete the key.
    Delete,
    /// Export the key's shard, pausing for this many milliseconds between the first pages.
    ExportSlowly(u64),
    /// Delete the range from this key on, up to this many keys.
    DeleteRange(usize),
}

impl Act {
    /// Returns whether the operation is read-only.
    pub fn is_read(self) -> bool {
        matches!(self, Act::Get | Act::Scan(_) | Act::Export | Act::ExportSlowly(_))
    }
}

/// One request of a client, and how long the client waits before sending it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Step {
    /// The first wait, which nothing interrupts.
    pub rest: Duration,
    /// The second wait, which ends early if a fault makes all clients send at once.
    pub think: Duration,
    /// The node that receives the request.
    pub node: usize,
    /// The operation.
    pub act: Act,
    /// The index of the key among the clients' keys.
    pub key: usize,
}

/// A recorded request, with its client and its times.
#[derive(Clone, Copy, Debug)]
pub struct SentRequest {
    /// The client's number.
    pub client: usize,
    /// The request.
    pub step: Step,
    /// When the client sent the request.
    pub began: Duration,
    /// When the client got the response or gave up. Equal to `began` while the request is pending.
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
    /// Returns scripts that replay these requests at about the same times.
    pub fn of(asked: &[SentRequest]) -> Vec<Script> {
        let mut scripts: BTreeMap<usize, (Duration, Script)> = BTreeMap::new();
        for SentRequest { client, mut step, began, ended } in asked.iter().copied() {
            let new = || (Duration::ZERO, Script { client, asks: Vec::new() });
            let (free_at, script) = scripts.entry(client).or_insert_with(new);
            let waited = began.saturating_sub(*free_at);
            // Wait longer to make up for earlier requests that have been removed.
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

    fn asked(client: usize, began_ms: u64, ended_ms: u64) -> SentRequest {
        let step = "rest 5ms, think 20ms, node1: get 3".parse().unwrap();
        let (began, ended) = (Duration::from_millis(began_ms), Duration::from_millis(ended_ms));
        SentRequest { client, step, began, ended }
    }

    #[test]
    fn remaining_requests_keep_their_times() {
        let all = [asked(0, 25, 40), asked(0, 65, 70), asked(1, 25, 80), asked(0, 80, 90)];
        let rests = |scripts: &[Script]| -> Vec<Vec<u64>> {
            let of_one = |script: &Script| script.asks.iter().map(|step| step.rest.as_millis() as u64).collect();
            scripts.iter().map(of_one).collect()
        };
        // The last request was sent early, because all clients were made to send at once. It keeps its waits.
        assert_eq!(rests(&Script::of(&all)), [vec![5, 5, 5], vec![5]]);
        // Without the first two requests, client 0's last one also waits for the time that they took.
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
