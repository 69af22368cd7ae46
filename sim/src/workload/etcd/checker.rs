//! Checks the history of a keyspace. Revisions give a total order, so no search is needed: the log is replayed into the
//! model, and each response is compared with the model at its revision. Revisions that were compacted before any
//! watcher received them are not checked, and the model resumes from the next read of all keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    time::Duration,
};

use matrixkv::etcd_layer::proto::{Event, RangeRequest, TxnResponse, WatchCreateRequest};
use matrixkv_etcd_sim::model::{self, Keys};

use super::{
    history::{
        Call, History, KeyState, Lease, Observation, Restore, Revision, Watch, is_unknown, revision_of,
        revision_of_event,
    },
    requests::all_keys,
};
use crate::{
    check::{Invariant, model::FastClocks},
    show,
};

/// Longer values are truncated in error messages.
const WORD_BYTES_MAX: usize = 80;
/// Nodes count whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);

/// Checks `history`, and fails with the first violation. `retention` is that of automatic compaction, or zero if it is
/// off.
pub fn check(history: &History, clocks: &FastClocks, retention: Duration) -> Result<(), (Invariant, String)> {
    let checker = Checker { history, clocks, retention, states: replay(history) };
    let of = |invariant| move |why| (invariant, why);
    history.watches.iter().try_for_each(|watch| checker.watch(watch)).map_err(of(Invariant::Watch))?;
    history.leases.iter().try_for_each(|(id, lease)| checker.lease(*id, lease)).map_err(of(Invariant::Keys))?;
    history.calls.iter().try_for_each(|call| checker.call(call)).map_err(of(Invariant::Transactions))?;
    checker.causes()?;
    history.observations.iter().try_for_each(|it| checker.observation(it)).map_err(of(Invariant::Transactions))?;
    history.restore.iter().try_for_each(|restore| checker.restore(restore)).map_err(of(Invariant::Backup))?;
    history.prefix_restores.iter().try_for_each(|restore| restore.check()).map_err(of(Invariant::Backup))?;
    checker.compactions().map_err(of(Invariant::Answer))?;
    history.invalid_response.clone().map_or(Ok(()), Err).map_err(of(Invariant::Answer))
}

/// Replays the log, and returns the keys at each revision for which they are known.
fn replay(history: &History) -> BTreeMap<i64, Keys> {
    let mut snapshots = BTreeMap::from([(1, Keys::new())]);
    for call in history.calls.iter().filter(|call| range_of(call) == Some(&all_keys())) {
        let Ok(response) = &call.outcome else { continue };
        let kvs = response.responses.iter().flat_map(|op| &op.response_range).flat_map(|range| &range.kvs);
        let keys = kvs.map(|kv| (kv.key.clone(), kv.clone())).collect();
        snapshots.entry(revision_of(&response.header)).or_insert(keys);
    }
    if let Some(Restore { revision, keys: Some(keys), .. }) = &history.restore {
        snapshots.insert(*revision, keys.clone());
    }
    let mut states: BTreeMap<i64, Keys> = BTreeMap::new();
    for revision in BTreeSet::from_iter(history.log.keys().chain(snapshots.keys()).copied()) {
        if let Some((before, logged)) = states.get(&(revision - 1)).zip(history.log.get(&revision)) {
            let mut keys = before.clone();
            logged.events.iter().for_each(|event| model::apply(&mut keys, event));
            states.insert(revision, keys);
        } else if let Some(keys) = snapshots.remove(&revision) {
            states.insert(revision, keys);
        }
    }
    states
}

/// Returns the request of a call that consists of a single range read.
fn range_of(call: &Call) -> Option<&RangeRequest> {
    let [op] = &call.request.success[..] else { return None };
    op.request_range.as_ref().filter(|_| call.request.compare.is_empty())
}

struct Checker<'a> {
    history: &'a History,
    clocks: &'a FastClocks,
    retention: Duration,
    states: BTreeMap<i64, Keys>,
}

