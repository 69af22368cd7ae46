//! Checks that a watch receives exactly the applied changes of each key, once and in order.
//!
//! For each key a watch has a *beginning*, the point in the key's history from which it follows changes. It gets a new
//! one after each `read-again`. From a beginning on there is no gap, however often the watch is resumed. A beginning
//! lies after all changes applied before it was requested, and before all changes applied after it was announced. If
//! the watch lists its keys first, the listed value is the value at the beginning.
//!
//! A `read-again` is allowed only if a store may have lost the key's history after the last change that the watch
//! received for it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use matrixkv::types::KeyRange;

pub use super::cluster::changes::Change;
use super::{
    ClusterModel,
    cluster::{changes::Applied, histories::Histories},
};
use crate::show;

/// The number of expected changes that a violation lists.
const SHOWN_MAX: usize = 4;

/// An event of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Heard {
    /// The listing has a key with this version.
    Row(Bytes, u64),
    /// The listing is complete.
    Listed,
    /// A key has changed.
    Key(Bytes, Change),
    /// A range is deleted.
    Range(KeyRange),
    /// The history of a range is lost, so the client must read it again.
    ReadAgain(KeyRange),
}

/// One watch, across all its connections.
#[derive(Clone, Debug)]
pub struct Watched {
    /// The watched keys.
    pub range: KeyRange,
    /// Whether the watch lists its keys first.
    pub lists: bool,
    /// The time of its first request.
    pub asked: Duration,
    /// The time at which the head of the first response arrived.
    pub began: Duration,
    /// Its events, each with the time of its arrival.
    pub heard: Vec<(Duration, Heard)>,
    /// Keys whose changes the trace events do not cover, since they are lost on purpose.
    pub unknown: KeyRange,
}

/// A violation by a watch, with its description.
#[derive(Debug, PartialEq, Eq)]
pub enum Wrong {
    /// An event is wrong.
    Event(String),
    /// An event has not arrived yet.
    Behind(String),
}

/// The position of a watch in the changes of one key.
struct Follower<'a> {
    changes: &'a [Applied],
    lists: bool,
    /// The changes before this index had been applied when the latest beginning was requested.
    earliest: usize,
    /// The possible indexes of the next change, or `None` until the listing has reached this key.
    next: Option<BTreeSet<usize>>,
}

impl Watched {
    /// Checks the events of the watch. It must have received every change that was applied before `due`.
    pub fn check(&self, ClusterModel { rows, histories, .. }: &ClusterModel, due: Duration) -> Result<(), Wrong> {
        // Collect the indexes of each key's events, and of the events that may affect any key.
        let mut of_keys: BTreeMap<_, Vec<usize>> =
            rows.changed_keys(&self.range).map(|key| (key, Vec::new())).collect();
        let mut of_all = Vec::new();
        for (place, (at, heard)) in self.heard.iter().enumerate() {
            let (is_inside, places) = match heard {
                Heard::Row(key, _) | Heard::Key(key, _) => (self.range.contains(key), of_keys.entry(key).or_default()),
                Heard::Range(range) | Heard::ReadAgain(range) => (self.range.covers(range), &mut of_all),
                Heard::Listed => (true, &mut of_all),
            };
            places.push(place);
            if !is_inside {
                return Err(Wrong::Event(format!("at {} it gets {heard:?}, beyond its keys", show::time(*at))));
            }
        }
        let known = of_keys.into_iter().filter(|(key, _)| !self.unknown.contains(key));
        let faults = known.filter_map(|(key, mut places)| {
            places.extend(&of_all);
            places.sort_unstable();
            self.check_key(key, &places, &rows.changes_of(key), histories, due).err()
        });
        faults.min_by_key(|wrong| matches!(wrong, Wrong::Behind(_))).map_or(Ok(()), Err)
    }

