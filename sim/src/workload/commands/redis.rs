//! A worker's turn over the Redis protocol: sends a conversation, and interprets each reply according to
//! `docs/redis.md`.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;

use super::{
    Kind,
    command::ReplyContext,
    conversation::{Batch, Expects, Line},
    worker::{Exchange, Keys, Worker},
    wrong,
};
use crate::{
    check::model::{Action, Claim, Guard},
    client::{
        Error, Outcome,
        redis::{Connection, classify, list_keys},
        resp::{self, Reply},
    },
    cluster::Cluster,
    knobs::pick,
    show,
    workload::bulk::Bulk,
};

/// The maximum number of a command's words shown in a report.
const WORDS_SHOWN: usize = 10;

/// The extra time that a listing of keys gets for each shard.
const TIME_PER_SHARD: Duration = Duration::from_millis(500);

fn shown(words: &[Bytes]) -> String {
    let is_plain = |word: &Bytes| !word.is_empty() && word.iter().all(u8::is_ascii_graphic);
    let word = |word: &Bytes| if is_plain(word) { String::from_utf8_lossy(word).into() } else { show::bytes(word) };
    let rest = (words.len() > WORDS_SHOWN).then(|| format!("and {} more", words.len() - WORDS_SHOWN));
    words.iter().take(WORDS_SHOWN).map(word).chain(rest).collect::<Vec<_>>().join(" ")
}

impl<G: Cluster> Worker<G> {
    pub async fn use_redis(&mut self, keys: &Keys, kind: Kind) {
        let (began, has_all) = (self.client.now(), kind == Kind::Redis);
        let wants_time = has_all && self.rng.chance(0.25) && !self.has_wall_clock_steps;
        let (mut connection, time) = match self.open(wants_time).await {
            Ok(opened) => opened,
            Err(error) => return self.record_failure(keys, began, "a connection".into(), error),
        };
        let mut is_usable = true;
        if has_all && self.rng.chance(0.04) {
            is_usable = self.list_keys(&mut connection, keys).await;
        } else {
            for batch in self.draw_conversation(keys, kind, time) {
                // An absolute expiry time is relative to the node's clock reading, so date the request from before that
                // reading.
                let sent = if time.is_some() { began } else { self.client.now() };
                is_usable = is_usable && self.send_batch(keys, &mut connection, batch, sent).await;
            }
        }
        if is_usable && has_all && self.rng.chance(0.06) {
            self.end_connection(connection, keys).await;
        } else if is_usable {
            self.client.keep_redis(self.node, connection);
        }
    }

    /// Returns a connection to this turn's node and, with `wants_time`, that node's Unix time.
    async fn open(&mut self, wants_time: bool) -> Outcome<(Connection, Option<Duration>)> {
        let mut connection = self.client.redis_for_transactions(self.node).await?;
        let time = if wants_time { Some(connection.time().await?) } else { None };
        Ok((connection, time))
    }

    fn record_failure(&mut self, keys: &Keys, sent: Duration, request: String, error: Error) {
        let exchange = Exchange::new((sent, self.client.now()), request, Err::<Reply, _>(error), |_| None);
        self.record(keys, exchange, Guard::None, Vec::new());
    }

    /// Sends a batch and records its replies. Returns whether the connection is in the state that later batches expect.
    async fn send_batch(&mut self, keys: &Keys, connection: &mut Connection, batch: Batch, sent: Duration) -> bool {
        let commands: Vec<_> = batch.iter().flat_map(|line| resp::encode(&line.words)).collect();
        // A client resends a whole pipeline after `LOADING`, so in a pipeline the error must be `NOTDONE`. Check this
        // only if the pipeline was written in one piece, because the node may mistake a fragment for a single command.
        let is_whole = connection.write(&commands).await;
        let wrong_code = is_whole.then_some(if batch.len() == 1 { "NOTDONE" } else { "LOADING" });
        let mut is_usable = true;
        for line in batch {
            // The exception is `EXISTS` directly after a script with an unknown outcome.
            let may_be_not_done = connection.was_unknown && line.words[0].eq_ignore_ascii_case(b"EXISTS");
            let reply = connection.read().await;
            is_usable &= reply.is_ok();
            let reply = match reply {
                Ok(reply) if may_be_not_done && reply.error_code() == Some("NOTDONE") => classify(reply),
                Ok(reply) if wrong_code.is_some() && reply.error_code() == wrong_code => Err(Error::invalid(reply)),
                reply => reply.and_then(classify),
            };
            let received = self.client.now();
            let passed = received - sent + self.client.clocks.gain(sent, received);
            let context = ReplyContext { times: (sent, received), version: connection.version, passed };
            if let Expects::Hello(version) = line.expects {
                connection.version = version;
            }
            is_usable &= self.record_line(keys, line, reply, context);
        }
        is_usable
    }

