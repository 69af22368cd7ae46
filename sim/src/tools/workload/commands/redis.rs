//! A turn over the Redis protocol: sends a conversation, and reads each reply as `docs/redis.md` explains it.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use matrixkv::{
    client::http::RequestError,
    env::{ByteStream, within},
};

use super::{
    command::{Command, Reading, words},
    conversation::{Batch, Expects, Line, Watches},
    turn::{End, Ended, Keys, Lane},
    wrong,
};
use crate::{
    check::model::{Action, Claim, Guard},
    client::{
        redis::{all_keys, connect},
        resp::{self, Reply},
    },
    cluster::Cluster,
    knobs::pick,
    show,
    workload::bulk::Bulk,
};

/// How long a client waits for the replies of a batch.
const PATIENCE: Duration = Duration::from_secs(6);

/// The words of a command that a report shows.
const WORDS_SHOWN: usize = 10;

type Connection = resp::Connection<Box<dyn ByteStream>>;

/// How a batch reached the node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Arrival {
    Alone,
    Together,
    /// The node may have taken a piece for a command that came alone.
    InPieces,
}

fn shown(words: &[Bytes]) -> String {
    let is_plain = |word: &Bytes| !word.is_empty() && word.iter().all(u8::is_ascii_graphic);
    let word = |word: &Bytes| if is_plain(word) { String::from_utf8_lossy(word).into() } else { show::bytes(word) };
    let rest = (words.len() > WORDS_SHOWN).then(|| format!("and {} more", words.len() - WORDS_SHOWN));
    words.iter().take(WORDS_SHOWN).map(word).chain(rest).collect::<Vec<_>>().join(" ")
}

impl<G: Cluster> Lane<G> {
    pub async fn speak_redis(&mut self, keys: &Keys) {
        let asked = self.now();
        let wants_time = self.rng.chance(0.25) && !self.client.has_wall_clock_steps;
        let (mut connection, time) = match self.open(wants_time).await {
            Ok(opened) => opened,
            Err(why) => {
                let ended = Ended { asked, answered: self.now(), words: format!("a connection: {why}") };
                self.conclude::<()>(&ended, End::Refused);
                return;
            }
        };
        let mut is_sound = true;
        if self.rng.chance(0.04) {
            is_sound = self.list_keys(&mut connection, keys).await;
        } else {
            for batch in self.draw_conversation(keys, time) {
                // An absolute time counts from the moment at which the node showed its clock.
                let asked = if time.is_some() { asked } else { self.now() };
                is_sound = is_sound && self.exchange(&mut connection, batch, asked).await;
            }
        }
        if is_sound && self.rng.chance(0.06) {
            self.end_connection(connection, keys).await;
        } else if is_sound {
            self.client.keep_redis(self.node, connection);
        }
    }

    /// A connection to a node that serves this client, and that node's Unix time if it is wanted.
    async fn open(&mut self, wants_time: bool) -> Result<(Connection, Option<Duration>), String> {
        let kept = self.client.take_redis(self.node);
        let (client, node) = (&self.client, self.node);
        let opening = async {
            let is_new = kept.is_none();
            let mut connection = match kept {
                Some(connection) => connection,
                None => connect(client, node).await.map_err(|error| error.to_string())?,
            };
            if !is_new && !wants_time {
                return Ok((connection, None));
            }
            let reply = connection.ask(&[b"TIME"]).await.map_err(|error| error.to_string())?;
            let time = unix_time(&reply).ok_or_else(|| format!("TIME -> {reply}"))?;
            Ok((connection, wants_time.then_some(time)))
        };
        client.in_time(opening).await.unwrap_or_else(|| Err("no answer in time".into()))
    }

