//! The commands of a pipeline that run at once.
//!
//! Invariant: commands on one key take effect in their order. That holds for reads too: two of them could go to
//! different replicas, and the second would miss a write that the first has seen. So a command waits for an earlier one
//! on its key, while those on other keys go on. Equal reads get one reply
//! (test `a_command_waits_for_the_earlier_ones_on_its_key_and_for_no_others`).
//!
//! The length of a reply is not known before. A command that finds no memory for it has not happened, and runs again
//! after the replies before it are written. So do all reads after it, to keep their order. A read that
//! runs again must not see a later write, so such a write is left to the next group of commands.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};

use super::{
    batch::{Batch, Halt, Held, KEYS_AT_ONCE},
    counters,
    draft::OnKeys,
    name::Name,
    socket::Socket,
};
use crate::{
    budget::Share,
    env::Env,
    planted,
    probe::probe,
    threshold::{Threshold, threshold},
    types::ClusterVersion,
};

/// Bytes of replies for which commands run at once, if they are as long as those before.
const REPLIES_BYTES: Threshold<usize> = threshold!("pipeline-reply-bytes", 2 << 20);

/// Writes to one key that count as one key of the commands that run at once.
const WRITES_OF_KEY: Threshold<usize> = threshold!("pipeline-writes-of-key", 4);

/// Commands of which none writes a key that an earlier one reads.
#[derive(Default)]
pub(super) struct Together {
    commands: Vec<(Name, OnKeys)>,
    read: BTreeSet<Bytes>,
}

/// When a command runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    /// After the commands of so many waves.
    Wave(usize),
    /// Never: it gets the reply of the equal command at this place.
    Like(usize),
    /// In the commit of the command at this place, see [`counters`].
    With(usize),
}

impl Together {
    /// Whether a further command may run with these.
    pub fn may_take(&self, (keys, _): &OnKeys) -> bool {
        keys.iter().all(|(key, command)| command.is_read() || !self.read.contains(key))
    }

    pub fn add(&mut self, name: Name, command: OnKeys) {
        self.read.extend(command.0.iter().filter(|(_, command)| command.is_read()).map(|(key, _)| key.clone()));
        self.commands.push((name, command));
    }

    /// Runs the commands, and writes their replies.
    pub async fn run<E: Env>(self, batch: &mut Batch<E>, protocol: u8, socket: &mut Socket<E>) -> io::Result<()> {
        let mut replies: Vec<Option<Held>> = self.commands.iter().map(|_| None).collect();
        let mut next = 0;
        while next < replies.len() {
            let open = self.commands[next..].iter().zip(&replies[next..]).take_while(|(_, reply)| reply.is_none());
            let end = next + count_at_once(open.map(|((_, command), _)| command), batch.keys_max);
            let (some, their_replies) = (&self.commands[next..end], &mut replies[next..end]);
            probe!(Transactions, some.len() > 1, "commands of a pipeline run at once");
            let mut writer = Writer { socket, protocol, longest: 1 };
            if let [(_, command)] = some {
                let result = batch.with_memory(|| batch.on_keys(command)).await;
                their_replies[0] = Some(result.unwrap_or_else(|failure| batch.error(&failure).into()));
            } else {
                batch.running = some.len();
                next += run_in_waves(some, their_replies, batch, &mut writer).await?;
                batch.running = 1;
            }
            next += writer.put(&self.commands[next..], &mut replies[next..], batch);
            let fitting = if next < end { 1 } else { REPLIES_BYTES.get() / writer.longest };
            batch.keys_max = fitting.min(2 * batch.keys_max).clamp(1, KEYS_AT_ONCE.get());
            socket.go_on(batch).await?;
        }
        Ok(())
    }
}

/// Puts replies into a socket.
struct Writer<'a, E: Env> {
    socket: &'a mut Socket<E>,
    protocol: u8,
    /// The memory of the longest reply so far.
    longest: usize,
}

