//! Generates the requests of one turn on a Redis connection: a command, a pipeline or a transaction, each with its
//! expected reply.

use std::time::Duration;

use bytes::Bytes;
use matrixkv::types::ClusterVersion;

use super::{
    Kind,
    command::{Command, words},
    worker::{Keys, Worker},
    wrong,
};
use crate::{check::model::KEYS, client::resp::Reply, cluster::Cluster, knobs::pick};

/// A request and its expected reply.
pub(super) struct Line {
    pub words: Vec<Bytes>,
    pub expects: Expects,
}

/// The reply that a request must get.
pub(super) enum Expects {
    /// A valid reply to this command.
    Keys(Command),
    /// A status or an error that begins with these words.
    Begins(&'static str),
    /// A string with exactly these bytes.
    Text(Bytes),
    /// A reply that passes this test, which also receives the protocol version.
    Fits(fn(&Reply, u8) -> bool),
    /// The reply to `HELLO` for this protocol version.
    Hello(u8),
    /// `OK` to a `WATCH` of the key in this slot, for the transaction with this number.
    Watch(usize, u64),
    /// The reply to the `EXEC` of a transaction with these commands.
    Exec(Vec<Command>, Option<Watched>),
}

/// The keys that a transaction watches.
pub(super) struct Watched {
    pub number: u64,
    pub slots: Vec<usize>,
}

/// Lines that are sent together.
pub(super) type Batch = Vec<Line>;

fn begins(words: Vec<Bytes>, reply: &'static str) -> Line {
    Line { words, expects: Expects::Begins(reply) }
}

fn on_keys(command: Command) -> Line {
    Line { words: command.words.clone(), expects: Expects::Keys(command) }
}

fn watch(keys: &Keys, slot: usize, number: u64) -> Batch {
    vec![Line { words: words!["WATCH", keys[slot].name], expects: Expects::Watch(slot, number) }]
}

impl<G: Cluster> Worker<G> {
    /// Draws the batches of one turn. `time` is the node's Unix time, if the connection has requested it.
    pub fn draw_conversation(&mut self, keys: &Keys, kind: Kind, time: Option<Duration>) -> Vec<Batch> {
        match kind {
            Kind::Retry => {
                return vec![vec![on_keys(Command::set_by_script(keys, self.draw_slot(), self.draw_text()))]];
            }
            Kind::Pipeline => return self.draw_uniform_pipelines(keys),
            _ => {}
        }
        if self.rng.chance(0.02) && self.may_name_too_many() {
            return vec![vec![on_keys(self.draw_on_too_many(keys))]];
        }
        match self.rng.below(10) {
            0..3 => vec![vec![on_keys(self.draw_command(keys, time))]],
            3..7 => vec![(0..self.rng.between(2, 6)).flat_map(|_| self.draw_in_pipeline(keys, time)).collect()],
            7 if self.rng.chance(0.4) => self.draw_come_and_gone(keys),
            7 | 8 => self.draw_watched(keys, time),
            _ => {
                let lines = self.draw_transaction(keys, None, time);
                self.in_batches(lines)
            }
        }
    }

    /// Draws one pipeline of writes, or several of reads that together last as long as a write to two shards.
    fn draw_uniform_pipelines(&mut self, keys: &Keys) -> Vec<Batch> {
        let writes = self.rng.chance(0.4);
        let draw_pipeline = |_| {
            let (first, count) = (self.rng.below(KEYS as u64), self.rng.between(2, 3));
            let draw = |slot: u64| match (slot as usize % KEYS, writes) {
                (slot, false) => Command::get(keys, slot),
                (slot, true) if self.rng.chance(0.25) => Command::get_and_set(keys, slot, self.draw_text()),
                (slot, true) => Command::set(keys, slot, self.draw_text()),
            };
            (first..first + count).map(draw).map(on_keys).collect()
        };
        (0..if writes { 1 } else { 4 }).map(draw_pipeline).collect()
    }

    /// Returns whether a command on a thousand keys may be sent. It is expensive, so it is sent only while a fault
    /// could interrupt it.
    fn may_name_too_many(&self) -> bool {
        let cluster = &self.client.cluster;
        let has_active_fault =
            || cluster.record().observer.reporter().faults().iter().any(|(span, _)| span.contains(&cluster.now()));
        let is_valid = cluster.knobs().all_know(ClusterVersion::RELEASE_0_2_0);
        is_valid && !cluster.knobs().is_overloaded_on_purpose() && has_active_fault()
    }