    /// Checks the events at the indexes `places`, which are all the events that may affect `key`.
    fn check_key(
        &self,
        key: &Bytes,
        places: &[usize],
        changes: &[Applied],
        histories: &Histories,
        due: Duration,
    ) -> Result<(), Wrong> {
        let earliest = changes.iter().take_while(|applied| applied.at < self.asked).count();
        let mut follower = Follower { changes, lists: self.lists, earliest, next: None };
        follower.begin(self.began);
        for (at, heard) in places.iter().map(|place| &self.heard[*place]) {
            let before = follower.place();
            let fits = match heard {
                Heard::Row(of, version) if of == key => follower.next.is_none() && follower.list(Some(*version), *at),
                Heard::Listed => follower.next.is_some() || follower.list(None, *at),
                Heard::Key(of, change) if of == key => follower.step(*change, *at),
                Heard::Range(range) if range.contains(key) => follower.step(Change::DeleteRange, *at),
                Heard::ReadAgain(range) if range.contains(key) => {
                    follower.earliest = before;
                    follower.begin(*at);
                    let since = changes[..before].last().map_or(self.asked, |last| last.at.max(self.asked));
                    histories.may_be_lost(&KeyRange::of_key(key), since)
                }
                _ => true,
            };
            if !fits {
                let got = match heard {
                    Heard::Row(_, version) => format!("version {version} in its list"),
                    Heard::Key(_, change) => format!("the {change}"),
                    Heard::Range(_) => format!("the {}", Change::DeleteRange),
                    Heard::ReadAgain(_) => "`read-again`, although no store has lost a later change".into(),
                    Heard::Listed => "the end of a list without it".into(),
                };
                let (key, at, around) = (show::bytes(key), show::time(*at), around(changes, before));
                return Err(Wrong::Event(format!("key {key}: at {at} it gets {got}; {around}")));
            }
        }
        let furthest = follower.next.as_ref().and_then(|next| next.last().copied());
        let is_missed = |applied: &Applied| applied.at < due && !applied.is_doubtful;
        match furthest {
            None if !due.is_zero() => Err(Wrong::Behind(format!("key {}: its list has no end", show::bytes(key)))),
            Some(place) if changes[place..].iter().any(is_missed) => {
                Err(Wrong::Behind(format!("key {}: no event has come; {}", show::bytes(key), around(changes, place))))
            }
            _ => Ok(()),
        }
    }
}

/// Describes the change before `place`, and the first changes from there on.
fn around(changes: &[Applied], place: usize) -> String {
    let last = place.checked_sub(1).map_or("no change".into(), |last| changes[last].to_string());
    let due = show::list(changes[place..].iter().take(SHOWN_MAX).map(Applied::to_string));
    format!("it has come to {last}, and the replicas went on with {due}")
}

