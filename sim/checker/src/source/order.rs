//! Sorts events by timestamp, for files made by concatenating the logs of several clients.

use std::collections::BTreeMap;

use super::{
    Events, Place,
    event::{client, event_type},
};
use crate::{
    edn::Edn,
    history::{EventType, HistoryError},
};

/// Timestamps are compared in billionths of their unit, because a recorder may write fractional seconds.
const SCALE: i128 = 1_000_000_000;

/// Returns the event's timestamp multiplied by `SCALE`, for comparisons.
pub fn exact_time(event: &Edn) -> Option<i128> {
    let text = match event.get("time")? {
        Edn::Int(time) => return Some(i128::from(*time) * SCALE),
        Edn::Number(text) => text.trim_end_matches(['N', 'M']),
        other => other.word()?,
    };
    match text.parse::<i128>() {
        Ok(time) => time.checked_mul(SCALE),
        Err(_) => {
            let time = text.parse::<f64>().ok().filter(|time| time.is_finite())?;
            (time as i128).checked_mul(SCALE)?.checked_add((time.fract() * SCALE as f64) as i128)
        }
    }
}

/// The events of a text, sorted by timestamp.
pub struct Sorted<'t> {
    pub places: Vec<Place<'t>>,
    /// Whether a response had to be ordered before another client's invocation with the same timestamp.
    pub has_guessed: bool,
}

struct Entry<'t> {
    time: i128,
    /// The tiebreaker among events with the same timestamp: even for an invocation, odd for a response.
    rank: usize,
    client: Option<u64>,
    place: Place<'t>,
}

/// Sorts the events by timestamp. Operations that meet at the same timestamp are treated as overlapping, as far as each
/// client's own order allows.
pub fn sort_by_time(text: &str) -> Result<Sorted<'_>, HistoryError> {
    let mut events = Events::new(text);
    let mut entries: Vec<Entry> = Vec::new();
    // The index, time and rank of each client's last event.
    let mut latest = BTreeMap::new();
    loop {
        let place = events.place();
        let Some((line, event)) = events.next().transpose()? else { break };
        let Some(process) = client(&event) else {
            entries.push(Entry { time: exact_time(&event).unwrap_or_default(), rank: 0, client: None, place });
            continue;
        };
        let missing = || HistoryError::at(line, "--sort-by-time needs a number as the time of each event");
        let time = exact_time(&event).ok_or_else(missing)?;
        let is_answer = event_type(&event) != EventType::Invoke;
        let mut rank = usize::from(is_answer);
        if let Some(&(index, time_before, rank_before)) = latest.get(&process) {
            if time < time_before {
                let why = format!("time goes back within process {process}; give each client a number of its own");
                return Err(HistoryError::at(line, why));
            }
            if time == time_before {
                let before: &mut Entry = &mut entries[index];
                before.rank = rank_before;
                rank = rank_before + 1;
            }
        }
        latest.insert(process, (entries.len(), time, rank));
        // A response sorts last within its timestamp, unless its client has another event at the same timestamp.
        entries.push(Entry { time, rank: if is_answer { usize::MAX } else { rank }, client: Some(process), place });
    }
    entries.sort_by_key(|entry| (entry.time, entry.rank));
    let has_guessed = entries.chunk_by(|one, other| one.time == other.time).any(|instant| {
        let mut after_an_answer = instant.iter().filter(|entry| entry.rank > 0 && entry.rank % 2 == 0);
        after_an_answer.next().is_some_and(|first| after_an_answer.any(|entry| entry.client != first.client))
    });
    Ok(Sorted { places: entries.into_iter().map(|entry| entry.place).collect(), has_guessed })
}
