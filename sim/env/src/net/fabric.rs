//! Everything that the network knows, and the queue of what is still to happen on it. One queue for all: a task for
//! each message would cost more than all the rest.
//!
//! Invariants:
//! - what happens at one moment happens in the order in which it was sent off;
//! - nothing in here calls out: it wakes tasks, and drops nothing that would come back for the lock.

use std::{collections::BTreeMap, task::Waker, time::Duration};

use matrixkv::{env::Channel, types::Rng};
use tokio::sync::{mpsc, oneshot};

use super::{
    connection::{Connection, Parcel},
    datagram::{
        old::OldEnvelopes,
        session::{Endpoint, Packet},
    },
    limits::Limits,
    names::NameServers,
    policy::{Direction, Fate, Links},
    stream::SimStream,
};
use crate::{Clock, Trace, recording::Flight, rng_for};

/// How long the operating system bears silence: unacknowledged bytes, or unanswered probes (as the real world's
/// sockets are set up, see `matrixkv::env::real`).
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(6);

/// How much later it may notice.
const NOTICE_MAX: Duration = Duration::from_secs(1);

/// The numbers of a network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub struct NetCounters {
    pub sent: u64,
    pub bytes: u64,
    pub delivered: u64,
    pub lost: u64,
    pub cut: u64,
    pub duplicated: u64,
    pub late: u64,
    /// Envelopes that found the receiver's queue of events full.
    pub overflowed: u64,
    /// Envelopes for an incarnation or a session that was over.
    pub stray: u64,
    /// Envelopes that were held back.
    pub held: u64,
    /// Envelopes that were delivered long after their time: held ones, and copies.
    pub old: u64,
    /// Raft messages between replicas of shards that arrived as datagrams.
    pub shard_messages: u64,
    pub refused: u64,
    pub streams: u64,
    pub streams_broken: u64,
}

/// An event that the queue holds until its time.
pub(super) enum Event {
    /// A task waits for this moment.
    Wake(oneshot::Sender<()>),
    /// A datagram arrives.
    Packet(Packet),
    /// A piece of a byte stream arrives at one of its ends.
    Parcel { connection: u64, end: usize, parcel: Parcel },
    /// A session looks whether its hello was answered.
    Call { endpoint: u64, session: u64 },
    /// A session may try again.
    Calm { endpoint: u64, session: u64 },
    /// Sessions and streams that still wait for the other side of a link give up, if it has been cut since then.
    SilentLink { direction: Direction, since: u64 },
    /// As above, for a machine that lost power.
    SilentHost(usize),
}

/// A machine.
#[derive(Default)]
pub(super) struct Host {
    /// It has no power.
    pub(super) off: bool,
    /// How many random numbers it was given, over all its incarnations.
    random: u64,
    pub(super) clock: Option<Clock>,
}

/// A socket that is bound to a port.
pub(super) enum Socket {
    Datagrams { endpoint: u64, channels: Vec<Channel> },
    Streams { listener: u64, accepted: mpsc::UnboundedSender<SimStream> },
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
    pub(super) endpoints: BTreeMap<u64, Endpoint>,
    /// By receiving node, over all its incarnations.
    pub(super) old: BTreeMap<usize, OldEnvelopes>,
    pub(super) queue: BTreeMap<(u64, u64), Event>,
    /// When the task that empties the queue will look again, and how to wake it before.
    pub(super) next_look: u64,
    pub(super) waker: Option<Waker>,
    pub(super) rng: Rng,
    last_id: u64,
}