    /// Sends a batch and judges its replies. Whether the connection is in the state that later batches expect.
    async fn exchange(&mut self, connection: &mut Connection, batch: Batch, asked: Duration) -> bool {
        let requests: Vec<_> = batch.iter().flat_map(|line| resp::encode(&line.words)).collect();
        let env = self.client.env.clone();
        let (mut replies, mut arrival) = (Vec::new(), Arrival::InPieces);
        let talk = async {
            let is_whole = connection.send(&requests).await?;
            if is_whole {
                arrival = if batch.len() == 1 { Arrival::Alone } else { Arrival::Together };
            }
            while replies.len() < batch.len() {
                replies.push((connection.receive().await?, self.client.cluster.now()));
            }
            Ok::<_, RequestError>(())
        };
        let result = within(&env, PATIENCE, talk).await;
        let lost =
            result.map_or(Some("no answer in time".into()), |result| result.err().map(|error| error.to_string()));
        let (mut replies, mut is_sound) = (replies.into_iter(), lost.is_none());
        for Line { words, expects } in batch {
            let (reply, answered) = replies.next().map_or((None, self.now()), |(reply, at)| (Some(reply), at));
            let answer = reply.as_ref().map_or_else(|| lost.clone().unwrap_or_default(), Reply::to_string);
            let ended = Ended { asked, answered, words: format!("{} -> {answer}", shown(&words)) };
            let passed = answered - asked + self.client.clocks.gain(asked, answered);
            let reading = Reading { version: connection.version, passed };
            let heard = Heard { reply: reply.as_ref(), arrival, reading };
            if let Expects::Hello(version) = expects {
                connection.version = version;
            }
            is_sound &= self.judge(expects, heard, &ended);
        }
        is_sound
    }

    /// Whether the connection is in the state that later lines expect.
    fn judge(&mut self, expects: Expects, heard: Heard, ended: &Ended) -> bool {
        match expects {
            Expects::Keys(command) => self.judge_command(command, heard, ended),
            Expects::Exec(commands, watches) => self.judge_exec(commands, watches, heard, ended),
            Expects::Watch(slot, number) => {
                let end = heard.end(|reply| (*reply == Reply::Status("OK".into())).then(Vec::new));
                let is_done = matches!(end, End::Done(_));
                self.finish(slot, ended, Guard::Watch(number), Action::Read, end);
                return is_done;
            }
            other => {
                let end = heard.end(|reply| other.is_met_by(reply, heard.reading.version).then_some(()));
                let is_done = matches!(end, End::Done(()));
                // After a refused `MULTI` the next commands run one by one.
                self.turn.is_confused |= matches!(end, End::Refused);
                if !is_done {
                    self.conclude(ended, end);
                }
                return is_done;
            }
        }
        true
    }

    fn judge_command(&mut self, command: Command, heard: Heard, ended: &Ended) {
        let end = heard.end(|reply| command.claims(reply, heard.reading));
        let Some(claims) = self.conclude(ended, end) else { return };
        if heard.reply.is_some_and(|reply| command.finds_either(reply)) {
            self.note_either();
        }
        for (place, (slot, action)) in command.actions.into_iter().enumerate() {
            let own = claims.as_ref().map(|claims| vec![claims[place].clone()]);
            self.note(slot, ended, Guard::None, vec![action], own);
        }
    }

    /// Each key's model gets the transaction's actions on that key.
    fn judge_exec(&mut self, commands: Vec<Command>, watches: Watches, heard: Heard, ended: &Ended) {
        let watched = watches.iter().flatten().count();
        let end = heard.end(|reply| match (reply, heard.reading.version) {
            (Reply::List(None), 2) | (Reply::Null, 3) => (watched > 0).then_some(None),
            (Reply::List(Some(replies)), _) if replies.len() == commands.len() => {
                let claims = commands.iter().zip(replies).map(|(command, reply)| command.claims(reply, heard.reading));
                Some(Some(claims.collect::<Option<Vec<_>>>()?.concat()))
            }
            _ => None,
        });
        let Some(done) = self.conclude(ended, end) else { return };
        let queued: Vec<_> = commands.iter().map(|command| shown(&command.words)).collect();
        let ended = Ended { words: format!("MULTI; {}; {}", queued.join("; "), ended.words), ..*ended };
        let actions: Vec<_> = commands.into_iter().flat_map(|command| command.actions).collect();
        for (slot, watch) in watches.into_iter().enumerate() {
            let places = || (0..actions.len()).filter(|place| actions[*place].0 == slot);
            let (guard, claims) = match (&done, watch) {
                (Some(None), Some(number)) if watched == 1 => (Guard::Aborted(number), Some(Vec::new())),
                // Either of two watched keys may have been written.
                (Some(None), _) => continue,
                (_, None) if places().next().is_none() => continue,
                (Some(Some(claims)), _) => {
                    (Guard::Exec(watch), Some(places().map(|place| claims[place].clone()).collect()))
                }
                (None, _) => (Guard::Exec(watch), None),
            };
            self.note(slot, &ended, guard, places().map(|place| actions[place].1.clone()).collect(), claims);
        }
    }