impl<E: Env> Writer<'_, E> {
    /// Takes the first of `replies`, up to one that is missing. Gives their number.
    fn put(&mut self, commands: &[(Name, OnKeys)], replies: &mut [Option<Held>], batch: &mut Batch<E>) -> usize {
        let mut count = 0;
        for ((name, _), held) in commands.iter().zip(replies.iter_mut().map_while(Option::take)) {
            name.probe(held.reply.is_error());
            if matches!(name, Name::Get | Name::Mget) {
                batch.note_read(&held.reply);
            }
            self.longest = self.longest.max(held.memory.size());
            self.socket.put(held, self.protocol);
            count += 1;
        }
        count
    }
}

fn is_read((keys, _): &OnKeys) -> bool {
    keys.iter().all(|(_, command)| command.is_read())
}

/// Fills in `replies`, except for the commands that have to run again. If that takes long, the first replies are
/// written meanwhile. Gives their number.
async fn run_in_waves<E: Env>(
    commands: &[(Name, OnKeys)],
    replies: &mut [Option<Held>],
    batch: &mut Batch<E>,
    writer: &mut Writer<'_, E>,
) -> io::Result<usize> {
    let starts = starts(commands, batch.front.knows(ClusterVersion::STEPS));
    let commits = commits(&starts);
    let (mut must_stop, mut written) = (false, 0);
    for wave in (0..).take_while(|wave| starts.contains(&Start::Wave(*wave))) {
        if must_stop {
            break;
        }
        if wave > 0 && batch.is_flush_due() {
            probe!(Transactions, "a slow pipeline gets its first replies between two waves");
            share_replies(&starts, replies, batch);
            written += writer.put(&commands[written..], &mut replies[written..], batch);
            writer.socket.go_on(batch).await?;
        } else if wave > 0 {
            batch.go_on();
        }
        let batch = &*batch;
        let (mut running, mut writes) = (FuturesUnordered::new(), 0);
        for (place, places) in commits.iter().filter(|(place, _)| starts[**place] == Start::Wave(wave)) {
            writes += usize::from(!is_read(&commands[*place].1));
            let own = Vec::from_iter(places.iter().map(|place| &commands[*place].1));
            running.push(async move { (places, batch.on_one_key(&own).await) });
        }
        // Reads are given up when the memory is full. Writes are awaited, since they may happen.
        while (writes > 0 || !must_stop)
            && let Some((places, results)) = running.next().await
        {
            writes -= usize::from(!is_read(&commands[places[0]].1));
            // The others run again with time of their own, and no later command on their key may overtake them.
            must_stop |= results.len() < places.len();
            for (place, result) in places.iter().zip(results) {
                match result {
                    Ok(held) => replies[*place] = Some(held),
                    Err(Halt::Failed(failure)) => replies[*place] = Some(batch.error(&failure).into()),
                    Err(Halt::Lacks(_)) => must_stop = true,
                }
            }
        }
    }
    share_replies(&starts, replies, batch);
    let mut has_gap = false;
    for ((_, command), reply) in commands.iter().zip(replies).skip(written) {
        has_gap |= reply.is_none();
        reply.take_if(|_| has_gap && is_read(command));
    }
    Ok(written)
}

/// Gives each read without a reply that of the equal read before it, as far as the memory goes.
fn share_replies<E: Env>(starts: &[Start], replies: &mut [Option<Held>], batch: &Batch<E>) {
    for (place, start) in starts.iter().enumerate() {
        if let Start::Like(first) = *start
            && let (Some(Held { reply, .. }), None) = (&replies[first], &replies[place])
        {
            let mut memory = Share::default();
            replies[place] =
                batch.count(&mut memory, reply.bytes()).ok().map(|()| Held { reply: reply.clone(), memory });
        }
    }
}

/// The places of the commands that run together, by that of the first.
fn commits(starts: &[Start]) -> BTreeMap<usize, Vec<usize>> {
    let mut commits = BTreeMap::<usize, Vec<usize>>::new();
    for (place, start) in starts.iter().enumerate() {
        match *start {
            Start::Wave(_) => commits.entry(place).or_default().push(place),
            Start::With(first) => commits.entry(first).or_default().push(place),
            Start::Like(_) => {}
        }
    }
    commits
}

