//! Values with a lifetime. The end of one is written into the history like a request of a client that is never
//! answered: it replaces this very value by nothing, at some time after the lifetime. So the checker of registers finds
//! a key that was removed too early.

use std::time::Duration;

use super::client::{Ask, Client, Observed};
use crate::{
    check::Invariant,
    cluster::Cluster,
    history::{Event, EventType, Function, Value},
    show,
};

/// Milliseconds of the longest lifetime.
pub(super) const MILLIS_MAX: u64 = 1500;

/// In a calm cluster a key may stay for so much longer than its lifetime, and a quarter of it.
const GRACE: Duration = Duration::from_secs(2);

/// `ask` is sent now. If it limits a lifetime, the value may be removed from the end of that on.
pub(super) fn begins(client: &mut Client<impl Cluster>, ask: &Ask) {
    let Some(lifetime) = ask.lifetime else { return };
    // A clock that is wrong may remove the key at any time.
    let earliest = if client.are_clocks_right { lifetime } else { Duration::ZERO };
    let event = Event {
        process: client.new_process(),
        event_type: EventType::Invoke,
        f: Function::Cas,
        key: ask.key.clone(),
        value: Value::Pair([ask.value.clone(), None]),
        time: (client.cluster.now() + earliest).as_nanos() as u64,
        node: None,
    };
    client.cluster.record().event_later(event);
}

/// V, fourth part: in a calm cluster a value is gone soon after its lifetime.
pub(super) fn judge(client: &Client<impl Cluster>, ask: &Ask, answered: &Observed, asked_at: Duration) {
    let (record, now) = (client.cluster.record(), client.cluster.now());
    match (answered, ask.lifetime, &ask.value) {
        (Observed::Done(_), Some(lifetime), Some(value)) => record.note_lifetime(value, now, lifetime),
        (Observed::Done(Some(found)), None, _) => {
            let Some((written, lifetime)) = record.lifetime(found) else { return };
            let grace = lifetime + lifetime / 4 + GRACE;
            if asked_at > written + grace && record.observer.is_calm_since(asked_at - grace) {
                let (key, age) = (record.observer.key(&ask.key), show::time(asked_at - written));
                let message =
                    format!("{key} was written with a TTL of {} and is still there after {age}", show::time(lifetime));
                record.violation(Invariant::Converged, now, message);
            }
        }
        _ => {}
    }
}
