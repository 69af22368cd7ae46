//! The story of a violation: the operations that demonstrate it, the faults at that time, and the last events of its
//! shards and nodes. An event is relevant to the shards and nodes that its text names.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use matrixkv::types::{DiskEvent, ReplicaId, ShardId, TraceEvent};

use super::{
    Invariant, Violation,
    events::{Events, Fault, What},
    finding::line,
    words::Known,
};
use crate::show;

/// The number of lines in a story, unless more than this must always be shown.
const LINES_MAX: usize = 30;

/// The number of operations in a story. The most recent ones are chosen.
const OPERATIONS_MAX: usize = 10;

/// The number of flush events in a story. The most recent ones are chosen. They need their own limit, because a node
/// with a short WAL has more flush events than all other events together.
const FLUSHES_MAX: usize = 4;

/// The story of a violation.
#[derive(Clone, Debug, Default)]
pub struct Story {
    /// The shards that the story is about, or else the nodes. Empty if neither is known.
    pub about: String,
    /// The events in order.
    pub lines: Vec<Line>,
    /// The output of `ctl status` for a cluster that has not recovered.
    pub status: Option<String>,
}

/// An event of a story.
#[derive(Clone, Debug)]
pub struct Line {
    /// When the event happened.
    pub at: Duration,
    /// A description of the event.
    pub text: String,
    /// How many events before it, of the same shards and nodes, were left out.
    pub left_out: usize,
}

/// The times, shards and nodes that a violation involves.
struct Scene {
    /// The start and end times of its operations, ascending. Without operations: when it was observed, and the time of
    /// the last event of the first replica that it names.
    moments: Vec<Duration>,
    shards: BTreeSet<ShardId>,
    nodes: BTreeSet<usize>,
}

impl Events {
    /// Returns the story of `violation`.
    pub(super) fn story(&self, violation: &Violation) -> Story {
        let scene = self.scene(violation);
        let named = |text: &str| show::named(text, &self.homes);
        let mut candidates = Vec::new();
        let first = violation.operations.len().saturating_sub(OPERATIONS_MAX);
        for one in &violation.operations[first..] {
            let at = Duration::from_nanos(one.invoke_time);
            let tag = self.tags.get(&(one.process, at)).map_or(String::new(), |tag| format!(" ({tag})"));
            candidates.push(Candidate { at, far: None, text: format!("> {}{tag}", line(one)) });
        }
        for fault in &self.faults {
            let Some(far) = scene.before(fault.at) else { continue };
            let far = (!self.may_have_begun_it(&scene, fault)).then_some(far);
            candidates.push(Candidate { at: fault.at, far, text: format!("fault {}", named(&fault.text)) });
        }
        let votes = violation.invariant == Invariant::Election;
        let is_vote = |what: &What| matches!(what, What::Node(_, TraceEvent::Voted { .. }));
        let is_shown = |what: &What| (votes || !is_vote(what)) && flusher(what).is_none();
        candidates.extend(self.flushes(violation, &scene));
        let mut known = Known::default();
        for (at, what) in self.kept.iter().filter(|(_, what)| is_shown(what)) {
            let (Some(far), Some(text)) = (scene.before(*at), known.describe(what)) else { continue };
            if scene.concerns(&text, &named(&text)) {
                candidates.push(Candidate { at: *at, far: Some(far), text: named(&text) });
            }
        }
        // A stuck cluster retries for minutes, which would crowd out the cause. Safety violations keep their repeats,
        // because there the order of events matters.
        if violation.invariant.is_of_recovery() {
            candidates = fold_repeats(candidates);
        }
        Story { about: scene.about(), lines: closest(candidates), status: None }
    }

