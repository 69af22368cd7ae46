//! Parses and executes the commands of a story.

use bytes::Bytes;
use matrixkv::{
    store::{Input, Ticket},
    types::{Rng, StoreId},
};

use super::{Cluster, Filter, Kind, Pace, SHARD, checks::Checks, ranges, turns::WAVES_MAX};

/// The words of a command. A story is a test, so a missing or invalid word causes a panic.
pub(super) struct Words<'a>(Vec<&'a str>);

impl<'a> Words<'a> {
    pub fn get(&self, place: usize) -> Option<&'a str> {
        self.0.get(place).copied()
    }

    pub fn word(&self, place: usize) -> &'a str {
        self.get(place).unwrap_or_else(|| panic!("{}: word {place} is missing", self.0.join(" ")))
    }

    pub fn bytes(&self, place: usize) -> Bytes {
        Bytes::copy_from_slice(self.word(place).as_bytes())
    }

    pub fn number(&self, place: usize) -> u64 {
        self.word(place).parse().unwrap_or_else(|_| panic!("{}: word {place} is no number", self.0.join(" ")))
    }

    /// Returns the number at `place`, if there is one.
    pub fn optional(&self, place: usize) -> Option<u64> {
        self.get(place)?.parse().ok()
    }

    /// Returns the numbers from `place` on, up to the first word that is not a number.
    pub fn numbers(&self, place: usize) -> Vec<u64> {
        (place..).map_while(|place| self.optional(place)).collect()
    }

    /// Returns the index of the word after `keyword`.
    pub fn after(&self, keyword: &str) -> Option<usize> {
        self.0.iter().rposition(|word| *word == keyword).map(|place| place + 1)
    }

    /// Panics unless all words from `place` on are among `allowed`.
    pub fn allow(&self, place: usize, allowed: &[&str]) {
        if let Some(word) = self.0.iter().skip(place).find(|word| !allowed.contains(word)) {
            panic!("{}: no such word here: {word}", self.0.join(" "));
        }
    }

    /// Returns the optional number at `place`. Panics if more words follow it.
    pub fn last_number(&self, place: usize) -> Option<u64> {
        self.allow(place + 1, &[]);
        self.get(place).map(|_| self.number(place))
    }

    /// Parses `FROM TO KIND` after the first word. Each of them may be `*`.
    fn filter(&self) -> Filter {
        let store = |place| (self.word(place) != "*").then(|| self.number(place));
        Filter { from: store(1), to: store(2), kind: (self.word(3) != "*").then(|| kind(self.word(3))) }
    }

    /// Parses the message kinds after `until`.
    fn until(&self) -> Vec<Kind> {
        self.after("until").map_or(Vec::new(), |place| self.0[place..].iter().copied().map(kind).collect())
    }
}

/// Returns the message of a panic without its location, if an invalid command caused it rather than a store.
pub(super) fn mistake(panic: &str) -> Option<&str> {
    const MISTAKES: [&str; 6] =
        ["no such ", " is missing", " is no number", "there is no store", "needs `check`", "takes a number"];
    let (why, place) = panic.lines().next()?.rsplit_once(" (")?;
    (place.contains("src/story/") && MISTAKES.iter().any(|words| why.contains(words))).then_some(why)
}

fn kind(word: &str) -> Kind {
    word.parse().unwrap_or_else(|_| panic!("no such kind of message: {word}"))
}

impl Cluster {
    /// Executes one line of a story.
    pub fn command(&mut self, line: &str) {
        let words = Words(line.split_whitespace().collect());
        if words.get(0).is_none_or(|first| first.starts_with('#')) {
            return;
        }
        let is_known = self.set_up(&words) || self.drive(&words) || self.disturb(&words) || self.request(&words);
        let is_known = is_known || self.request_range(&words) || self.coordinate(&words);
        assert!(is_known, "no such command, or not with these words: {line}");
    }

