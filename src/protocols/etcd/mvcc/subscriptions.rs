//! Wakes only the watchers that a revision affects, so that idle watchers add no cost to a write. A watcher that has
//! processed all events *parks* its subscription, and sleeps until an event in its key range wakes it.
//!
//! Invariant: a parked subscription has had no event since it was parked, up to the latest revision that its node knows
//! of (test `a_revision_wakes_its_own_watchers_and_a_gap_wakes_all`).

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};

use matrixkv_base::{
    probe::probe,
    types::{KeyRange, RangeIndex},
};
use tokio::sync::Notify;

use super::batch::LogBatch;

/// The subscriptions to one keyspace on one node. Clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct Subscriptions(Arc<Mutex<SubscriptionTable>>);

#[derive(Default)]
struct SubscriptionTable {
    index: RangeIndex<SubscriptionEntry>,
    subscription_count: usize,
    listener_count: usize,
    /// Notified when the number of listeners rises from zero to one.
    first_listener_added: Arc<Notify>,
    next_subscription_number: u64,
    /// The last revision whose events have been dispatched. Every subscription that matches an event up to this
    /// revision has been woken.
    last_dispatched_revision: i64,
}

/// The data of a [`Subscription`] that is kept in the key range index, so that an event for a key can find the
/// subscription and wake its task.
struct SubscriptionEntry {
    id: i64,
    wakeup: Arc<ListenerWakeup>,
    is_awaiting_event: Arc<AtomicBool>,
}

/// Wakes the task that owns a set of subscriptions.
#[derive(Default)]
struct ListenerWakeup {
    /// Maps the id of each woken subscription to the first revision that may have an event for it.
    woken_subscriptions: Mutex<BTreeMap<i64, i64>>,
    notify: Notify,
}

/// The handle through which a call, such as a watch stream, subscribes to key ranges and waits for events.
pub(crate) struct EventListener {
    subscriptions: Subscriptions,
    wakeup: Arc<ListenerWakeup>,
}

/// A registration for the events in a key range, which lasts until it is dropped. It wakes its listener only while it
/// is *parked*, that is, waiting for its next event after [`Self::try_park_until_next_event`]. A new subscription is
/// not parked.
pub(crate) struct Subscription {
    subscriptions: Subscriptions,
    pub range: KeyRange,
    subscription_number: u64,
    is_awaiting_event: Arc<AtomicBool>,
}

impl Subscriptions {
    fn lock(&self) -> MutexGuard<'_, SubscriptionTable> {
        self.0.lock().expect("lock poisoned")
    }

    /// Returns whether any call is waiting for events, in which case the node should fetch each new revision
    /// immediately.
    pub fn has_listeners(&self) -> bool {
        self.lock().listener_count > 0
    }

    /// Resolves once the number of listeners has risen from zero to one since this method last resolved.
    pub async fn wait_for_first_listener(&self) {
        let first = self.lock().first_listener_added.clone();
        first.notified().await;
    }

    pub fn listen(&self) -> EventListener {
        let mut table = self.lock();
        table.listener_count += 1;
        if table.listener_count == 1 {
            table.first_listener_added.notify_one();
        }
        EventListener { subscriptions: self.clone(), wakeup: Arc::default() }
    }

    pub fn subscription_count(&self) -> usize {
        self.lock().subscription_count
    }

    /// Registers a subscription to `range`. When it is woken, `wakeup` reports it under `id`.
    fn add(&self, range: KeyRange, id: i64, wakeup: &Arc<ListenerWakeup>) -> Subscription {
        let (mut table, is_awaiting_event) = (self.lock(), Arc::<AtomicBool>::default());
        let subscription_number = table.next_subscription_number;
        table.index.insert(
            &range,
            subscription_number,
            SubscriptionEntry { id, wakeup: wakeup.clone(), is_awaiting_event: is_awaiting_event.clone() },
        );
        (table.next_subscription_number, table.subscription_count) =
            (subscription_number + 1, table.subscription_count + 1);
        Subscription { subscriptions: self.clone(), range, subscription_number, is_awaiting_event }
    }

    /// Wakes the subscriptions that are affected by the events up to `revision`, the keyspace's new latest revision.
    /// `batches` are the decoded rows of the event log that hold those events. If some revisions are missing from them,
    /// all subscriptions are woken.
    pub fn advance_to_revision(&self, revision: i64, batches: &[Arc<LogBatch>]) {
        let mut table = self.lock();
        for batch in batches {
            if table.subscription_count == 0
                || batch.row.last > revision
                || batch.row.after > table.last_dispatched_revision
            {
                break;
            }
            if batch.row.last > table.last_dispatched_revision {
                batch.changed_key_ranges().for_each(|range| table.wake(&range));
                table.last_dispatched_revision = batch.row.last;
            }
        }
        if table.last_dispatched_revision < revision {
            probe!(Etcd, table.subscription_count > 0, "a gap in the log that a node has read wakes all etcd watchers");
            table.wake(&KeyRange::all());
            table.last_dispatched_revision = revision;
        }
    }

    /// Wakes all subscriptions and continues at `revision`. Called when the keyspace's history was replaced, such as by
    /// a restore or a recovery.
    pub fn restart_at_revision(&self, revision: i64) {
        let mut table = self.lock();
        table.wake(&KeyRange::all());
        table.last_dispatched_revision = revision;
    }
}