impl Checker<'_> {
    /// Checks that an acknowledged call took effect after every revision seen before it was sent, and that its response
    /// matches the model at its revision.
    fn call(&self, call: &Call) -> Result<(), String> {
        let Ok(response) = &call.outcome else { return Ok(()) };
        let (revision, is_write) = (revision_of(&response.header), model::has_written(response));
        let wrong = |why: String| {
            let (request, sent) = (brief(&call.request), show::time(call.sent));
            Err(format!("{request}, sent at {sent}, is answered at revision {revision}, {why}"))
        };
        let before = revision - i64::from(is_write);
        if before < call.newest.max(1) && !range_of(call).is_some_and(|range| range.serializable) {
            return wrong(format!("and a client had heard of revision {} before", call.newest));
        }
        let old = range_of(call).map(|range| range.revision).filter(|old| *old > 0);
        if old.is_some_and(|old| old < call.compacted) {
            return wrong(format!("after a compaction to {}", call.compacted));
        }
        let Some(keys) = self.states.get(&old.unwrap_or(before)) else { return Ok(()) };
        let (expected, events) = model::execute(keys, &call.request, revision);
        let response = model::without_headers(response.clone());
        if response != expected {
            return wrong(format!("with {}, and the model has {}", brief(&response), brief(&expected)));
        }
        match self.history.log.get(&revision) {
            Some(logged) if is_write && logged.events != events => wrong(format!("which is {}", brief(&logged.events))),
            _ => Ok(()),
        }
    }

    /// Checks that each revision has its own cause: an acknowledged write, the end of a lease, the restore of a
    /// prefix, or a write with an unknown outcome. This shows that no rejected write took effect, and that no write
    /// took effect twice.
    fn causes(&self) -> Result<(), (Invariant, String)> {
        let History { calls, log, leases, prefix_restores, .. } = self.history;
        let mut acknowledged = BTreeSet::new();
        let writes = calls.iter().flat_map(|call| &call.outcome).filter(|response| model::has_written(response));
        for revision in writes.map(|response| revision_of(&response.header)) {
            if !acknowledged.insert(revision) {
                return Err((Invariant::Transactions, format!("two writes are acknowledged as revision {revision}")));
            }
        }
        let unknown: Vec<_> = calls.iter().filter(|call| call.outcome.as_ref().is_err_and(is_unknown)).collect();
        let mut matching = Matching::default();
        for (&revision, logged) in log.iter().filter(|(revision, _)| !acknowledged.contains(revision)) {
            let Some(before) = self.states.get(&(revision - 1)) else { continue };
            let lease = ended_lease(before, logged, revision).and_then(|id| leases.get_key_value(&id));
            let early = lease.map(|(id, lease)| self.may_end(*id, lease, logged.received));
            if early == Some(Ok(())) || prefix_restores.iter().any(|it| it.explains(revision, &logged.events)) {
                continue;
            }
            let fits = |call: &Call| {
                call.newest < revision && model::execute(before, &call.request, revision).1 == logged.events
            };
            if matching.add(revision, (0..unknown.len()).filter(|call| fits(unknown[*call])).collect()) {
                continue;
            }
            let what = format!("revision {revision} is {}", brief(&logged.events));
            return Err(match early {
                Some(Err(why)) => (Invariant::Keys, format!("{why}: {what}")),
                _ => (Invariant::Transactions, format!("{what}, of a write that was refused, or has happened before")),
            });
        }
        Ok(())
    }

    fn lease(&self, id: i64, lease: &Lease) -> Result<(), String> {
        if let Some(missed) = lease.missed {
            self.may_end(id, lease, missed)?;
        }
        for (revision, listed) in &lease.listed {
            let Some(keys) = self.states.get(revision) else { continue };
            if !keys.values().filter(|kv| kv.lease == id).map(|kv| &kv.key).eq(listed) {
                return Err(format!("lease {id} is said to have the keys {listed:?} at revision {revision}"));
            }
        }
        let Some(gone) = lease.gone_at_revision else { return Ok(()) };
        // A restore brings leases back.
        let restored =
            self.history.restore.as_ref().map(|restore| restore.revision).filter(|restored| *restored > gone);
        match self
            .states
            .range(gone..restored.unwrap_or(i64::MAX))
            .find(|(_, keys)| keys.values().any(|kv| kv.lease == id))
        {
            Some((revision, _)) => Err(format!("lease {id} is revoked by revision {gone}, and has keys at {revision}")),
            None => Ok(()),
        }
    }

    /// Checks that the lease may have ended by `at`. A keep-alive that was confirmed only later counts too.
    fn may_end(&self, id: i64, lease: &Lease, at: Duration) -> Result<(), String> {
        if lease.revoked.is_some_and(|revoked| revoked <= at) {
            return Ok(());
        }
        let mut renewals = &lease.renewals[..];
        if let Some(restore) = &self.history.restore
            && renewals.first().is_some_and(|(granted, _)| *granted <= restore.ended)
        {
            // A restore ends the leases that its backup lacks. A backup that has a key of the lease has its grant too,
            // but perhaps none of its keep-alives.
            let is_restored = restore.keys.iter().flatten().any(|(_, kv)| kv.lease == id);
            renewals = &renewals[..usize::from(is_restored)];
        }
        let Some((sent, ttl)) = renewals.iter().find(|(sent, ttl)| !self.may_have_passed(*ttl, *sent, at)) else {
            return Ok(());
        };
        let [at, sent, ttl] = [at, *sent, *ttl].map(show::time);
        Err(format!("lease {id} has ended by {at}, and a request of {sent} has renewed it for {ttl}"))
    }

    /// Checks that a reported leader is the oldest candidate and has its current value, and that an acknowledged
    /// unlock, proclamation or resignation took effect.
    fn observation(&self, seen: &Observation) -> Result<(), String> {
        let fits = |keys: &Keys| match &seen.state {
            KeyState::Leads(name) => {
                let prefix = [&name[..], b"/"].concat();
                let oldest = keys.values().filter(|kv| kv.key.starts_with(&prefix)).min_by_key(|kv| kv.create_revision);
                oldest.is_some_and(|kv| kv.key == seen.key)
            }
            KeyState::Has(value) => keys.get(&seen.key).map(|kv| &kv.value) == value.as_ref(),
        };
        if seen.revision >= seen.newest && self.states.get(&seen.revision).is_none_or(fits) {
            return Ok(());
        }
        Err(format!("the log contradicts a response about a lock or an election: {seen:?}"))
    }

    /// Checks that the restored keys equal those of a single revision that the backup may have captured.
    fn restore(&self, Restore { backed_up, revision, keys, .. }: &Restore) -> Result<(), String> {
        let Some(keys) = keys else { return Ok(()) };
        if backed_up.clone().any(|moment| self.states.get(&moment).is_none_or(|then| then == keys)) {
            return Ok(());
        }
        Err(format!("a backup of the revisions {backed_up:?} is restored as revision {revision}, with {}", brief(keys)))
    }

    /// Returns whether any node's clock may have advanced by `span` between `from` and `until`.
    fn may_have_passed(&self, span: Duration, from: Duration, until: Duration) -> bool {
        from + span <= until + self.clocks.gain(from, until) + ROUNDING
    }

    /// Checks that a revision is compacted only at a client's request, or after it has been superseded for the
    /// retention time.
    fn compactions(&self) -> Result<(), String> {
        let History { calls, compactions, called_compacted, .. } = self.history;
        for &(revision, at) in called_compacted {
            let is_no_later = |response: &TxnResponse| revision_of(&response.header) <= revision;
            let current = calls.iter().filter(|call| !range_of(call).is_some_and(|range| range.serializable));
            let current = current.filter(|call| call.outcome.as_ref().is_ok_and(is_no_later));
            let current_at = current.map(|call| call.sent).max().unwrap_or_default();
            let is_old = !self.retention.is_zero() && self.may_have_passed(self.retention, current_at, at);
            if !is_old && !compactions.iter().any(|(to, sent)| *to > revision && *sent <= at) {
                let [at, current_at] = [at, current_at].map(show::time);
                return Err(format!("revision {revision} is compacted at {at}, and had no successor at {current_at}"));
            }
        }
        Ok(())
    }

    /// Checks that each response has exactly the events since the previous response, up to its own last event or, for a
    /// progress notification, up to its revision.
    fn watch(&self, Watch { node, sent, request, responses }: &Watch) -> Result<(), String> {
        let wrong =
            |why: String| Err(format!("{}, sent to node{node} at {}, gets {why}", brief(request), show::time(*sent)));
        // The revision at which a restored keyspace continues has no events, and a watch may start there.
        let restored = self.history.restore.as_ref().map(|restore| restore.revision);
        let mut next = request.start_revision + i64::from(restored == Some(request.start_revision));
        for response in responses {
            let revisions: Vec<_> = response.events.iter().map(revision_of_event).collect();
            let last = revisions.last().copied().unwrap_or(revision_of(&response.header));
            let what = match revisions[..] {
                [] => format!("progress to revision {last}"),
                _ => format!("events of the revisions {revisions:?}"),
            };
            let goes_back = last < next - 1 && next > request.start_revision;
            if goes_back || !revisions.is_sorted() || revisions.first().is_some_and(|first| *first < next) {
                return wrong(format!("{what} after revision {}", next - 1));
            }
            let logged = self.history.log.range(next..(last + 1).max(next));
            if is_of_whole_log(request) && logged.clone().count() as i64 != (last + 1 - next).max(0) {
                return wrong(format!("{what} without all revisions since {next}"));
            }
            for (&revision, logged) in logged {
                let received: Vec<_> = response.events.iter().filter(|it| revision_of_event(it) == revision).collect();
                let expected: Vec<_> = logged.events.iter().filter_map(|event| as_watched(request, event)).collect();
                if !expected.iter().eq(received.iter().copied()) {
                    return wrong(format!("{what} with {} in place of {}", brief(&received), brief(&expected)));
                }
            }
            next = next.max(last + 1);
        }
        Ok(())
    }
}

