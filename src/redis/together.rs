//! The commands of a pipeline that run at once.
//!
//! Invariant: commands on one key take effect in their order. That holds for reads too: two of them could go to
//! different replicas, and the second would miss a write that the first has seen. So a read waits for an earlier one of
//! its key, while those of other keys go on. Equal reads get one reply.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;

use super::{
    execute::{Batch, KEYS_AT_ONCE},
    name::Name,
    on_key::OnKey,
    parse::OnKeys,
    resp::Reply,
};
use crate::{env::Env, probe::probe};

/// Commands of which none writes a key of another.
#[derive(Default)]
pub(super) struct Together {
    commands: Vec<(Name, OnKeys)>,
    read: BTreeSet<Bytes>,
    written: BTreeSet<Bytes>,
}

/// When a command runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    /// After the commands of so many waves.
    Wave(usize),
    /// Never: it gets the reply of the equal command at this place.
    Like(usize),
}

impl Together {
    /// Whether a further command may run with these.
    pub fn may_take(&self, (keys, _): &OnKeys) -> bool {
        let waits = |(key, command): &(Bytes, OnKey)| {
            self.written.contains(key) || !command.is_read() && self.read.contains(key)
        };
        !keys.iter().any(waits)
    }

    pub fn add(&mut self, name: Name, command: OnKeys) {
        for (key, command) in &command.0 {
            let keys = if command.is_read() { &mut self.read } else { &mut self.written };
            keys.insert(key.clone());
        }
        self.commands.push((name, command));
    }

    /// For a planted bug: later commands do not wait for these.
    pub fn forget_keys(&mut self) {
        self.read.clear();
        self.written.clear();
    }

    /// Runs the commands, and writes their replies.
    pub async fn run<E: Env>(self, batch: &Batch<E>, protocol: u8, output: &mut BytesMut) {
        let mut rest = &self.commands[..];
        while !rest.is_empty() {
            let (some, later) = rest.split_at(count_at_once(rest));
            probe!(some.len() > 1, "commands of a pipeline run at once");
            let replies = match some {
                [(_, command)] => vec![run_one(command.clone(), batch).await],
                some => run_in_waves(some, batch).await,
            };
            for ((name, _), reply) in some.iter().zip(&replies) {
                name.probe(reply);
                reply.write(protocol, output);
            }
            rest = later;
        }
    }
}

async fn run_one<E: Env>((keys, combine): OnKeys, batch: &Batch<E>) -> Reply {
    batch.on_keys(&keys, combine).await.unwrap_or_else(|failure| batch.error(&failure))
}

async fn run_in_waves<E: Env>(commands: &[(Name, OnKeys)], batch: &Batch<E>) -> Vec<Reply> {
    let starts = starts(commands);
    let mut replies = vec![Reply::Nil; commands.len()];
    for wave in 0.. {
        let places: Vec<_> = (0..commands.len()).filter(|place| starts[*place] == Start::Wave(wave)).collect();
        if places.is_empty() {
            break;
        }
        let running: Vec<_> = places.iter().map(|place| run_one(commands[*place].1.clone(), batch)).collect();
        places.into_iter().zip(join_all(running).await).for_each(|(place, reply)| replies[place] = reply);
    }
    for (place, start) in starts.into_iter().enumerate() {
        if let Start::Like(first) = start {
            replies[place] = batch.hold(replies[first].clone(), true).unwrap_or_else(|failure| batch.error(&failure));
        }
    }
    replies
}

fn starts(commands: &[(Name, OnKeys)]) -> Vec<Start> {
    // For each key the place and the wave of the last read of it.
    let mut last: BTreeMap<&Bytes, (usize, usize)> = BTreeMap::new();
    let mut starts = Vec::with_capacity(commands.len());
    for (place, (_, command)) in commands.iter().enumerate() {
        let keys = || command.0.iter().filter(|(_, on_key)| on_key.is_read()).map(|(key, _)| key);
        let latest = keys().filter_map(|key| last.get(key).copied()).max_by_key(|(_, wave)| *wave);
        let start = match latest {
            Some((before, _)) if commands[before].1 == *command => Start::Like(before),
            latest => Start::Wave(latest.map_or(0, |(_, wave)| wave + 1)),
        };
        if let Start::Wave(wave) = start {
            last.extend(keys().map(|key| (key, (place, wave))));
        }
        starts.push(start);
    }
    starts
}

/// How many of the next commands run at once: at least one, and no more keys than a connection may work on.
fn count_at_once(commands: &[(Name, OnKeys)]) -> usize {
    let mut keys = 0;
    let fits = |(_, (on_keys, _)): &&(Name, OnKeys)| {
        keys += on_keys.len();
        keys <= KEYS_AT_ONCE
    };
    commands.iter().take_while(fits).count().max(1)
}

#[cfg(test)]
mod tests {
    use super::{
        super::parse::{Command, parse},
        *,
    };

    fn command(text: &'static str) -> (Name, OnKeys) {
        match parse(&text.split(' ').map(Bytes::from).collect::<Vec<_>>(), 0) {
            Ok(Command::OnKeys(name, on_keys)) => (name, on_keys),
            other => panic!("{text}: {other:?}"),
        }
    }

    #[test]
    fn a_command_waits_for_the_earlier_ones_on_its_key_and_for_no_others() {
        let mut together = Together::default();
        let texts = ["GET a", "TTL a", "GET b", "TTL b", "TTL b", "INCR c", "MGET a d", "GET d", "MGET a d", "GET b"];
        for (name, on_keys) in texts.map(command) {
            assert!(together.may_take(&on_keys));
            together.add(name, on_keys);
        }
        let mut expected = [0, 1, 0, 1, 1, 0, 2, 3, 4, 2].map(Start::Wave);
        expected[4] = Start::Like(3);
        assert_eq!(starts(&together.commands), expected);
        for text in ["SET a 1", "INCR c", "GET c", "MGET e c"] {
            assert!(!together.may_take(&command(text).1), "{text}");
        }
    }
}
