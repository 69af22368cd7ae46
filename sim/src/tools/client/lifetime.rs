//! Values with a lifetime. The end of one is written into the history like a request of a client that is never
//! answered: it replaces this very value by nothing, at some time after the lifetime. So the checker of registers finds
//! a key that was removed too early.

use std::time::Duration;

use super::{Ask, Client, Observed};
use crate::{
    check::Invariant,
    cluster::Cluster,
    history::{Event, EventType, Function, Value},
    show,
};

/// Milliseconds of the longest lifetime.
pub const MILLIS_MAX: u64 = 1500;

/// In a calm cluster a key may stay for so much longer than its lifetime, and a quarter of it, however many leaders
/// change.
const GRACE: Duration = Duration::from_secs(2);

/// `ask` is sent now. If it limits a lifetime, the value may be removed from the end of that on.
pub fn begins(client: &mut Client<impl Cluster>, ask: &Ask) {
    let Some(lifetime) = ask.lifetime else { return };
    let now = client.cluster.now();
    let earliest = lifetime.saturating_sub(client.clocks.gain(now, now + lifetime));
    let event = Event {
        process: client.new_process(),
        event_type: EventType::Invoke,
        f: Function::Cas,
        key: ask.key.clone(),
        value: Value::Pair([ask.value.clone(), None]),
        time: (now + earliest).as_nanos() as u64,
        node: None,
    };
    client.cluster.record().event_later(event);
}

/// Notes the lifetime of a write, or judges the value of a read.
pub fn judge(client: &Client<impl Cluster>, ask: &Ask, answered: &Observed, asked_at: Duration) {
    match (answered, ask.lifetime, &ask.value) {
        (Observed::Done(_), Some(lifetime), Some(value)) => {
            client.cluster.record().note_lifetime(value, client.cluster.now(), lifetime);
        }
        (Observed::Done(found), None, _) if ask.f == Function::Get => {
            found.iter().for_each(|found| judge_found(client, &ask.key, found, asked_at));
        }
        _ => {}
    }
}

/// Whether a read of `key` at `asked_at` must not find a value that was `written` then.
fn must_be_gone(
    client: &Client<impl Cluster>,
    key: &str,
    written: Duration,
    lifetime: Duration,
    asked_at: Duration,
) -> bool {
    let timing = client.timing_of(&[key.as_bytes()]);
    let grace = lifetime + lifetime / 4 + GRACE;
    let is_late =
        asked_at > written + grace && client.cluster.record().observer.model().is_calm_since(asked_at - grace);
    is_late || timing.is_over(written, lifetime, asked_at)
}

/// In the calm cluster of a trial a value is gone 20 ms after its lifetime, and little later if its
/// leader changes.
pub fn judge_found(client: &Client<impl Cluster>, key: &str, found: &str, asked_at: Duration) {
    let record = client.cluster.record();
    let Some((written, lifetime)) = record.lifetime(found) else { return };
    if must_be_gone(client, key, written, lifetime, asked_at) {
        let (key, age) = (record.observer.reporter().key(key), show::time(asked_at - written));
        let message =
            format!("{key} was written with a TTL of {} and is still there after {age}", show::time(lifetime));
        record.violation(Invariant::Converged, client.cluster.now(), message);
    }
}