fn starts(commands: &[(Name, OnKeys)], may_share: bool) -> Vec<Start> {
    // For each key the place and the wave of the last command on it.
    let mut last: BTreeMap<&Bytes, (usize, usize)> = BTreeMap::new();
    let mut starts = Vec::with_capacity(commands.len());
    for (place, (_, command)) in commands.iter().enumerate() {
        let keys = || command.0.iter().map(|(key, _)| key);
        let latest = keys().filter_map(|key| last.get(key).copied()).max_by_key(|(_, wave)| *wave);
        let follows_write = latest.is_some_and(|(before, _)| !is_read(&commands[before].1));
        probe!(Transactions, follows_write, "a pipeline has two commands on one key, and the second waits");
        planted!(OvertakeInPipeline, let latest = latest.filter(|_| !follows_write));
        let start = match latest {
            Some((before, _)) if !follows_write && commands[before].1 == *command => Start::Like(before),
            Some((before, _)) if may_share && [&commands[before].1, command].into_iter().all(counters::may_share) => {
                Start::With(before)
            }
            latest => Start::Wave(latest.map_or(0, |(_, wave)| wave + 1)),
        };
        if let Start::Wave(wave) = start {
            last.extend(keys().map(|key| (key, (place, wave))));
        }
        starts.push(start);
    }
    starts
}

/// How many of the next commands run at once: at least one, and no more than have `keys_max` keys.
fn count_at_once<'a>(commands: impl Iterator<Item = &'a OnKeys>, keys_max: usize) -> usize {
    let (mut keys, mut before, mut repeats) = (0, None, 0);
    let fits = |command: &&'a OnKeys| {
        // Waves would be narrow otherwise, where each `SET` has its `EXPIRE`. After long replies each command counts.
        let is_repeat = keys_max == KEYS_AT_ONCE.get() && command.0.len() == 1 && before == Some(&command.0[0].0);
        repeats = if is_repeat && !is_read(command) { (repeats + 1) % WRITES_OF_KEY.get() } else { 0 };
        before = command.0.first().map(|(key, _)| key);
        keys += if repeats == 0 { command.0.len() } else { 0 };
        keys <= keys_max
    };
    commands.take_while(fits).count().max(1)
}

#[cfg(test)]
mod tests {
    use super::{
        super::{
            draft::KeyCommand,
            parse::{Command, parse},
        },
        *,
    };

    fn command(text: &'static str) -> (Name, OnKeys) {
        match parse(&text.split(' ').map(Bytes::from).collect::<Vec<_>>(), 0) {
            Ok(Command::OnKeys(name, KeyCommand::Each(on_keys))) => (name, on_keys),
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
        assert_eq!(starts(&together.commands, true), expected);
        assert!(!together.may_take(&command("SET a 1").1) && !together.may_take(&command("DEL e d").1));
    }

    #[test]
    fn pairs_on_a_key_take_two_waves() {
        let texts = ["SET a 1", "EXPIRE a 9", "SET b 1", "EXPIRE b 9", "INCR c", "INCR c", "MGET a c", "MGET a c"];
        let mut expected = [0, 1, 0, 1, 0, 1, 2, 2].map(Start::Wave);
        expected[7] = Start::Like(6);
        assert_eq!(starts(&texts.map(command), false), expected);
        (expected[5], expected[6]) = (Start::With(4), Start::Wave(2));
        assert_eq!(starts(&texts.map(command), true), expected);
        let pairs = ["SET a 1", "EXPIRE a 9", "SET b 1", "EXPIRE b 9"].map(|text| command(text).1);
        assert_eq!(count_at_once(pairs.iter().cycle(), KEYS_AT_ONCE.get()), 2 * KEYS_AT_ONCE.get());
        assert_eq!(count_at_once(pairs.iter().cycle(), 1), 1);
    }
}
