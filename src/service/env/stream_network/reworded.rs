//! The text of a refusal is only for people, so a later build may word it in any way. The
//! simulator scrambles those texts, and a decision that still reads one goes wrong.

use crate::{
    buggify::buggify,
    env::Env,
    wire::{Body, CutReply, DataReply, JoinReply, ProphetReply, Response},
};

/// Scrambles the texts in `body` if the site strikes.
pub(super) fn at_site<E: Env>(body: &mut Body) {
    let texts = texts(body);
    buggify!(E, Upgrades, "refusal-reworded", !texts.is_empty(), return texts.into_iter().for_each(scramble));
}

fn texts(body: &mut Body) -> Vec<&mut String> {
    let Body::Response { response, .. } = body else { return Vec::new() };
    match response {
        Response::Data(DataReply::Refused(refusal)) => vec![&mut refusal.text],
        Response::Prophet(
            ProphetReply::Refused(text) | ProphetReply::RefusedFor(_, text) | ProphetReply::Later(text),
        )
        | Response::Cut(CutReply::Later(text) | CutReply::Lost(text))
        | Response::Join(JoinReply::Refused(text) | JoinReply::Removed(text) | JoinReply::Later(text)) => vec![text],
        Response::Prophet(ProphetReply::Operators { recent, .. }) => {
            recent.iter_mut().map(|operator| &mut operator.outcome).collect()
        }
        Response::Checkup(checkup) => checkup.unreachable.iter_mut().map(|(_, why)| why).collect(),
        _ => Vec::new(),
    }
}

/// Backwards, a text can still be read in a report.
fn scramble(text: &mut String) {
    *text = text.chars().rev().collect();
}