    /// Records the reply to one line. Returns whether the connection is in the state that later lines expect.
    fn record_line(&mut self, keys: &Keys, line: Line, reply: Outcome<Reply>, context: ReplyContext) -> bool {
        let (request, times) = (shown(&line.words), context.times);
        match line.expects {
            Expects::Keys(command) => {
                let exchange = Exchange::new(times, request, reply, |reply| command.claims(reply, context));
                self.record(keys, exchange, Guard::None, command.actions);
                true
            }
            Expects::Exec(commands, watched) => {
                let number = watched.as_ref().map(|watched| watched.number);
                let aborted = number
                    .filter(|_| matches!((&reply, context.version), (Ok(Reply::List(None)), 2) | (Ok(Reply::Null), 3)));
                let queued: Vec<_> = commands.iter().map(|command| shown(&command.words)).collect();
                let claims = |reply: &Reply| match reply {
                    Reply::List(Some(replies)) if replies.len() == commands.len() => {
                        let claims =
                            commands.iter().zip(replies).map(|(command, reply)| command.claims(reply, context));
                        Some(claims.collect::<Option<Vec<_>>>()?.concat())
                    }
                    _ => aborted.map(|_| Vec::new()),
                };
                let exchange = Exchange::new(times, format!("MULTI; {}; EXEC", queued.join("; ")), reply, claims);
                let reads = watched.into_iter().flat_map(|watched| watched.slots).map(|slot| (slot, Action::Read));
                let actions = commands.into_iter().flat_map(|command| command.actions).chain(reads).collect();
                self.record(keys, exchange, aborted.map_or(Guard::Exec(number), Guard::Aborted), actions);
                true
            }
            Expects::Watch(slot, number) => {
                let is_ok = |reply: &Reply| (*reply == Reply::Status("OK".into())).then(Vec::new);
                let exchange = Exchange::new(times, request, reply, is_ok);
                self.record(keys, exchange, Guard::Watch(number), vec![(slot, Action::Read)])
            }
            other => {
                let is_met = |reply: &Reply| other.is_met_by(reply, context.version).then(Vec::new);
                let exchange = Exchange::new(times, request, reply, is_met);
                // After a refused `MULTI` the next commands run one by one.
                self.turn.is_ambiguous |= matches!(exchange.outcome, Err(Error::Refused(_)));
                exchange.outcome.is_ok() || self.record(keys, exchange, Guard::None, Vec::new())
            }
        }
    }

    /// Sends bytes that leave the connection unusable. They must not write any key.
    async fn end_connection(&mut self, mut connection: Connection, keys: &Keys) {
        let (text, wanted, is_closed) = wrong::ending(&mut self.rng, &String::from_utf8_lossy(&keys[0].name));
        let (sent, mut replies) = (self.client.now(), Vec::new());
        connection.write(text.as_bytes()).await;
        for _ in 0..wanted.len() + usize::from(is_closed) {
            replies.extend(connection.read().await.map(|reply| reply.to_string()));
        }
        if replies.len() > wanted.len() || replies.iter().zip(wanted).any(|(reply, wanted)| !reply.starts_with(wanted))
        {
            self.record_failure(keys, sent, format!("{text:?}"), Error::Invalid(format!("{replies:?}")));
        }
    }

    /// Lists the generator's keys with `KEYS` or `SCAN`. Returns whether the connection can be used again.
    async fn list_keys(&mut self, connection: &mut Connection, keys: &Keys) -> bool {
        let (cluster, prefix) = (&self.client.cluster, &keys[0].prefix);
        let tail = pick(&mut self.rng, &["*", "?/*", "[0-9]*", "[^a-z]\\/*?", "[10]/*0*"]);
        let (sent, pattern) = (cluster.now(), format!("{prefix}{tail}"));
        // `COUNT` includes the keys that do not match, so allow for the bulk keys.
        let others = cluster.knobs().get::<Bulk>().bulk_keys as u64;
        let count = self.rng.chance(0.6).then(|| self.rng.between(4, 40) + others / 4);
        connection.timeout += TIME_PER_SHARD * cluster.record().observer.model().shards.count() as u32;
        let listed = list_keys(&mut [connection], &pattern, count).await;
        let response = format!("{listed:?}");
        let outcome = listed.and_then(|listed| {
            let are_distinct = listed.iter().collect::<BTreeSet<_>>().len() == listed.len();
            let is_valid = are_distinct && listed.iter().all(|key| key.starts_with(prefix.as_bytes()));
            let claims = keys.iter().map(|key| vec![Claim::Exists(listed.contains(&key.name))]);
            if is_valid { Ok(claims.collect()) } else { Err(Error::invalid(&response)) }
        });
        let request = format!("{} {pattern}", if count.is_some() { "SCAN ... MATCH" } else { "KEYS" });
        let exchange = Exchange { sent, received: self.client.now(), request, response, outcome };
        self.record_listing(keys, exchange, count.is_none())
    }
}

impl Expects {
    /// Returns whether `reply` is the expected one. Handles only requests that touch no key.
    fn is_met_by(&self, reply: &Reply, version: u8) -> bool {
        match (self, reply) {
            (Expects::Begins(words), Reply::Status(line) | Reply::Error(line)) => line.starts_with(words),
            (Expects::Text(text), Reply::Text(Some(found))) => text == found,
            (Expects::Fits(test), _) => test(reply, version),
            (Expects::Hello(wanted @ 2), Reply::List(Some(items)))
            | (Expects::Hello(wanted @ 3), Reply::Map(items)) => {
                let proto = [Reply::Text(Some("proto".into())), Reply::Number(wanted.to_string())];
                items.chunks(2).any(|pair| pair == proto)
            }
            _ => false,
        }
    }
}
