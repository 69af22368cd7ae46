//! Values with a TTL. The history records an expiry as a compare-and-set that removes exactly this value. It is invoked
//! when the TTL elapses and never completes, so the register checker detects a key that was removed too early.

use std::time::Duration;

use super::Operation;
use crate::{
    check::Invariant,
    client::{Client, Outcome},
    cluster::Cluster,
    history::{EventType, Function, Value},
    show,
};

/// The longest TTL, in milliseconds.
pub const MILLIS_MAX: u64 = 1500;

/// In a calm cluster a key may outlive its TTL by a quarter of the TTL plus this long, however often leaders change.
const GRACE: Duration = Duration::from_secs(2);

/// Records the future expiry of the value that `operation` is about to write, if it sets a TTL. The value may be
/// removed at any time after that TTL.
pub fn record_expiry(client: &mut Client<impl Cluster>, operation: &Operation) {
    let Some(ttl) = operation.ttl else { return };
    let now = client.cluster.now();
    let earliest = ttl.saturating_sub(client.clocks.gain(now, now + ttl));
    let expiry = Operation::new(Function::Cas, operation.key.clone(), None);
    let values = Value::Pair([operation.value.clone(), None]);
    let event = expiry.event(client.new_process(), EventType::Invoke, None, values, now + earliest);
    client.cluster.record().event_later(event);
}

/// Records the TTL of a successful write, or checks that a read did not return an expired value.
pub fn check(client: &Client<impl Cluster>, operation: &Operation, outcome: &Outcome<Option<String>>, sent: Duration) {
    match (outcome, operation.ttl, &operation.value) {
        (Ok(_), Some(ttl), Some(value)) => {
            client.cluster.record().note_ttl(value, client.cluster.now(), ttl);
        }
        (Ok(found), None, _) if operation.f == Function::Get => {
            found.iter().for_each(|found| check_unexpired(client, &operation.key, found, sent));
        }
        _ => {}
    }
}

/// Returns whether a value written at `written` must have expired for a read of `key` that was sent at `sent`.
fn must_be_gone(client: &Client<impl Cluster>, key: &str, written: Duration, ttl: Duration, sent: Duration) -> bool {
    let timing = client.timing_of(&[key.as_bytes()]);
    let grace = ttl + ttl / 4 + GRACE;
    let is_late = sent > written + grace && client.cluster.record().observer.model().is_calm_since(sent - grace);
    is_late || timing.is_over(written, ttl, sent)
}

/// Reports a violation if a read found a value that should have expired. In a trial's calm cluster a value must be gone
/// 20 ms after its TTL, or slightly later if its leader changes.
pub fn check_unexpired(client: &Client<impl Cluster>, key: &str, found: &str, sent: Duration) {
    let record = client.cluster.record();
    let Some((written, ttl)) = record.ttl(found) else { return };
    if must_be_gone(client, key, written, ttl, sent) {
        let (key, age) = (record.observer.reporter().key(key), show::time(sent - written));
        let message = format!("{key} was written with a TTL of {} and is still there after {age}", show::time(ttl));
        record.violation(Invariant::Converged, client.cluster.now(), message);
    }
}