    /// Sends bytes after which the connection is of no use. None of them may write.
    async fn end_connection(&mut self, mut connection: Connection, keys: &Keys) {
        let (text, wanted, is_closed) = wrong::ending(&mut self.rng, &String::from_utf8_lossy(&keys[0].name));
        let (asked, mut replies) = (self.now(), Vec::new());
        let talk = async {
            connection.send(text.as_bytes()).await?;
            while replies.len() < wanted.len() + usize::from(is_closed) {
                replies.push(connection.receive().await?.to_string());
            }
            Ok::<_, RequestError>(())
        };
        self.client.in_time(talk).await;
        if replies.len() > wanted.len() || replies.iter().zip(wanted).any(|(reply, wanted)| !reply.starts_with(wanted))
        {
            let ended = Ended { asked, answered: self.now(), words: format!("{text:?} -> {replies:?}") };
            self.conclude::<()>(&ended, End::Wrong);
        }
    }

    /// Lists this client's keys with `KEYS` or `SCAN`. Whether the connection can be used again.
    async fn list_keys(&mut self, connection: &mut Connection, keys: &Keys) -> bool {
        let (asked, prefix) = (self.now(), &keys[0].prefix);
        let tail = pick(&mut self.rng, &["*", "?/*", "[0-9]*", "[^a-z]\\/*?", "[10]/*0*"]);
        let pattern = format!("{prefix}{tail}");
        // `COUNT` counts the keys that do not match too, and all pages share one deadline.
        let others = self.client.cluster.knobs().get::<Bulk>().bulk_keys as u64;
        let count = self.rng.chance(0.6).then(|| self.rng.between(4, 40) + others / 4);
        let listed = self.client.in_time_for_all_shards(all_keys(&mut [connection], &pattern, count)).await;
        let listed = listed.unwrap_or(Err(Reply::Error("UNKNOWN no answer in time".into())));
        let answer =
            listed.clone().map(|keys| Reply::List(Some(keys.into_iter().map(Some).map(Reply::Text).collect())));
        let answer = answer.unwrap_or_else(|reply| reply);
        let request = count.map_or(words!["KEYS", pattern], |_| words!["SCAN", "...", "MATCH", pattern]);
        let ended = Ended { asked, answered: self.now(), words: format!("{} -> {answer}", shown(&request)) };
        let heard = Heard {
            reply: Some(&answer),
            arrival: Arrival::InPieces,
            reading: Reading { version: 2, passed: Duration::ZERO },
        };
        let end = heard.end(|_| {
            let listed = listed.as_ref().ok()?;
            let are_distinct = listed.iter().collect::<BTreeSet<_>>().len() == listed.len();
            let claims = keys.iter().map(|key| Claim::Exists(listed.contains(&key.name))).enumerate();
            (are_distinct && listed.iter().all(|key| key.starts_with(prefix.as_bytes()))).then(|| claims.collect())
        });
        self.finish_listing(&ended, end);
        listed.is_ok()
    }
}

/// A reply, if one came.
#[derive(Clone, Copy)]
struct Heard<'a> {
    reply: Option<&'a Reply>,
    arrival: Arrival,
    reading: Reading,
}

impl Heard<'_> {
    /// The end of the request. `read` gives the meaning of a reply that is no failure of the cluster.
    fn end<T>(self, read: impl FnOnce(&Reply) -> Option<T>) -> End<T> {
        let Some(reply) = self.reply else { return End::Unknown };
        let name = if let Reply::Error(why) = reply { why.split(' ').next().unwrap_or_default() } else { "" };
        match (name, self.arrival) {
            // A client sends all of a pipeline again after `LOADING`.
            ("LOADING", Arrival::Together) | ("NOTDONE", Arrival::Alone) => End::Wrong,
            ("LOADING" | "NOTDONE" | "NOAUTH", _) => End::Refused,
            ("UNKNOWN", _) => End::Unknown,
            _ => read(reply).map_or(End::Wrong, End::Done),
        }
    }
}

impl Expects {
    /// For the requests that concern no key.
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

/// The reply to `TIME`, in whole milliseconds.
fn unix_time(reply: &Reply) -> Option<Duration> {
    let Reply::List(Some(parts)) = reply else { return None };
    let [Reply::Text(Some(seconds)), Reply::Text(Some(micros))] = &parts[..] else { return None };
    let number = |text: &Bytes| str::from_utf8(text).ok()?.parse::<u64>().ok();
    Some(Duration::from_millis(number(seconds)? * 1000 + number(micros)? / 1000))
}
