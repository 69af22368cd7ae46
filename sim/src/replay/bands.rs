//! The time intervals that the page draws as bands: nodes that are down or paused, cut links, and leaderships.

use std::collections::BTreeMap;

use matrixkv::types::TraceEvent;
use serde::Serialize;

use crate::env::{NodeState, Recording};

/// An interval in which a node did not run: start, end, node, and whether it was paused rather than down.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Away(pub u64, pub u64, pub usize, pub bool);

/// A cut link: start, end, sender, receiver.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Cut(pub u64, pub u64, pub usize, pub usize);

/// A leadership: start, end, node, shard, term, replica.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Led(pub u64, pub u64, pub usize, pub u64, pub u64, pub u64);

fn micros(nanos: u64) -> u64 {
    nanos / 1000
}

/// Returns the intervals in which nodes did not run. A node counts as down until its first start.
pub fn away(recording: &Recording, end: u64) -> Vec<Away> {
    let mut since: BTreeMap<usize, (u64, NodeState)> = BTreeMap::new();
    let mut bands = Vec::new();
    for (at, node, state) in &recording.states {
        let (from, before) = since.insert(*node, (*at, *state)).unwrap_or((0, NodeState::Down));
        if before != NodeState::Up && from < *at {
            bands.push(Away(micros(from), micros(*at), *node, before == NodeState::Paused));
        }
    }
    let left = since.into_iter().filter(|(_, (_, state))| *state != NodeState::Up);
    bands.extend(left.map(|(node, (from, state))| Away(micros(from), end, node, state == NodeState::Paused)));
    bands
}

/// Returns the intervals in which links between nodes were cut.
pub fn cuts(recording: &Recording, end: u64) -> Vec<Cut> {
    let mut open: BTreeMap<(usize, usize), u64> = BTreeMap::new();
    let mut bands = Vec::new();
    for (at, direction, is_cut) in &recording.cuts {
        if *is_cut {
            open.entry(*direction).or_insert(*at);
        } else if let Some(from) = open.remove(direction) {
            bands.push(Cut(micros(from), micros(*at), direction.0, direction.1));
        }
    }
    bands.extend(open.into_iter().map(|((from, to), at)| Cut(micros(at), end, from, to)));
    bands
}

/// Returns all leaderships. A leadership ends when its node goes down, when its replica steps down or is destroyed, or
/// when a leader is elected in a later term.
pub fn led(recording: &Recording, end: u64) -> Vec<Led> {
    let mut leading: BTreeMap<u64, Led> = BTreeMap::new();
    let mut bands = Vec::new();
    let mut close = |leading: &mut BTreeMap<u64, Led>, at: u64, is_over: &dyn Fn(&Led) -> bool| {
        let over = leading.extract_if(.., |_, led| is_over(led));
        bands.extend(over.map(|(_, led)| Led(led.0, at, led.2, led.3, led.4, led.5)));
    };
    let mut states = recording.states.iter().filter(|(_, _, state)| *state == NodeState::Down).peekable();
    for (at, node, event) in &recording.trace_events {
        while let Some((died, gone, _)) = states.next_if(|(died, ..)| died <= at) {
            close(&mut leading, micros(*died), &|led| led.2 == *gone);
        }
        let now = micros(*at);
        match event {
            TraceEvent::BecameLeader { shard, replica, term } => {
                close(&mut leading, now, &|led| led.3 == shard.0 && led.4 < *term);
                leading.entry(shard.0).or_insert(Led(now, end, *node, shard.0, *term, replica.0));
            }
            TraceEvent::SteppedDown { replica, .. } | TraceEvent::ReplicaDestroyed { replica, .. } => {
                close(&mut leading, now, &|led| led.5 == replica.0)
            }
            _ => {}
        }
    }
    for (died, gone, _) in states {
        close(&mut leading, micros(*died), &|led| led.2 == *gone);
    }
    close(&mut leading, end, &|_| true);
    bands.sort_by_key(|led| (led.0, led.3));
    bands
}

#[cfg(test)]
mod tests {
    use matrixkv::types::{ReplicaId, ShardId};

    use super::*;

    const S: u64 = 1_000_000_000;

    #[test]
    fn bands_end_where_they_must() {
        let leads = |shard, replica, term| TraceEvent::BecameLeader {
            shard: ShardId(shard),
            replica: ReplicaId(replica),
            term,
        };
        let recording = Recording {
            states: vec![
                (S, 0, NodeState::Up),
                (2 * S, 1, NodeState::Up),
                (4 * S, 0, NodeState::Down),
                (5 * S, 0, NodeState::Up),
                (6 * S, 1, NodeState::Paused),
            ],
            cuts: vec![(S, (0, 1), true), (2 * S, (0, 1), false), (3 * S, (1, 0), true)],
            trace_events: vec![(3 * S, 0, leads(7, 70, 1)), (3 * S, 1, leads(8, 81, 1)), (5 * S, 1, leads(8, 82, 2))],
            ..Recording::default()
        };
        let s = S / 1000;
        let away = away(&recording, 9 * s);
        let expected =
            [Away(0, s, 0, false), Away(0, 2 * s, 1, false), Away(4 * s, 5 * s, 0, false), Away(6 * s, 9 * s, 1, true)];
        assert_eq!(away, expected);
        assert_eq!(cuts(&recording, 9 * s), [Cut(s, 2 * s, 0, 1), Cut(3 * s, 9 * s, 1, 0)]);
        let led = led(&recording, 9 * s);
        let expected = [Led(3 * s, 4 * s, 0, 7, 1, 70), Led(3 * s, 5 * s, 1, 8, 1, 81), Led(5 * s, 9 * s, 1, 8, 2, 82)];
        assert_eq!(led, expected);
    }
}