impl SubscriptionTable {
    fn wake(&self, range: &KeyRange) {
        for SubscriptionEntry { id, wakeup, is_awaiting_event } in self.index.watchers(range) {
            if is_awaiting_event.swap(false, SeqCst) {
                wakeup
                    .woken_subscriptions
                    .lock()
                    .expect("lock poisoned")
                    .insert(*id, self.last_dispatched_revision + 1);
                wakeup.notify.notify_one();
            }
        }
    }
}

impl EventListener {
    pub fn subscribe(&self, range: KeyRange, id: i64) -> Subscription {
        // Clear any wakeup left over from an earlier subscription with the same id.
        self.wakeup.woken_subscriptions.lock().expect("lock poisoned").remove(&id);
        self.subscriptions.add(range, id, &self.wakeup)
    }

    /// Returns the ids of the subscriptions woken since the last call, each with the first revision that may affect it.
    pub fn take_woken_subscriptions(&self) -> BTreeMap<i64, i64> {
        std::mem::take(&mut self.wakeup.woken_subscriptions.lock().expect("lock poisoned"))
    }

    /// Resolves once a subscription has been woken since this method last resolved.
    pub async fn wait_for_wakeup(&self) {
        self.wakeup.notify.notified().await;
    }
}

impl Drop for EventListener {
    fn drop(&mut self) {
        self.subscriptions.lock().listener_count -= 1;
    }
}

impl Subscription {
    /// Parks the subscription, so that the next event in its key range wakes its listener. The caller must have
    /// processed all revisions before `next_revision`. Returns false if the node has already seen the revision
    /// `next_revision`, because waiting would then miss an event in that revision.
    pub fn try_park_until_next_event(&self, next_revision: i64) -> bool {
        let table = self.subscriptions.lock();
        self.is_awaiting_event.store(table.last_dispatched_revision < next_revision, SeqCst);
        table.last_dispatched_revision < next_revision
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut table = self.subscriptions.lock();
        table.index.remove(&self.range, self.subscription_number);
        table.subscription_count -= 1;
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::format::{
        proto::{Event, KeyValue},
        rows::LogRow,
    };

    fn log_batch_with_put(key: &'static str, revision: i64) -> Arc<LogBatch> {
        let kv = Some(KeyValue { key: key.into(), mod_revision: revision, ..KeyValue::default() });
        let events = vec![Event { kv, ..Event::default() }];
        let row = LogRow { after: revision - 1, last: revision, events, ..LogRow::default() };
        LogBatch::decode(row.encode_to_vec().into()).unwrap()
    }

    #[test]
    fn a_revision_wakes_its_own_watchers_and_a_gap_wakes_all() {
        let subscriptions = Subscriptions::default();
        let listener = subscriptions.listen();
        subscriptions.restart_at_revision(1);
        let [a, b] = [(0, "a"), (1, "b")].map(|(id, key)| listener.subscribe(KeyRange::of_key(key.as_bytes()), id));
        assert!(a.try_park_until_next_event(2) && b.try_park_until_next_event(2));
        subscriptions.advance_to_revision(3, &[log_batch_with_put("c", 2), log_batch_with_put("a", 3)]);
        assert_eq!(listener.take_woken_subscriptions(), [(0, 3)].into());
        assert!(!a.try_park_until_next_event(3) && a.try_park_until_next_event(4));
        subscriptions.advance_to_revision(6, &[log_batch_with_put("c", 4), log_batch_with_put("c", 6)]);
        assert_eq!(listener.take_woken_subscriptions(), [(0, 5), (1, 5)].into());
    }
}
