//! The state of the network, and its queue of future events. All events share one queue, because a task per message
//! would cost more than the rest of the simulation.
//!
//! Invariants:
//! - Events that are due at the same time happen in the order in which they were queued.
//! - This code never calls out while it holds the network's lock. It only wakes tasks, and drops nothing whose
//!   destructor would take that lock.

use std::{collections::BTreeMap, task::Waker, time::Duration};

use matrixkv::types::{Incarnation, NodeToken, Rng};
use tokio::sync::{mpsc, oneshot};

use super::{
    connection::{Connection, Segment},
    inbox::Inbox,
    limits::Limits,
    names::NameServers,
    old::Arrival,
    policy::{Direction, Links},
    stream::SimStream,
};
use crate::{Clock, Trace, WallClock, rng_for};

/// The TCP timeout for unacknowledged bytes and keepalive probes. It matches the socket options in
/// `matrixkv::env::real`.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(6);

/// The maximum extra delay before the operating system notices that timeout.
const NOTICE_MAX: Duration = Duration::from_secs(1);

/// The network's statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub struct NetCounters {
    /// Envelopes that a bad link or a cut one dropped.
    pub lost: u64,
    pub duplicated: u64,
    pub late: u64,
    /// Raft messages between replicas of shards.
    pub shard_messages: u64,
}

/// A scheduled network event.
pub(super) enum Event {
    /// Wakes a sleeping task.
    Wake(oneshot::Sender<()>),
    /// A delayed or duplicated envelope reaches an inbox. It was queued at time `since`.
    Envelope { inbox: u64, since: u64, arrival: Box<Arrival> },
    /// A segment of a byte stream arrives at one of its ends.
    Segment { connection: u64, end: usize, segment: Segment },
    /// The streams across a link time out, if the link has been cut continuously from time `since`.
    SilentLink { direction: Direction, since: u64 },
    /// The streams to a machine that lost power time out.
    SilentHost(usize),
}

/// The network's state for one machine.
#[derive(Default)]
pub(super) struct Host {
    /// Whether the machine is powered off.
    pub(super) off: bool,
    /// How many random generators the machine has been given, over all its incarnations.
    random: u64,
    pub(super) clock: Option<Clock>,
    pub(super) wall_clock: Option<WallClock>,
}

/// A socket that is bound to a port.
pub(super) struct Socket {
    pub(super) listener: u64,
    pub(super) accepted: mpsc::UnboundedSender<SimStream>,
}

pub(super) struct Fabric {
    pub(super) seed: u64,
    pub(super) trace: Trace,
    pub(super) links: Links,
    pub(super) limits: Limits,
    pub(super) names: NameServers,
    pub(super) counters: NetCounters,
    pub(super) hosts: BTreeMap<usize, Host>,
    pub(super) sockets: BTreeMap<(usize, u16), Socket>,
    pub(super) connections: BTreeMap<u64, Connection>,
    pub(super) inboxes: BTreeMap<u64, Inbox>,
    /// The machine of each incarnation that has started a transport.
    pub(super) senders: BTreeMap<(NodeToken, Incarnation), usize>,
    /// Whether inboxes keep copies of envelopes for replay. Off by default, because it is slow.
    pub(super) keeps_old_envelopes: bool,
    pub(super) queue: BTreeMap<(u64, u64), Event>,
    /// When the delivery task will next wake up. `waker` wakes it earlier.
    pub(super) next_wake_up: u64,
    pub(super) waker: Option<Waker>,
    pub(super) rng: Rng,
    last_id: u64,
}

impl Fabric {
    pub(super) fn new(seed: u64, trace: Trace) -> Self {
        Fabric {
            seed,
            trace,
            links: Links::new(seed),
            limits: Limits::default(),
            names: NameServers::default(),
            counters: NetCounters::default(),
            hosts: BTreeMap::new(),
            sockets: BTreeMap::new(),
            connections: BTreeMap::new(),
            inboxes: BTreeMap::new(),
            senders: BTreeMap::new(),
            keeps_old_envelopes: false,
            queue: BTreeMap::new(),
            next_wake_up: u64::MAX,
            waker: None,
            rng: rng_for(seed, "network", &[]),
            last_id: 0,
        }
    }

    /// Returns a new id that is unique within this network.
    pub(super) fn id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn at(&mut self, at: u64, event: Event) {
        let number = self.id();
        self.queue.insert((at, number), event);
        if at < self.next_wake_up
            && let Some(waker) = self.waker.take()
        {
            waker.wake();
        }
    }

    /// Runs all events that are due, and returns the time of the next one.
    pub(super) fn run_due(&mut self, now: u64) -> Option<u64> {
        while let Some(entry) = self.queue.first_entry() {
            let (at, _) = *entry.key();
            if at > now {
                return Some(at);
            }
            let event = entry.remove();
            self.happen(now, event);
        }
        None
    }

    fn happen(&mut self, now: u64, event: Event) {
        match event {
            Event::Wake(waiting) => drop(waiting.send(())),
            Event::Envelope { inbox, since, arrival } => self.envelope_arrives(now, inbox, since, *arrival),
            Event::Segment { connection, end, segment } => self.segment_arrives(now, connection, end, segment),
            Event::SilentLink { direction, since } => self.time_out_link(now, direction, since),
            Event::SilentHost(node) => self.time_out_dead_host(now, node),
        }
    }

    pub(super) fn host(&mut self, node: usize) -> &mut Host {
        self.hosts.entry(node).or_default()
    }

    pub(super) fn is_off(&self, node: usize) -> bool {
        self.hosts.get(&node).is_some_and(|host| host.off)
    }

    /// Powers `node` on for a new process, and returns its monotonic clock, which starts at a random value.
    pub(super) fn start_host(&mut self, now: u64, node: usize) -> Clock {
        let clock = Clock::new(&mut self.rng_for(node), now);
        let host = self.host(node);
        host.off = false;
        host.clock = Some(clock.clone());
        clock
    }

    /// Returns a new random generator for a process on `node`. Each incarnation gets different numbers, because a node
    /// that lost its data directory would otherwise generate its old token again.
    pub(super) fn rng_for(&mut self, node: usize) -> Rng {
        let host = self.host(node);
        host.random += 1;
        let number = host.random;
        rng_for(self.seed, "node", &[node as u64, number])
    }

    /// Draws the time at which a connection that goes silent at `now` times out.
    pub(super) fn notices_silence(&mut self, now: u64) -> u64 {
        now + (SILENCE_MAX + self.rng.duration(Duration::ZERO, NOTICE_MAX)).as_nanos() as u64
    }
}