    /// Returns the last flushes on the first node that the violation names, or else on any node of the scene.
    fn flushes(&self, violation: &Violation, scene: &Scene) -> Vec<Candidate> {
        let suspect = show::nodes_in(&violation.message).next();
        let is_meant = |node| suspect.map_or(scene.nodes.contains(&node), |suspect| suspect == node);
        let earlier = self.kept.iter().rev().filter(|(at, _)| scene.before(*at).is_some());
        let last = earlier.filter(|(_, what)| flusher(what).is_some_and(is_meant)).take(FLUSHES_MAX);
        let candidate = |(at, what): &(Duration, What)| {
            let far = scene.before(*at).filter(|_| suspect.is_none());
            Some(Candidate { at: *at, far, text: Known::default().describe(what)? })
        };
        let mut flushes: Vec<_> = last.filter_map(candidate).collect();
        flushes.reverse();
        flushes
    }

    fn scene(&self, violation: &Violation) -> Scene {
        let Violation { operations, at, message, .. } = violation;
        let times = operations.iter().flat_map(|one| [Some(one.invoke_time), one.return_time]).flatten();
        let mut moments: Vec<_> = times.map(Duration::from_nanos).collect();
        if moments.is_empty() {
            moments.push(*at);
            moments.extend(show::replicas_in(message).first().and_then(|replica| self.last_of(*replica, *at)));
        }
        moments.sort();
        let mut shards: BTreeSet<_> = show::shards_in(message).into_iter().collect();
        for one in operations {
            shards.extend(moments.iter().filter_map(|moment| self.holder(one.key.as_bytes(), *moment)));
        }
        let named = show::nodes_in(&show::named(message, &self.homes)).collect();
        let nodes = if shards.is_empty() { named } else { self.nodes_of(&shards) };
        Scene { moments, shards, nodes }
    }

    /// Returns the time of the last event of `replica` up to `until`.
    fn last_of(&self, replica: ReplicaId, until: Duration) -> Option<Duration> {
        let mut known = Known::default();
        let of_replica = self.kept.iter().filter(|(at, what)| {
            known.describe(what).is_some_and(|text| *at <= until && show::replicas_in(&text).contains(&replica))
        });
        of_replica.map(|(at, _)| *at).last()
    }

    /// Returns the nodes that have had a replica of one of these shards.
    fn nodes_of(&self, shards: &BTreeSet<ShardId>) -> BTreeSet<usize> {
        let had = self.kept.iter().filter_map(|(_, what)| match what {
            What::Node(node, TraceEvent::ReplicaOpened { shard, .. }) if shards.contains(shard) => Some(*node),
            _ => None,
        });
        had.collect()
    }

    /// Returns whether `fault` was active at one of the violation's moments, or was the last fault before one.
    fn may_have_begun_it(&self, scene: &Scene, fault: &Fault) -> bool {
        scene.moments.iter().any(|moment| {
            let last = self.faults.iter().filter(|fault| fault.at <= *moment).map(|fault| fault.at).max();
            fault.at <= *moment && (*moment <= fault.until || last == Some(fault.at))
        })
    }
}

/// Returns the node of an event if the event is a step of a flush.
fn flusher(what: &What) -> Option<usize> {
    let What::Node(node, TraceEvent::Disk(event)) = what else { return None };
    matches!(event, DiskEvent::FlushStarted(_) | DiskEvent::Flushed(_) | DiskEvent::CommitBypassedWal(_))
        .then_some(*node)
}

/// An event that may be shown.
struct Candidate {
    at: Duration,
    /// How long before a moment of the violation the event happened, or `None` if it is always shown.
    far: Option<Duration>,
    text: String,
}

/// Keeps only the last of the events with the same text, and appends the number of repeats to it.
fn fold_repeats(candidates: Vec<Candidate>) -> Vec<Candidate> {
    let mut places: BTreeMap<String, Vec<(usize, Duration)>> = BTreeMap::new();
    for (place, one) in candidates.iter().enumerate() {
        places.entry(one.text.clone()).or_default().push((place, one.at));
    }
    let mut folded = Vec::new();
    for (place, mut one) in candidates.into_iter().enumerate() {
        let same = &places[&one.text];
        if let [(_, since), .., (last, _)] = same[..]
            && one.far.is_some()
        {
            if place != last {
                continue;
            }
            one.text += &format!(" ({} times since {})", same.len(), show::time(since));
        }
        folded.push(one);
    }
    folded
}

