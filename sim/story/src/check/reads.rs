//! Checks linearizability and durability against the [sequential model](super::cluster::Rows). Each read, scan,
//! export and backup must match the model at some point during its request. An acknowledged write is in the model
//! exactly once, a refused write never, and any other write at most once.
//!
//! The model is built from the nodes' own trace events, so the client history is still checked as independent evidence.
//! That check also covers the keys of a shard that has lost its quorum, which this one skips.

use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

use bytes::Bytes;
use matrixkv::types::KeyRange;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    ClusterModel, Invariant, Past, Violation,
    cluster::changes::{Applied, Change, Content},
};
use crate::{history::Outcome, show};

/// A read of some keys.
#[derive(Clone, Debug)]
pub struct Read {
    /// A description of the request.
    pub what: String,
    /// The invariant that a wrong result violates.
    pub invariant: Invariant,
    /// The interval from the request to the response.
    pub during: RangeInclusive<Duration>,
    /// The keys that the read covers.
    pub range: KeyRange,
    /// Whether all these keys are read atomically. If so, they are in one shard.
    pub is_one_moment: bool,
    /// The hash of each value that was found, and whether it has a TTL, if the response shows that.
    rows: BTreeMap<Bytes, (u64, Option<bool>)>,
}

impl Read {
    /// Creates a read of `range` that has found no rows yet.
    pub fn new(what: String, during: RangeInclusive<Duration>, range: KeyRange) -> Read {
        Read { what, invariant: Invariant::Linearizable, during, range, is_one_moment: false, rows: BTreeMap::new() }
    }

    /// Creates a read of one key.
    pub fn of_key(what: String, during: RangeInclusive<Duration>, key: &[u8], value: Option<&[u8]>) -> Read {
        let mut read = Read::new(what, during, KeyRange::of_key(key));
        value.into_iter().for_each(|value| read.found(key, value));
        read
    }

    /// Records a row that the read returned.
    pub fn found(&mut self, key: &[u8], value: &[u8]) {
        self.found_with_ttl(key, value, None);
    }

    /// Records a row that the read returned, and whether it has a TTL, if the response shows that.
    pub fn found_with_ttl(&mut self, key: &[u8], value: &[u8], has_ttl: Option<bool>) {
        self.rows.insert(Bytes::copy_from_slice(key), (xxh3_64(value), has_ttl));
    }
}

/// A write of a value that is unique among the writes of its key.
#[derive(Clone, Debug)]
pub struct Write {
    key: Bytes,
    hash: u64,
    outcome: Outcome,
    ended: Duration,
}

impl Write {
    /// Creates a write whose client stopped waiting at `ended`.
    pub fn new(key: &[u8], value: &[u8], outcome: Outcome, ended: Duration) -> Write {
        Write { key: Bytes::copy_from_slice(key), hash: xxh3_64(value), outcome, ended }
    }
}

/// The reads and writes of a run. They are checked at its end, once all changes of transactions have been applied.
#[derive(Default)]
pub struct Requests {
    reads: Vec<Read>,
    writes: Vec<Write>,
    /// For each key, the interval in which each range deletion that covers it may take effect. `None` stands for a
    /// refused deletion.
    deletions: BTreeMap<Bytes, Vec<Option<RangeInclusive<Duration>>>>,
    /// The time at which the last range deletion request ended.
    deleted_until: Duration,
}

type Spans = Vec<RangeInclusive<Duration>>;

/// The model, with a cache of each key's changes in order.
struct Model<'a> {
    cluster: &'a ClusterModel,
    /// Keys whose changes are lost on purpose.
    unknown: &'a KeyRange,
    ordered: BTreeMap<Bytes, Vec<Applied>>,
}

impl Requests {
    /// Records a client's read.
    pub fn note_read(&mut self, read: Read) {
        self.reads.push(read);
    }

    /// Records a client's attempt to write a key.
    pub fn note_write(&mut self, write: Write) {
        self.writes.push(write);
    }

    /// Records a client's attempt to delete a range that contains `keys`.
    pub fn note_deletion(&mut self, keys: &[String], asked: Duration, ended: Duration, outcome: Outcome) {
        use Outcome::{Done, Failed};
        let during = (outcome != Failed).then_some(asked..=if outcome == Done { ended } else { Duration::MAX });
        keys.iter().for_each(|key| self.deletions.entry(key.clone().into()).or_default().push(during.clone()));
        self.deleted_until = ended;
    }

