//! Fault injection that scrambles the error messages in responses. These messages are meant for humans, and a later
//! build may change them freely. Scrambling them in the simulator exposes any code that still branches on their text.

use matrixkv_base::{
    buggify::buggify,
    wire::{Body, ConsistentSnapshotReply, DataReply, JoinReply, ProphetReply, Response},
};

/// Scrambles the error messages in `body` if the fault injection site fires.
pub(super) fn maybe_scramble_errors(body: &mut Body) {
    let texts = error_messages(body);
    buggify!(Upgrades, "refusal-reworded", !texts.is_empty(), return texts.into_iter().for_each(scramble));
}

fn error_messages(body: &mut Body) -> Vec<&mut String> {
    let Body::Response { response, .. } = body else { return Vec::new() };
    match response {
        Response::Data(DataReply::Refused(refusal)) => vec![&mut refusal.text],
        Response::Prophet(
            ProphetReply::Refused(text) | ProphetReply::RefusedWithCause(_, text) | ProphetReply::RetryLater(text),
        )
        | Response::ConsistentSnapshot(
            ConsistentSnapshotReply::RetryLater(text) | ConsistentSnapshotReply::ValueLost(text),
        )
        | Response::Join(JoinReply::Refused(text) | JoinReply::MemberRemoved(text) | JoinReply::RetryLater(text)) => {
            vec![text]
        }
        Response::Prophet(ProphetReply::Operators { recent, .. }) => {
            recent.iter_mut().map(|operator| &mut operator.outcome).collect()
        }
        Response::HealthReport(health_report) => {
            health_report.unreachable_addresses.iter_mut().map(|(_, reason)| reason).collect()
        }
        _ => Vec::new(),
    }
}

/// Reverses `text`, which defeats string matching but leaves it decipherable in a failure report.
fn scramble(text: &mut String) {
    *text = text.chars().rev().collect();
}