    fn draw_in_pipeline(&mut self, keys: &Keys, time: Option<Duration>) -> Vec<Line> {
        match self.rng.below(20) {
            0 => self.draw_transaction(keys, None, time),
            1 | 2 => self.draw_on_connection(),
            3 | 4 => {
                let slot = self.draw_slot();
                let (words, error) = wrong::command(&mut self.rng, &keys[slot].name);
                vec![begins(words, error)]
            }
            _ => vec![on_keys(self.draw_command(keys, time))],
        }
    }

    fn in_batches(&mut self, lines: Vec<Line>) -> Vec<Batch> {
        if self.rng.chance(0.7) { vec![lines] } else { lines.into_iter().map(|line| vec![line]).collect() }
    }

    /// Draws a `WATCH` followed by a transaction. In between, the connection may write the key itself, or cancel the
    /// watch.
    fn draw_watched(&mut self, keys: &Keys, time: Option<Duration>) -> Vec<Batch> {
        let (slot, number) = (self.draw_slot(), self.rng.nonzero_id());
        let mut batches = vec![watch(keys, slot, number)];
        match self.rng.below(10) {
            0..3 => batches.push(vec![on_keys(self.draw_on_one(keys, slot, time))]),
            3 | 4 => batches.push(vec![on_keys(Command::set(keys, slot, self.draw_text()))]),
            _ => {}
        }
        let (lines, slots) = match self.rng.below(8) {
            // A second `WATCH` of the key must not forget a write since the first.
            0 | 5 => (vec![begins(words!["WATCH", keys[slot].name], "OK")], vec![slot]),
            1 => (vec![begins(words!["UNWATCH"], "OK")], Vec::new()),
            2 => (vec![begins(words!["MULTI"], "OK"), begins(words!["DISCARD"], "OK")], Vec::new()),
            3 | 4 => {
                batches.push(watch(keys, 1 - slot, number));
                (Vec::new(), vec![slot, 1 - slot])
            }
            _ => (Vec::new(), vec![slot]),
        };
        let watched = Some(Watched { number, slots }).filter(|watched| !watched.slots.is_empty());
        let lines = lines.into_iter().chain(self.draw_transaction(keys, watched, time)).collect();
        batches.extend(self.in_batches(lines));
        batches
    }

    /// Draws a transaction whose key is missing at both `WATCH` and `EXEC`, but was written and deleted in between.
    /// Only the replica's record of recent deletions reveals that, and deletions of the other key may evict the entry.
    fn draw_come_and_gone(&mut self, keys: &Keys) -> Vec<Batch> {
        let (slot, number) = (self.draw_slot(), self.rng.nonzero_id());
        let mut batches = vec![vec![on_keys(Command::delete(keys, slot))], watch(keys, slot, number)];
        for written in [slot, 1 - slot, 1 - slot].into_iter().take(pick(&mut self.rng, &[1, 3])) {
            let set = Command::set(keys, written, self.draw_text());
            batches.extend([vec![on_keys(set)], vec![on_keys(Command::delete(keys, written))]]);
        }
        let set = Command::set(keys, slot, self.draw_text());
        let queued = begins(set.words.clone(), "QUEUED");
        let exec = Line {
            words: words!["EXEC"],
            expects: Expects::Exec(vec![set], Some(Watched { number, slots: vec![slot] })),
        };
        batches.push(vec![begins(words!["MULTI"], "OK"), queued, exec]);
        batches
    }

    /// Draws a transaction. Most are executed; the others are discarded, or contain an invalid command.
    fn draw_transaction(&mut self, keys: &Keys, watched: Option<Watched>, time: Option<Duration>) -> Vec<Line> {
        let commands: Vec<_> = (0..self.rng.between(1, 4)).map(|_| self.draw_command(keys, time)).collect();
        let mut lines = vec![begins(words!["MULTI"], "OK")];
        lines.extend(commands.iter().map(|command| begins(command.words.clone(), "QUEUED")));
        let exec = Line { words: words!["EXEC"], expects: Expects::Exec(commands, watched) };
        match self.rng.below(16) {
            0 => lines.push(begins(words!["DISCARD"], "OK")),
            1 => {
                let wrong = pick(&mut self.rng, &["GET", "LPUSH"]);
                lines.extend([begins(words![wrong], "ERR"), begins(words!["EXEC"], "EXECABORT")]);
            }
            // This error does not abort the transaction.
            2 => lines.extend([begins(words!["MULTI"], "ERR MULTI calls can not be nested"), exec]),
            _ => lines.push(exec),
        }
        lines
    }