    /// Returns a violation for each request that the model cannot explain, in order of time. The keys in `unknown` are
    /// not checked.
    pub fn check(&self, cluster: &ClusterModel, unknown: &KeyRange) -> Vec<Violation> {
        let mut model = Model { cluster, unknown, ordered: BTreeMap::new() };
        let mut wrong = Vec::new();
        // If the cluster was restored from snapshots, the client history starts earlier than the model. Skip that part.
        for read in self.reads.iter().filter(|read| *read.during.start() >= cluster.skew_ended) {
            if let Err(why) = model.check_read(read) {
                let (what, asked) = (&read.what, show::time(*read.during.start()));
                wrong.push(Violation::new(read.invariant, *read.during.end(), format!("{what} from {asked} on {why}")));
            }
        }
        let writes = self.writes.iter().filter(|write| write.ended >= cluster.skew_ended);
        wrong.extend(writes.filter_map(|write| model.check_write(write)));
        for (key, asked) in &self.deletions {
            wrong.extend(model.check_deletions(key, asked.iter().flatten().collect(), self.deleted_until));
        }
        wrong.sort_by_key(|violation| violation.at);
        wrong
    }
}

impl Model<'_> {
    fn of_key(&mut self, key: &Bytes) -> Option<&[Applied]> {
        let rows = &self.cluster.rows;
        let is_known = match self.cluster.intents.past {
            Past::Known => true,
            Past::Unknown => rows.changed_keys(&KeyRange::of_key(key)).next().is_some(),
            Past::Skewed | Past::Diverged | Past::Forked => false,
        };
        if !is_known || self.unknown.contains(key) || rows.was_recovered(key) {
            return None;
        }
        Some(self.ordered.entry(key.clone()).or_insert_with(|| rows.changes_of(key)))
    }

    fn check_read(&mut self, read: &Read) -> Result<(), String> {
        let mut moments = vec![read.during.clone()];
        let missing = self.cluster.rows.changed_keys(&read.range).filter(|key| !read.rows.contains_key(*key));
        for key in read.rows.keys().chain(missing) {
            let (found, Some(changes)) = (read.rows.get(key).copied(), self.of_key(key)) else { continue };
            let (found, has_ttl) = (found.map(|(hash, _)| hash), found.and_then(|(_, has_ttl)| has_ttl));
            let spans = spans(changes, found, has_ttl);
            if overlap(&spans, std::slice::from_ref(&read.during)).is_empty() {
                let ttl = has_ttl.map_or("", |has_ttl| if has_ttl { "; it shows a TTL" } else { "; it shows no TTL" });
                return Err(explain(key, changes, found, *read.during.start()) + ttl);
            }
            if read.is_one_moment {
                moments = overlap(&spans, &moments);
            }
            if moments.is_empty() {
                return Err(format!("has key {} of another moment than the keys before it", show::bytes(key)));
            }
        }
        Ok(())
    }

    /// Checks that each range deletion applied to `key` up to `until` matches a different one of the `open` requests.
    fn check_deletions(
        &mut self,
        key: &Bytes,
        mut open: Vec<&RangeInclusive<Duration>>,
        until: Duration,
    ) -> Option<Violation> {
        open.sort_by_key(|during| *during.end());
        let mut deletions = self.of_key(key)?.iter().filter(|one| one.change == Change::DeleteRange && one.at <= until);
        let mut take = |at| open.iter().position(|during| during.contains(&at)).map(|place| open.remove(place));
        let at = deletions.find(|one| take(one.at).is_none())?.at;
        let why = format!("a deletion of a range with key {} is applied twice, or after its refusal", show::bytes(key));
        Some(Violation::new(Invariant::Linearizable, at, why))
    }

    fn check_write(&mut self, Write { key, hash, outcome, ended }: &Write) -> Option<Violation> {
        let changes = self.of_key(key)?.iter().filter(|applied| applied.content.hash == Some(*hash));
        let times: Vec<_> = changes.map(|applied| applied.at).collect();
        let (invariant, what) = match (outcome, times.len()) {
            (Outcome::Done, 0) => (Invariant::Durable, "was acknowledged, and is never applied"),
            (Outcome::Failed, 1..) => (Invariant::Linearizable, "was refused, and is applied"),
            (_, 2..) => (Invariant::Linearizable, "is applied more than once"),
            _ => return None,
        };
        let at = times.last().map_or(*ended, |last| *last.max(ended));
        let times = times.into_iter().map(|at| format!(", at {}", show::time(at))).collect::<String>();
        let (key, ended) = (show::bytes(key), show::time(*ended));
        Some(Violation::new(invariant, at, format!("the write of key {key} that ended at {ended} {what}{times}")))
    }
}

/// Returns the intervals in which a read may find the value with the hash `found`, or no value if that is `None`.
fn spans(changes: &[Applied], found: Option<u64>, has_ttl: Option<bool>) -> Spans {
    let states = [(Duration::ZERO, Content::default())].into_iter();
    let states = states.chain(changes.iter().map(|applied| (applied.at, applied.content)));
    let ends = changes.iter().map(|next| next.at).chain([Duration::MAX]);
    // A read hides an expired value before a change removes it. The client history shows whether it did so too early.
    let is_hidden = |content: &Content| found.is_none() && content.has_ttl;
    let fits = |content: &Content| content.hash == found && has_ttl != Some(!content.has_ttl) || is_hidden(content);
    let span = |((at, content), end): ((Duration, Content), Duration)| {
        if content.is_of_transaction { Duration::ZERO..=end } else { at..=end }
    };
    states.zip(ends).filter(|((_, content), _)| fits(content)).map(span).collect()
}