/// Returns the lines that are always shown, and the others that are closest to the violation, in order of time.
fn closest(mut candidates: Vec<Candidate>) -> Vec<Line> {
    candidates.sort_by_key(|one| one.far);
    let shown = candidates.iter().filter(|one| one.far.is_none()).count().max(LINES_MAX);
    let mut candidates: Vec<_> = candidates.into_iter().enumerate().map(|(place, one)| (place < shown, one)).collect();
    candidates.sort_by_key(|(_, one)| one.at);
    let (mut lines, mut left_out) = (Vec::new(), 0);
    for (is_shown, Candidate { at, text, .. }) in candidates {
        match is_shown {
            true => lines.push(Line { at, text, left_out: std::mem::take(&mut left_out) }),
            false => left_out += 1,
        }
    }
    lines
}

impl Scene {
    /// Returns the time from `at` to the next moment of the scene, or `None` if `at` is after all of them.
    fn before(&self, at: Duration) -> Option<Duration> {
        self.moments.iter().find(|moment| **moment >= at).map(|moment| *moment - at)
    }

    /// Returns whether an event is relevant to the scene. `text` has the raw ids, and `named` has the names of the
    /// nodes behind them.
    fn concerns(&self, text: &str, named: &str) -> bool {
        let shards = show::shards_in(text);
        if !shards.is_empty() && !self.shards.is_empty() {
            return shards.iter().any(|shard| self.shards.contains(shard));
        }
        let mut nodes = show::nodes_in(named).peekable();
        self.nodes.is_empty() || nodes.peek().is_none() || nodes.any(|node| self.nodes.contains(&node))
    }

