//! The commands of a pipeline that run at once.
//!
//! Invariant: commands on one key take effect in their order. That holds for reads too: two of them could go to
//! different replicas, and the second would miss a write that the first has seen. So a read waits for another one of
//! its key, unless it is the same command. Then both get one reply.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;

use super::{
    execute::{Batch, KEYS_AT_ONCE},
    name::Name,
    parse::OnKeys,
    resp::Reply,
};
use crate::{env::Env, probe::probe};

/// Commands of which none has to wait for another.
#[derive(Default)]
pub(super) struct Together {
    commands: Vec<(Name, OnKeys)>,
    /// For each key the place of the first command on it.
    places: BTreeMap<Bytes, usize>,
}

impl Together {
    /// Whether a further command may run with these.
    pub fn may_take(&self, command: &OnKeys) -> bool {
        let (keys, _) = command;
        let Some(place) = keys.iter().find_map(|(key, _)| self.places.get(key)) else { return true };
        keys.iter().all(|(_, on_key)| on_key.is_read()) && self.commands[*place].1 == *command
    }

    pub fn add(&mut self, name: Name, command: OnKeys) {
        for (key, _) in &command.0 {
            self.places.entry(key.clone()).or_insert(self.commands.len());
        }
        self.commands.push((name, command));
    }

    /// For a planted bug: later commands do not wait for these.
    pub fn forget_keys(&mut self) {
        self.places.clear();
    }

    /// Runs the commands, and writes their replies.
    pub async fn run<E: Env>(self, batch: &Batch<E>, protocol: u8, output: &mut BytesMut) {
        let mut rest = &self.commands[..];
        while !rest.is_empty() {
            let (some, later) = rest.split_at(count_at_once(rest));
            probe!(some.len() > 1, "commands of a pipeline run at once");
            let replies = match some {
                [(_, command)] => vec![run_one(command.clone(), batch).await],
                some => run_at_once(some, batch).await,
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

/// Runs the first of equal commands, and gives its reply to the others.
async fn run_at_once<E: Env>(commands: &[(Name, OnKeys)], batch: &Batch<E>) -> Vec<Reply> {
    let (mut earlier_ones, mut firsts) = (Vec::new(), Vec::new());
    for (place, (_, command)) in commands.iter().enumerate() {
        let earlier = commands[..place].iter().position(|(_, other)| other == command);
        firsts.extend(earlier.is_none().then(|| run_one(command.clone(), batch)));
        earlier_ones.push(earlier);
    }
    let mut firsts = join_all(firsts).await.into_iter();
    let mut replies: Vec<Reply> = Vec::with_capacity(commands.len());
    for earlier in earlier_ones {
        replies.push(match earlier {
            Some(place) => batch.hold(replies[place].clone(), true).unwrap_or_else(|failure| batch.error(&failure)),
            None => firsts.next().expect("each first command has run"),
        });
    }
    replies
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
    fn a_command_waits_for_every_other_one_on_its_key() {
        let mut together = Together::default();
        for (name, on_keys) in ["GET a", "INCR b", "GET a"].map(command) {
            assert!(together.may_take(&on_keys));
            together.add(name, on_keys);
        }
        for text in ["STRLEN a", "MGET a", "MGET c a", "SET a 1", "INCR b", "GET b"] {
            assert!(!together.may_take(&command(text).1), "{text}");
        }
    }
}