fn overlap(these: &[RangeInclusive<Duration>], those: &[RangeInclusive<Duration>]) -> Spans {
    let pairs = these.iter().flat_map(|this| those.iter().map(move |that| (this, that)));
    let common = pairs.map(|(this, that)| *this.start().max(that.start())..=*this.end().min(that.end()));
    let mut common: Spans = common.filter(|span| !span.is_empty()).collect();
    common.dedup();
    common
}

fn explain(key: &[u8], changes: &[Applied], found: Option<u64>, asked: Duration) -> String {
    let last = changes.iter().rfind(|applied| applied.at < asked).map_or("none".into(), Applied::to_string);
    let has = match changes.iter().find(|applied| found.is_some() && applied.content.hash == found) {
        Some(applied) => format!("has the value of {applied} for"),
        None if found.is_some() => "has a value that was never written to".into(),
        None => "lacks".into(),
    };
    format!("{has} key {}, whose last change before was {last}", show::bytes(key))
}

#[cfg(test)]
mod tests {
    use matrixkv::types::{RowChange, TracedRowSummary};

    use super::*;
    use crate::check::fixtures::*;

    const fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// `a` is 1 from second 10 on, 2 from 30 on, and deleted at 50. `b` is 1 from 20 on, and 1 again from 40 on.
    fn check(requests: Requests) -> Option<String> {
        let mut model = ClusterModel::default();
        let writes = [("a", Some("1")), ("b", Some("1")), ("a", Some("2")), ("b", Some("1")), ("a", None)];
        for (index, (key, value)) in (1..).zip(writes) {
            let row = |version| TracedRowSummary { version, ..NO_ROW };
            let write = change(WRITE, 0, row(Some(0)), row(value.map(|_| index)));
            let value_hash = value.map(|value| xxh3_64(value.as_bytes()));
            let event = changed(SHARD, 1, index, RowChange { key: key.into(), value_hash, ..write });
            model.on_event(0, secs(10 * index), &event);
        }
        requests.check(&model, &KeyRange::of_key(b"unknown")).pop().map(|violation| violation.message)
    }

    fn read(from: u64, until: u64, is_one_moment: bool, rows: &[(&str, &str)]) -> Option<String> {
        let mut read = Read { is_one_moment, ..Read::new("a scan".into(), secs(from)..=secs(until), KeyRange::all()) };
        rows.iter().for_each(|(key, value)| read.found(key.as_bytes(), value.as_bytes()));
        check(Requests { reads: vec![read], ..Requests::default() })
    }

    #[test]
    fn a_read_equals_the_model_at_a_point_within_its_request() {
        assert_eq!(read(21, 22, true, &[("a", "1"), ("b", "1")]), None);
        assert_eq!(read(51, 52, true, &[("b", "1")]), None);
        assert!(read(31, 32, false, &[("a", "1"), ("b", "1")]).unwrap().contains("the value of the put of version 1"));
        assert!(read(21, 22, false, &[("a", "2"), ("b", "1")]).unwrap().contains("the value of the put of version 3"));
        assert!(read(21, 22, false, &[("a", "1")]).unwrap().contains("lacks key \"b\""));
        assert!(read(1, 2, false, &[("c", "1")]).unwrap().contains("never written"));
    }

    #[test]
    fn a_read_shows_no_ttl_that_was_not_written() {
        let read = |has_ttl| {
            let mut read = Read::new("an event".into(), secs(11)..=secs(12), KeyRange::of_key(b"a"));
            read.found_with_ttl(b"a", b"1", Some(has_ttl));
            check(Requests { reads: vec![read], ..Requests::default() })
        };
        assert_eq!(read(false), None);
        assert!(read(true).unwrap().contains("it shows a TTL"));
    }

    #[test]
    fn the_keys_of_an_export_are_of_one_moment() {
        assert_eq!(read(11, 35, false, &[("a", "2")]), None);
        assert!(read(11, 35, true, &[("a", "2")]).unwrap().contains("of another moment"));
    }

    #[test]
    fn a_write_is_applied_as_often_as_its_outcome_allows() {
        let write = |key: &str, value: &str, outcome| {
            let writes = vec![Write::new(key.as_bytes(), value.as_bytes(), outcome, secs(60))];
            check(Requests { writes, ..Requests::default() }).unwrap_or_default()
        };
        assert_eq!([write("a", "2", Outcome::Done), write("a", "3", Outcome::Unknown)], ["", ""]);
        assert!(write("a", "3", Outcome::Done).contains("never applied"));
        assert!(write("a", "2", Outcome::Failed).contains("was refused"));
        assert!(write("b", "1", Outcome::Unknown).contains("more than once"));
    }
}
