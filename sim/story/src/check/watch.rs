//! The events of each key are exactly its applied changes, once and in order.
//!
//! A watch has a *beginning* for each key: its own, and another one after each `read-again`. From there on it has no
//! gap, however often it is resumed. A beginning lies after all changes that were applied before it was asked for, and
//! before all that were applied after it was announced. With a list, the listed value is that of the beginning.
//!
//! A key is read again only if a store may have lost its history after the last change that the watch has of it.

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

/// Events and changes that a violation shows, up to the wrong one.
const SHOWN_MAX: usize = 4;

/// An event of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Heard {
    /// The list has a key with this version.
    Row(Bytes, u64),
    /// The list is complete.
    Listed,
    /// A key has changed.
    Key(Bytes, Change),
    /// A range is deleted.
    Range(KeyRange),
    /// The history of a range is gone.
    ReadAgain(KeyRange),
}

/// A watch, over all its connections.
#[derive(Clone, Debug)]
pub struct Watched {
    /// Its keys.
    pub range: KeyRange,
    /// Whether it lists them first.
    pub lists: bool,
    /// The time of its first request.
    pub asked: Duration,
    /// The time of the first answer's head.
    pub began: Duration,
    /// Its events, each with the time of its arrival.
    pub heard: Vec<(Duration, Heard)>,
    /// Keys whose changes the facts do not know, since they are lost on purpose.
    pub unknown: KeyRange,
}

/// The fault of a watch, in words.
#[derive(Debug, PartialEq, Eq)]
pub enum Wrong {
    /// An event is wrong.
    Event(String),
    /// An event has not come yet.
    Behind(String),
}

/// The watch of one key.
struct Follower<'a> {
    changes: &'a [Applied],
    lists: bool,
    /// The changes before this place were over when the last beginning was asked for.
    earliest: usize,
    /// The places of the change that may come next; none while the list has not come to this key.
    next: Option<BTreeSet<usize>>,
}

impl Watched {
    /// The fault in its events, if there is one. It must have all changes that were applied before `due`.
    pub fn judge(&self, ClusterModel { changes, histories, .. }: &ClusterModel, due: Duration) -> Result<(), Wrong> {
        // The places of the events of each key, and of those that may concern any key.
        let mut of_keys: BTreeMap<_, Vec<usize>> = changes.keys(&self.range).map(|key| (key, Vec::new())).collect();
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
            self.judge_key(key, &places, &changes.of_key(key), histories, due).err()
        });
        faults.min_by_key(|wrong| matches!(wrong, Wrong::Behind(_))).map_or(Ok(()), Err)
    }

    /// Judges the events at `places`, which are all that concern `key`.
    fn judge_key(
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

/// The change before a place and those from there on, in words.
fn around(changes: &[Applied], place: usize) -> String {
    let describe = |Applied { change, at, .. }: &Applied| format!("the {change} at {}", show::time(*at));
    let last = place.checked_sub(1).map_or("no change".into(), |last| describe(&changes[last]));
    let due = show::list(changes[place..].iter().take(SHOWN_MAX).map(describe));
    format!("it has come to {last}, and the replicas went on with {}", if due.is_empty() { "nothing" } else { &due })
}

impl Follower<'_> {
    /// The first place at which it may stand.
    fn place(&self) -> usize {
        self.next.as_ref().and_then(|next| next.first().copied()).unwrap_or(self.earliest)
    }

    /// The places at which a beginning may lie that is known at `at`.
    fn beginnings(&self, at: Duration) -> impl Iterator<Item = usize> + use<> {
        let is_done = |applied: &&Applied| applied.at <= at;
        self.earliest..=self.earliest + self.changes[self.earliest..].iter().take_while(is_done).count()
    }

    fn begin(&mut self, at: Duration) {
        self.next = (!self.lists).then(|| self.beginnings(at).collect());
    }

    /// Whether a list may show this version of the key, or none.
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

    /// Whether this change may come next.
    fn step(&mut self, change: Change, at: Duration) -> bool {
        // A key that changes before the end of the list was missing in it.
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

    /// The key has a put, a put, a delete and a put, in the seconds 1 to 4. The watch is asked for after the first one,
    /// and begins before the third one. Its events arrive in second 9.
    fn judge(lists: bool, heard: &[Heard]) -> Result<(), Wrong> {
        judge_after_loss(8, lists, heard)
    }

    /// The same, where a replica loses its history in this second.
    fn judge_after_loss(second: u64, lists: bool, heard: &[Heard]) -> Result<(), Wrong> {
        let (at, mut histories, places) = (Duration::from_secs, Histories::default(), Vec::from_iter(0..heard.len()));
        histories.fact(0, at(second), &TraceEvent::RecoveryForced { range: KeyRange::all(), epoch: Epoch::FIRST });
        let applied =
            |(second, change)| Applied { change, at: at(second), is_doubtful: false, content: Default::default() };
        let changes: Vec<_> = (1..).zip([Put(1), Put(2), Delete, Put(4)]).map(applied).collect();
        let heard = heard.iter().map(|heard| (at(9), heard.clone())).collect();
        let (asked, began) = (at(3) / 2, at(5) / 2);
        let watched = Watched { range: KeyRange::all(), lists, asked, began, heard, unknown: KeyRange::all() };
        watched.judge_key(&"k".into(), &places, &changes, &histories, at(10))
    }

    fn events(changes: &[Change]) -> Vec<Heard> {
        changes.iter().map(|change| Heard::Key("k".into(), *change)).collect()
    }

    #[test]
    fn each_change_after_the_beginning_comes_once_and_in_order() {
        assert_eq!(judge(false, &events(&[Put(2), Delete, Put(4)])), Ok(()));
        assert_eq!(judge(false, &events(&[Delete, Put(4)])), Ok(()));
        let wrong: [&[Change]; 5] = [
            &[Put(1), Put(2), Delete, Put(4)],
            &[Put(4)],
            &[Put(2), Put(4)],
            &[Put(2), Put(2), Delete, Put(4)],
            &[Expire, Put(4)],
        ];
        for changes in wrong {
            assert_matches!(judge(false, &events(changes)), Err(Wrong::Event(_)), "{changes:?}");
        }
        assert_matches!(judge(false, &events(&[Put(2), Delete])), Err(Wrong::Behind(_)));
    }

    #[test]
    fn a_list_and_a_read_again_are_beginnings() {
        let row = |version| vec![Heard::Row("k".into(), version), Heard::Listed];
        assert_eq!(judge(true, &[row(2), events(&[Delete, Put(4)])].concat()), Ok(()));
        assert_eq!(judge(true, &[events(&[Put(4)]), vec![Heard::Listed]].concat()), Ok(()));
        assert!(judge(true, &[row(1), events(&[Delete, Put(4)])].concat()).is_err(), "a gap after the list");
        let again = vec![Heard::ReadAgain(KeyRange::all())];
        assert_eq!(judge(true, &[row(1), again.clone(), row(4)].concat()), Ok(()));
        assert!(judge(true, &[row(4), again.clone(), row(2)].concat()).is_err(), "the second list is older");
        assert_eq!(judge(false, &[events(&[Put(2)]), again.clone()].concat()), Ok(()));
        let needless = [events(&[Put(2), Delete, Put(4)]), again].concat();
        assert!(judge_after_loss(3, false, &needless).is_err(), "the watch was past the loss");
    }
}