    /// Draws commands that touch no key.
    fn draw_on_connection(&mut self) -> Vec<Line> {
        let text = self.draw_text();
        let fits = |words, test| Line { words, expects: Expects::Fits(test) };
        let is_map: fn(&Reply, u8) -> bool =
            |reply, version| matches!((reply, version), (Reply::List(Some(_)), 2) | (Reply::Map(_), 3));
        let is_number: fn(&Reply, u8) -> bool = |reply, _| matches!(reply, Reply::Number(_));
        // Only an administrator may look at other clients.
        fn is_denial(reply: &Reply) -> bool {
            matches!(reply, Reply::Error(why) if why.starts_with("NOPERM"))
        }
        let name = || Line { words: words!["CLIENT", "GETNAME"], expects: Expects::Text(text.clone()) };
        match self.rng.below(14) {
            13 => vec![
                fits(words!["SLOWLOG", "GET", "2"], |reply, _| match reply {
                    Reply::List(Some(entries)) => entries.len() <= 2,
                    other => is_denial(other),
                }),
                fits(words!["CLIENT", "LIST"], |reply, _| match reply {
                    Reply::Text(Some(lines)) => lines.windows(11).any(|field| field == b"cmd=client "),
                    other => is_denial(other),
                }),
            ],
            12 => vec![
                fits(
                    words!["ROLE"],
                    |reply, _| matches!(reply, Reply::List(Some(role)) if role.first() == Some(&Reply::Text(Some("master".into())))),
                ),
                fits(words!["SENTINEL", "get-master-addr-by-name", "matrixkv"], |reply, _| match reply {
                    Reply::List(Some(address)) => address.len() == 2,
                    other => matches!(other, Reply::List(None) | Reply::Null),
                }),
            ],
            0 => vec![begins(words!["PING"], "PONG"), begins(words!["SELECT", "0"], "OK")],
            8 => vec![
                begins(words![pick(&mut self.rng, &["READONLY", "READWRITE"])], "OK"),
                fits(
                    words!["CLIENT", "INFO"],
                    |reply, _| matches!(reply, Reply::Text(Some(line)) if line.starts_with(b"id=")),
                ),
            ],
            1 => {
                vec![Line { words: words![pick(&mut self.rng, &["PING", "ECHO"]), text], expects: Expects::Text(text) }]
            }
            2 => vec![begins(words!["CLIENT", "SETNAME", text], "OK"), name()],
            3 => vec![
                fits(words!["CLIENT", "ID"], is_number),
                begins(words!["CLIENT", "SETINFO", "lib-name", "sim"], "OK"),
            ],
            4 => vec![fits(
                words!["INFO", pick(&mut self.rng, &["all", "server"])],
                |reply, _| matches!(reply, Reply::Text(Some(text)) if text.starts_with(b"# Server\r\nredis_version:")),
            )],
            5 => vec![fits(words!["COMMAND", "DOCS"], is_map), fits(words!["CONFIG", "GET", "save"], is_map)],
            6 => {
                let is_list: fn(&Reply, u8) -> bool = |reply, _| matches!(reply, Reply::List(Some(_)));
                let count = fits(words!["COMMAND", "COUNT"], is_number);
                vec![count, fits(words!["COMMAND"], is_list), fits(words!["COMMAND", "INFO", "get"], is_list)]
            }
            7 => vec![
                begins(words!["MULTI"], "OK"),
                fits(words!["EXEC"], |reply, _| *reply == Reply::List(Some(Vec::new()))),
            ],
            _ => {
                let version = pick(&mut self.rng, &[2, 3, 3]);
                let words = words!["HELLO", version.to_string(), "SETNAME", text];
                vec![Line { words, expects: Expects::Hello(version) }, name()]
            }
        }
    }
}