impl Follower<'_> {
    /// Returns the earliest position that the watch may have.
    fn place(&self) -> usize {
        self.next.as_ref().and_then(|next| next.first().copied()).unwrap_or(self.earliest)
    }

    /// Returns the possible positions of a beginning that is announced at `at`.
    fn beginnings(&self, at: Duration) -> impl Iterator<Item = usize> + use<> {
        let is_done = |applied: &&Applied| applied.at <= at;
        self.earliest..=self.earliest + self.changes[self.earliest..].iter().take_while(is_done).count()
    }

    fn begin(&mut self, at: Duration) {
        self.next = (!self.lists).then(|| self.beginnings(at).collect());
    }

    /// Narrows the position to where a listing may show `version` (`None` for a missing key). Returns false if there is
    /// no such position.
    fn list(&mut self, version: Option<u64>, at: Duration) -> bool {
        let has_version = |place: &usize| {
            let before = &self.changes[..*place];
            let doubtful = before.iter().rev().take_while(|applied| applied.is_doubtful).count();
            let after = |count: usize| count.checked_sub(1).and_then(|last| before[last].change.version());
            (place - doubtful..=*place).any(|count| after(count) == version)
        };
        let next: BTreeSet<_> = self.beginnings(at).filter(has_version).collect();
        self.next = Some(next);
        self.next.as_ref().is_some_and(|next| !next.is_empty())
    }

    /// Advances past `change`. Returns false if it cannot be the next change.
    fn step(&mut self, change: Change, at: Duration) -> bool {
        // If a key changes before the listing has shown it, it was missing at the beginning.
        if self.next.is_none() && !self.list(None, at) {
            return false;
        }
        let mut next = BTreeSet::new();
        for place in self.next.take().into_iter().flatten() {
            let doubtful = self.changes[place..].iter().take_while(|applied| applied.is_doubtful).count();
            let candidates = self.changes.iter().enumerate().skip(place).take(doubtful + 1);
            let is_it = |applied: &Applied| applied.change == change && applied.at <= at;
            next.extend(candidates.filter(|(_, applied)| is_it(applied)).map(|(place, _)| place + 1));
        }
        !self.next.insert(next).is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use matrixkv::types::{Epoch, TraceEvent};

    use super::{Change::*, *};

    /// Checks `heard` against a key with a put, a put, a delete and a put in seconds 1 to 4. The watch is requested
    /// after the first change, and begins before the third. Its events arrive in second 9.
    fn check(lists: bool, heard: &[Heard]) -> Result<(), Wrong> {
        check_after_loss(8, lists, heard)
    }

    /// As `check`, and a replica loses its history in the given `second`.
    fn check_after_loss(second: u64, lists: bool, heard: &[Heard]) -> Result<(), Wrong> {
        let (at, mut histories, places) = (Duration::from_secs, Histories::default(), Vec::from_iter(0..heard.len()));
        histories.on_event(0, at(second), &TraceEvent::RecoveryForced { range: KeyRange::all(), epoch: Epoch::FIRST });
        let applied = |(second, change)| Applied::new(change, at(second), Epoch::FIRST);
        let changes: Vec<_> = (1..).zip([Put(1), Put(2), Delete, Put(4)]).map(applied).collect();
        let heard = heard.iter().map(|heard| (at(9), heard.clone())).collect();
        let (asked, began) = (at(3) / 2, at(5) / 2);
        let watched = Watched { range: KeyRange::all(), lists, asked, began, heard, unknown: KeyRange::all() };
        watched.check_key(&"k".into(), &places, &changes, &histories, at(10))
    }

    fn events(changes: &[Change]) -> Vec<Heard> {
        changes.iter().map(|change| Heard::Key("k".into(), *change)).collect()
    }

    #[test]
    fn each_change_after_the_beginning_comes_once_and_in_order() {
        assert_eq!(check(false, &events(&[Put(2), Delete, Put(4)])), Ok(()));
        assert_eq!(check(false, &events(&[Delete, Put(4)])), Ok(()));
        let wrong: [&[Change]; 5] = [
            &[Put(1), Put(2), Delete, Put(4)],
            &[Put(4)],
            &[Put(2), Put(4)],
            &[Put(2), Put(2), Delete, Put(4)],
            &[Expire, Put(4)],
        ];
        for changes in wrong {
            assert_matches!(check(false, &events(changes)), Err(Wrong::Event(_)), "{changes:?}");
        }
        assert_matches!(check(false, &events(&[Put(2), Delete])), Err(Wrong::Behind(_)));
    }

    #[test]
    fn a_list_and_a_read_again_are_beginnings() {
        let row = |version| vec![Heard::Row("k".into(), version), Heard::Listed];
        assert_eq!(check(true, &[row(2), events(&[Delete, Put(4)])].concat()), Ok(()));
        assert_eq!(check(true, &[events(&[Put(4)]), vec![Heard::Listed]].concat()), Ok(()));
        assert!(check(true, &[row(1), events(&[Delete, Put(4)])].concat()).is_err(), "a gap after the list");
        let again = vec![Heard::ReadAgain(KeyRange::all())];
        assert_eq!(check(true, &[row(1), again.clone(), row(4)].concat()), Ok(()));
        assert!(check(true, &[row(4), again.clone(), row(2)].concat()).is_err(), "the second list is older");
        assert_eq!(check(false, &[events(&[Put(2)]), again.clone()].concat()), Ok(()));
        let needless = [events(&[Put(2), Delete, Put(4)]), again].concat();
        assert!(check_after_loss(3, false, &needless).is_err(), "the watch was past the loss");
    }
}