    fn about(&self) -> String {
        let nodes = show::nodes(&self.nodes);
        match (self.shards.is_empty(), self.nodes.is_empty()) {
            (true, true) => String::new(),
            (true, false) => nodes,
            (false, _) => {
                let shards = show::list(self.shards.iter().map(|shard| shard.to_string()));
                format!("{} on {nodes}", show::named(&shards, &show::Homes::new()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        check::fixtures::*,
        history::{Event, EventType, Function, Value, operations},
    };

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn texts(story: &Story) -> Vec<&str> {
        story.lines.iter().map(|line| line.text.as_str()).collect()
    }

    /// Returns the events of two shards: shard 1 on node 1 has the keys below "m", and shard 2 on node 2 has the rest.
    fn two_shards() -> Events {
        let mut events = Events::default();
        for (id, start, end) in [(1, "", "m"), (2, "m", "")] {
            events.on_event(id as usize, secs(0), &opened(ShardId(id), 1, 5, 0));
            events.on_event(id as usize, secs(0), &described(shard(id, start, end, 1, 1, &[11 * id])));
        }
        events
    }

    #[test]
    fn operations_are_explained_by_the_shard_of_their_key_and_the_faults_of_that_time() {
        let mut events = two_shards();
        for (at, lasts, text) in [(1, 0, "early"), (2, 20, "long"), (4, 1, "last before"), (12, 1, "later")] {
            events.fault(secs(at), secs(lasts), text.into());
        }
        for (node, at) in [(1, 5), (2, 5), (1, 12)] {
            events.on_event(node, secs(at), &won(node as u64, 1, at));
            events.world(secs(at), format!("node{node} starts"));
        }
        let event = |second: u64, process, event_type, f, value: Option<&str>| {
            let (value, time) = (Value::Text(value.map(String::from)), second * 1_000_000_000);
            Event { process, event_type, f, key: "k".into(), value, time, node: Some(process) }
        };
        let history = [
            event(6, 1, EventType::Invoke, Function::Set, Some("a")),
            event(7, 1, EventType::Ok, Function::Set, Some("a")),
            event(8, 3, EventType::Invoke, Function::Get, None),
            event(9, 3, EventType::Ok, Function::Get, None),
        ];
        let operations = operations(&history).unwrap();
        let at = secs(8);
        events.tags.insert((3, at), "ETag: \"17\"".into());
        let violation = Violation { operations, ..Violation::new(Invariant::Linearizable, at, "it is gone".into()) };
        let story = events.story(&violation);
        assert_eq!(story.about, "shard 1 on node1");
        let texts = texts(&story);
        for there in ["fault long", "fault last before", "node1: replica 1 leads shard 1 in term 5", "node1 starts"] {
            assert!(texts.contains(&there), "{there}: {texts:#?}");
        }
        assert_eq!(texts.iter().filter(|text| text.starts_with("> ")).count(), 2, "{texts:#?}");
        assert!(
            texts.iter().any(|text| text.starts_with("> client 3") && text.ends_with("(ETag: \"17\")")),
            "{texts:#?}"
        );
        assert!(
            !texts.iter().any(|text| text.contains("node2") || text.contains("term 12") || *text == "fault later"),
            "{texts:#?}"
        );
    }

    #[test]
    fn only_the_closest_events_are_shown_and_a_fault_always() {
        let mut events = two_shards();
        events.fault(secs(1), secs(1), "kill: node1".into());
        (2..200).for_each(|at| events.on_event(1, secs(at), &won(1, 1, at)));
        let violation = Violation::new(Invariant::Applied, secs(150), "shard-1: replica-1 differs".into());
        let story = events.story(&violation);
        assert_eq!(story.lines.len(), LINES_MAX);
        assert_eq!(texts(&story)[0], "fault kill: node1");
        assert_eq!(story.lines.last().map(|line| line.at), Some(secs(150)));
        let left_out: Vec<_> = story.lines.iter().map(|line| line.left_out).filter(|left_out| *left_out > 0).collect();
        // The first report of the node, and the leaders of seconds 2 to 150.
        assert_eq!(left_out, [2, 149 - (LINES_MAX - 1)]);
    }

    #[test]
    fn events_of_the_offending_replica_are_shown_with_its_fault() {
        let mut events = two_shards();
        for (at, text) in [(99, "kill: node1"), (101, "kill: node2")] {
            events.fault(secs(at), secs(0), text.into());
        }
        events.on_event(1, secs(100), &destroyed(1, 77));
        (110..200).for_each(|at| events.on_event(1, secs(at), &won(1, 1, at)));
        let violation = Violation::new(Invariant::Ranges, secs(200), "replica-77 of shard-1 is back".into());
        let story = events.story(&violation);
        for there in ["fault kill: node1", "node1: replica 77 of shard 1 is destroyed"] {
            assert!(texts(&story).contains(&there), "{there}: {:#?}", texts(&story));
        }
    }

    #[test]
    fn healing_ends_a_fault_and_a_vote_is_shown_where_votes_matter() {
        let mut events = two_shards();
        events.fault(secs(1), secs(100), "healed".into());
        events.healed(secs(2));
        events.fault(secs(3), secs(0), "last".into());
        let (shard, replica) = (ShardId(1), ReplicaId(1));
        events.on_event(1, secs(4), &TraceEvent::Voted { shard, replica, term: 7, vote: ReplicaId(2) });
        let story = |invariant| events.story(&Violation::new(invariant, secs(5), "shard-1 on node1".into()));
        let election = story(Invariant::Election);
        assert!(texts(&election).contains(&"node1: replica 1 of shard 1 votes for replica 2 in term 7"));
        assert!(!texts(&story(Invariant::Applied)).iter().any(|text| text.contains("votes")));
        let fault = events.faults.first().expect("there are two");
        assert_eq!(fault.until, secs(2));
    }
}