    /// Executes a command that sets up the cluster, acts as Prophet, or prints state. Returns false for any other.
    fn set_up(&mut self, words: &Words) -> bool {
        match words.word(0) {
            "check" => self.checks = Some(Checks::default()),
            "knob" => self.settings.set(words.word(1), words.number(2)),
            "quiet" | "appends" => self.settings.set(words.word(0), words.number(1)),
            "stores" => (1..=words.number(1)).for_each(|id| self.add(id)),
            "shard" => {
                let absent = words.after("but").map_or(Vec::new(), |place| words.numbers(place));
                self.create_whole(&words.numbers(1), &absent);
            }
            "halves" => self.create_halves(&words.numbers(1)),
            "order" => self.order(words.number(1), words.word(2), words.number(3), words.optional(4)),
            "change" => self.change(words.number(1), words.word(2), words.word(3), words.number(4)),
            "recover" => self.recover(words.number(1), words.word(2)),
            "recover-all" => self.recover_all(words.number(1)),
            "recover-empty" => self.recover_empty(words.number(1)),
            "recover-remnants" => self.recover_orphaned_ranges(words.number(1)),
            "served" => self.serve_keys(words.number(1), ranges::range(words, 2)),
            "seek" => self.seek(words.number(1)),
            "progress" => self.show_progress(words.number(1), words.number(2), words.word(3)),
            "rehearse" => self.show_copy_in_log(words.number(1), words.word(2), words.number(3)),
            "left" => self.show_disk(words.number(1)),
            "rows" => self.show_rows(words.number(1)),
            "routes" => self.show_routes(words.number(1)),
            "peers" => self.input(words.number(1), Input::HealthReport(Ticket(0))),
            "hush" => self.is_hushed = true,
            "loud" => self.is_hushed = false,
            _ => return false,
        }
        true
    }

    /// Executes a command that advances time, delivers messages or runs turns of stores. Returns false for any other.
    fn drive(&mut self, words: &Words) -> bool {
        match words.word(0) {
            "tick" => {
                let stores = words.numbers(2);
                (0..words.number(1)).for_each(|_| stores.iter().for_each(|id| self.tick(*id)));
            }
            "wait" => self.now += words.number(1) * 1_000_000,
            "deliver" => drop(self.deliver(words.optional(1).unwrap_or(WAVES_MAX), &words.until())),
            "run" => self.run(words.number(1), &words.until()),
            "turn" => self.turn_by_hand(words.number(1), words.number(2)),
            "slow" => self.set_pace(words.number(1), Pace::Slow),
            "busy" => self.set_pace(words.number(1), Pace::Busy),
            "quick" => self.set_pace(words.number(1), Pace::Quick),
            "pause" => self.node(words.number(1)).is_paused = true,
            "resume" => self.node(words.number(1)).is_paused = false,
            "heal" => self.heal(),
            _ => return false,
        }
        true
    }

    /// Executes a command that injects a fault. Returns false for any other.
    fn disturb(&mut self, words: &Words) -> bool {
        let other = || StoreId(words.number(2));
        match words.word(0) {
            "cut" => drop(self.network.cut.insert(words.number(1))),
            "mend" => drop(self.network.cut.remove(&words.number(1))),
            "hold" => self.network.hold(words.filter()),
            "delay" => self.network.delay(words.filter()),
            "release" => self.network.release(words.filter()),
            "drop" => self.network.discard(words.filter()),
            "pass" => self.pass(words.filter(), words.optional(4).unwrap_or(1)),
            "record" => self.network.recorded = Some(Vec::new()),
            "duplicate" => self.repeat(Filter::to(words.number(1)), None),
            "repeat" => self.repeat(words.filter(), words.optional(4)),
            "lose" => self.network.lost_chunk = Some(words.number(1) as u32),
            "deaf" => self.network.deaf_from = Some(words.number(1) as u32),
            "hearing" => self.network.deaf_from = None,
            "overtake" => self.network.must_overtake = true,
            "garble" => self.network.garble = Some(Rng::new(words.number(1))),
            "restart" => self.restart(words.number(1)),
            "witness" => self.restart_with(words.number(1), |store| store.make_witness(SHARD)),
            "die" => self.die(words.number(1)),
            "blackout" => self.blackout(words.number(1)),
            "gone" => self.input(words.number(1), Input::StoreExited(other())),
            "unreachable" => self.input(words.number(1), Input::StoreUnreachable(other())),
            "hand-over" => self.input(words.number(1), Input::TransferLeaderships),
            "wind-down" => self.input(words.number(1), Input::RetryLeaderTransfers),
            "free" => self.set_free_bytes(words.number(1), words.number(2)),
            "slack" => self.node(words.number(1)).store.set_reusable_bytes(words.number(2)),
            "flush" => self.node(words.number(1)).store.set_bytes_needed_for_flush(words.number(2)),
            "rot" => self.rot(words.number(1), words.word(2)),
            "fate" => self.set_repair_state(words.number(1), words.word(2), words.word(3)),
            "damage" => self.damage(words.number(1), words.word(2)),
            _ => return false,
        }
        true
    }
}
