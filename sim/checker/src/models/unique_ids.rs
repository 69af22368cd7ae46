//! The ID generator of Jepsen and Maelstrom: no two acknowledged calls of `generate` return the same value.

use std::collections::BTreeMap;

use super::{Call, Found};
use crate::{
    edn::{Edn, counted},
    history::HistoryError,
};

/// Checks the IDs of one generator. Calls without a response are ignored, because they returned no ID.
pub fn check(calls: &[Call]) -> Result<Found, HistoryError> {
    let mut done: Vec<&Call> = calls.iter().filter(|call| call.is_done()).collect();
    done.sort_unstable_by_key(|call| call.ended());
    let mut first_with_id = BTreeMap::new();
    let mut first_duplicate = None;
    for call in &done {
        if call.response == Edn::Nil {
            return Err(call.bad_response("a generate returns its ID"));
        }
        let first = *first_with_id.entry(&call.response).or_insert(call);
        if first.began() != call.began() {
            first_duplicate.get_or_insert((first, call));
        }
    }
    let Some((first, second)) = first_duplicate else {
        let has_two = done.len() >= 2;
        return Ok(if has_two { Found::Valid } else { Found::Undecided("fewer than two IDs were generated".into()) });
    };
    let id = second.response.excerpt();
    let mut sentence = format!("{} got the ID {id}, which {} had got before", second.client(), first.client());
    let duplicates = done.len() - first_with_id.len();
    if duplicates > 1 {
        sentence += &format!("; {} followed", counted(duplicates - 1, "more duplicate"));
    }
    let bar = |call: &Call| call.labelled(format!("generate -> {id}"));
    Ok(Found::violation("duplicate ID", sentence, bar(second), vec![bar(first)]))
}