/// Returns whether the watch receives all events, with their previous values.
pub fn is_of_whole_log(request: &WatchCreateRequest) -> bool {
    let all = all_keys();
    request.key == all.key && request.range_end == all.range_end && request.prev_kv && request.filters.is_empty()
}

/// Returns `event` as the watch should receive it, or `None` if the watch excludes it.
fn as_watched(request: &WatchCreateRequest, event: &Event) -> Option<Event> {
    let is_within = model::is_within(&event.kv.as_ref()?.key, &request.key, &request.range_end);
    let prev_kv = event.prev_kv.clone().filter(|_| request.prev_kv);
    (is_within && !request.filters.contains(&event.kind)).then(|| Event { prev_kv, ..event.clone() })
}

/// Returns the lease whose keys the revision deletes, if it deletes all of them and nothing else.
fn ended_lease(before: &Keys, logged: &Revision, revision: i64) -> Option<i64> {
    let id = logged.events.first()?.prev_kv.as_ref()?.lease;
    let deletions = before.values().filter(|kv| kv.lease == id).map(|kv| model::deletion(kv, revision));
    deletions.eq(logged.events.iter().cloned()).then_some(id)
}

/// A bipartite matching of revisions to calls, found by augmenting paths. Puts have unique values, but several
/// deletions may fit the same revision.
#[derive(Default)]
struct Matching {
    candidates: BTreeMap<i64, Vec<usize>>,
    revision_of_call: BTreeMap<usize, i64>,
}