fn flight(at: u64, (from, to): Direction, packet: &Packet, fate: &Fate) -> Flight {
    let (arrives, fate) = match fate {
        Fate::Cut => (None, "cut"),
        Fate::Lost => (None, "lost"),
        Fate::Arrives { after, late, again } => {
            let word = if again.is_some() {
                "twice"
            } else if *late {
                "late"
            } else {
                "arrives"
            };
            (Some(at + after.as_nanos() as u64), word)
        }
    };
    Flight { at, from, to, arrives, fate, payload: packet.payload() }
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
            endpoints: BTreeMap::new(),
            old: BTreeMap::new(),
            queue: BTreeMap::new(),
            next_look: u64::MAX,
            waker: None,
            rng: rng_for(seed, "network", &[]),
            last_id: 0,
        }
    }

    /// A number that nothing else here has.
    pub(super) fn id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn at(&mut self, at: u64, event: Event) {
        let number = self.id();
        self.queue.insert((at, number), event);
        if at < self.next_look
            && let Some(waker) = self.waker.take()
        {
            waker.wake();
        }
    }

    /// Does what is due. When the next is.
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
            Event::Packet(packet) => self.packet_arrives(now, packet),
            Event::Parcel { connection, end, parcel } => self.parcel_arrives(now, connection, end, parcel),
            Event::Call { endpoint, session } => self.call_again(now, endpoint, session),
            Event::Calm { endpoint, session } => self.calm_down(now, endpoint, session),
            Event::SilentLink { direction, since } => self.link_is_silent(now, direction, since),
            Event::SilentHost(node) => self.host_is_silent(now, node),
        }
    }

    /// Sends a datagram off; what becomes of it is up to the link.
    pub(super) fn dispatch(&mut self, now: u64, direction: Direction, packet: Packet) {
        let (from, to) = direction;
        if self.is_off(from) {
            return;
        }
        let bytes = packet.bytes();
        self.counters.sent += 1;
        self.counters.bytes += bytes;
        let fate = match self.links.fate(direction) {
            Fate::Arrives { .. } if self.limits.is_congested(now, direction) => Fate::Lost,
            Fate::Arrives { after, late, again } => {
                let queued = Duration::from_nanos(self.limits.transmit(now, direction, bytes) - now);
                Fate::Arrives { after: queued + after, late, again: again.map(|again| queued + again) }
            }
            fate => fate,
        };
        self.trace.recording(|recording| recording.flight(flight(now, direction, &packet, &fate)));
        let numbers = [to as u64, bytes, packet.digest()];
        match fate {
            Fate::Cut => {
                self.counters.cut += 1;
                self.trace.note(now, from, "-> node{}, {} bytes, hash {}: cut", numbers);
            }
            Fate::Lost => {
                self.counters.lost += 1;
                self.trace.note(now, from, "-> node{}, {} bytes, hash {}: lost", numbers);
            }
            Fate::Arrives { after, late, again } => {
                self.counters.late += u64::from(late);
                self.trace.note(now, from, "-> node{}, {} bytes, hash {}", numbers);
                if let Some(again) = again {
                    self.counters.duplicated += 1;
                    self.at(now + again.as_nanos() as u64, Event::Packet(packet.clone()));
                }
                self.at(now + after.as_nanos() as u64, Event::Packet(packet));
            }
        }
    }

    pub(super) fn host(&mut self, node: usize) -> &mut Host {
        self.hosts.entry(node).or_default()
    }

    pub(super) fn old_envelopes(&mut self, node: usize) -> &mut OldEnvelopes {
        let seed = self.seed;
        self.old.entry(node).or_insert_with(|| OldEnvelopes::new(rng_for(seed, "old envelopes", &[node as u64])))
    }

    pub(super) fn is_off(&self, node: usize) -> bool {
        self.hosts.get(&node).is_some_and(|host| host.off)
    }

    /// A process starts on `node`: there is power, and its clock starts anywhere.
    pub(super) fn start_host(&mut self, now: u64, node: usize) -> Clock {
        let clock = Clock::new(&mut self.rng_for(node), now);
        let host = self.host(node);
        host.off = false;
        host.clock = Some(clock.clone());
        clock
    }

    /// Random numbers for a process on `node`. No two incarnations have the same, or a folder that was lost would get
    /// its old token.
    pub(super) fn rng_for(&mut self, node: usize) -> Rng {
        let host = self.host(node);
        host.random += 1;
        let number = host.random;
        rng_for(self.seed, "node", &[node as u64, number])
    }

    /// When a peer notices that nothing comes any more.
    pub(super) fn notices_silence(&mut self, now: u64) -> u64 {
        now + (SILENCE_MAX + self.rng.duration(Duration::ZERO, NOTICE_MAX)).as_nanos() as u64
    }

    fn link_is_silent(&mut self, now: u64, direction: Direction, since: u64) {
        if self.links.cut_since(direction) == Some(since) {
            self.give_up_link(now, direction);
            self.lose_sessions_across(now, direction);
        }
    }

    /// Sessions and streams that still wait for `node`'s last incarnation give up: no machine answers their probes, or
    /// the node's next incarnation does.
    fn host_is_silent(&mut self, now: u64, node: usize) {
        self.give_up_dead(now, node);
        self.lose_dead_sessions(now, node);
    }
}