impl Matching {
    /// Adds `revision` with its candidate `calls`. Returns whether it and all earlier revisions can each get a distinct
    /// call.
    fn add(&mut self, revision: i64, calls: Vec<usize>) -> bool {
        self.candidates.insert(revision, calls);
        self.assign(revision, &mut BTreeSet::new())
    }

    fn assign(&mut self, revision: i64, tried: &mut BTreeSet<usize>) -> bool {
        for call in self.candidates[&revision].clone() {
            let taken_by = self.revision_of_call.get(&call).copied();
            if tried.insert(call) && taken_by.is_none_or(|other| self.assign(other, tried)) {
                self.revision_of_call.insert(call, revision);
                return true;
            }
        }
        false
    }
}

/// Formats a message for a report, omitting most unset fields.
fn brief(message: &impl Debug) -> String {
    let text = format!("{message:?}");
    let text = Vec::from_iter(text.split(' ').map(|word| &word[..word.floor_char_boundary(WORD_BYTES_MAX)])).join(" ");
    let is_unset = |field: &str| {
        !field.contains('{') && [": 0", ": false", ": None", ": b\"\"", ": []"].iter().any(|end| field.ends_with(end))
    };
    text.split(", ").filter(|field| !is_unset(field)).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use matrixkv::etcd_layer::proto::{KeyValue, WatchResponse};

    use super::*;

    /// Checks a watch from `start_revision` that gets one event, in a keyspace that was restored as revision 100.
    fn check_watch(start_revision: i64, mod_revision: i64) -> Result<(), String> {
        let kv = KeyValue { key: "k".into(), mod_revision, ..KeyValue::default() };
        let events = vec![Event { kv: Some(kv), ..Event::default() }];
        let history = History {
            log: [(mod_revision, Revision { events: events.clone(), received: Duration::ZERO })].into(),
            restore: Some(Restore { backed_up: 2..=2, ended: Duration::ZERO, revision: 100, keys: None }),
            ..History::default()
        };
        let RangeRequest { key, range_end, .. } = all_keys();
        let request = WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
        let responses = vec![WatchResponse { events, ..WatchResponse::default() }];
        let clocks = &FastClocks::default();
        let checker = Checker { history: &history, clocks, retention: Duration::ZERO, states: BTreeMap::new() };
        checker.watch(&Watch { node: 0, sent: Duration::ZERO, request, responses })
    }

    #[test]
    fn a_watch_lacks_no_revision_but_that_of_a_restore() {
        assert_eq!(check_watch(100, 101), Ok(()));
        for (start, event) in [(100, 100), (100, 102), (99, 101), (101, 102)] {
            assert!(check_watch(start, event).is_err(), "a watch from {start} may begin with {event}");
        }
    }
}
