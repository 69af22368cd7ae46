//! Drops, delays and duplicates individual messages (envelopes) between a node's transport and the rest of the node. A
//! byte stream never loses or repeats a message, but full queues, retries and broken connections occasionally do. This
//! module makes that happen at a chosen rate.
//!
//! Invariants:
//! - A delayed envelope must pass the link's incarnation and cluster checks again on delivery.
//! - A delayed envelope is never delivered after its connection was reported lost. Only [old](super::old) envelopes
//!   are.
//! - All other events are delivered in order.

use std::time::Duration;

use matrixkv::{
    env::{NetworkEvent, ReplyPath, SharedNodeIdentity},
    wire::Body,
};
use tokio::sync::mpsc;

use super::{
    Net,
    fabric::{Event, Fabric},
    inbox::Inbox,
    old::{Arrival, OldEnvelopes},
    policy::Fate,
};
use crate::rng_for;

impl Net {
    /// Injects envelope faults into the `incoming` events of a transport on `node`. Returns the events that the node
    /// sees, and the task that forwards them, which must run on that node.
    pub(crate) fn intercept(
        &self,
        node: usize,
        identity: SharedNodeIdentity,
        mut incoming: mpsc::Receiver<NetworkEvent>,
    ) -> (mpsc::Receiver<NetworkEvent>, impl Future<Output = ()> + Send + use<>) {
        let (events, seen) = mpsc::channel(incoming.max_capacity());
        let number = self.with(|fabric, _| fabric.open_inbox(node, identity, events.clone()));
        let net = self.clone();
        let moving = async move {
            loop {
                let event = tokio::select! {
                    biased;
                    event = incoming.recv() => event,
                    // Exit so that `incoming` is dropped, which shuts the transport down.
                    () = events.closed() => None,
                };
                let Some(event) = event else { break };
                if let Some(event) = net.with(|fabric, now| fabric.filter(now, number, event))
                    && events.send(event).await.is_err()
                {
                    break;
                }
            }
            net.with(|fabric, _| fabric.inboxes.remove(&number));
        };
        (seen, moving)
    }
}

impl Fabric {
    fn open_inbox(&mut self, node: usize, identity: SharedNodeIdentity, events: mpsc::Sender<NetworkEvent>) -> u64 {
        let (number, own) = (self.id(), identity.get());
        self.senders.insert((own.node, own.incarnation), node);
        let old = OldEnvelopes::new(rng_for(self.seed, "old envelopes", &[node as u64, number]));
        let (incarnations, lost_at) = Default::default();
        self.inboxes.insert(number, Inbox { node, identity, events, incarnations, lost_at, old });
        number
    }

    /// Applies envelope faults to `event`, and returns it if it should be delivered now.
    fn filter(&mut self, now: u64, number: u64, event: NetworkEvent) -> Option<NetworkEvent> {
        let inbox = self.inboxes.get_mut(&number)?;
        let arrival = match event {
            NetworkEvent::Message { channel, sender, via, body } => Arrival { channel, sender, via, body },
            NetworkEvent::PeerLost { channel, ref address, .. } => {
                inbox.lost_at.insert(ReplyPath::OutboundConnection { channel, address: address.clone() }, now);
                return Some(event);
            }
            NetworkEvent::PeerUp { peer, .. } => {
                inbox.incarnations.insert(peer.node, peer.incarnation);
                return Some(event);
            }
            _ => return Some(event),
        };
        let (peer, to) = (arrival.sender.identity, inbox.node);
        inbox.incarnations.insert(peer.node, peer.incarnation);
        // The sender is unknown if a fault impersonates a foreign node and writes its own frames. Let those pass.
        let Some(&from) = self.senders.get(&(peer.node, peer.incarnation)) else { return Some(arrival.into()) };
        if self.links.harms_envelopes((from, to)) && !self.is_on_time(now, number, (from, to), &arrival) {
            return None;
        }
        let inbox = self.inboxes.get_mut(&number)?;
        if self.keeps_old_envelopes && inbox.old.keep(from, &arrival) {
            self.note_fate(&arrival, "held back");
            return None;
        }
        self.counters.shard_messages += match &arrival.body {
            Body::RaftBatch(all) => all.len() as u64,
            body => u64::from(matches!(body, Body::Raft(_))),
        };
        Some(arrival.into())
    }

    /// Draws an envelope's fate, and returns whether to deliver it now. Queues delayed deliveries and duplicates.
    fn is_on_time(&mut self, now: u64, inbox: u64, direction: (usize, usize), arrival: &Arrival) -> bool {
        let fate = self.links.fate(direction);
        let Fate::Arrives { after, late, again } = fate else {
            self.counters.lost += 1;
            let numbers = [arrival.sender.seq, direction.0 as u64];
            self.trace.note(now, direction.1, "envelope {} of node{} is lost", numbers);
            self.note_fate(arrival, if fate == Fate::Cut { "cut" } else { "lost" });
            return false;
        };
        let mut postpone = |by: Duration, fate| {
            self.note_fate(arrival, fate);
            self.at(now + by.as_nanos() as u64, Event::Envelope { inbox, since: now, arrival: arrival.clone().into() });
        };
        if let Some(again) = again {
            postpone(again, "twice");
        }
        if late {
            postpone(after, "late");
        }
        self.counters.duplicated += u64::from(again.is_some());
        self.counters.late += u64::from(late);
        !late
    }

    fn note_fate(&self, Arrival { sender, .. }: &Arrival, fate: &'static str) {
        let envelope = (sender.identity.node, sender.identity.incarnation, sender.seq);
        self.trace.recording(|recording| _ = recording.fates.insert(envelope, fate));
    }

    /// Delivers an envelope that was delayed at time `since`, unless its connection has been reported lost since then.
    pub(super) fn envelope_arrives(&mut self, now: u64, number: u64, since: u64, arrival: Arrival) {
        let Some(inbox) = self.inboxes.get(&number) else { return };
        if inbox.lost_at.get(&arrival.via).is_none_or(|lost| *lost < since) {
            self.deliver_out_of_order(now, number, arrival);
        }
    }

    /// Delivers each old envelope of `node` with probability `chance`, regardless of partitions.
    pub(super) fn deliver_old(&mut self, now: u64, node: usize, chance: f64) {
        let Some((&number, inbox)) = self.inboxes.iter_mut().rfind(|(_, inbox)| inbox.node == node) else { return };
        for arrival in inbox.old.pick(chance) {
            self.deliver_out_of_order(now, number, arrival);
        }
    }

    /// Delivers an envelope out of order. The envelope is dropped if it is from another cluster or an earlier
    /// incarnation, or if the node's queue is full.
    fn deliver_out_of_order(&mut self, now: u64, number: u64, arrival: Arrival) {
        let (inbox, peer, seq) = (&self.inboxes[&number], arrival.sender.identity, arrival.sender.seq);
        let cluster = inbox.identity.get().cluster;
        let is_ours = cluster.is_none() || peer.cluster.is_none() || cluster == peer.cluster;
        let is_current = inbox.incarnations.get(&peer.node) == Some(&peer.incarnation);
        if is_ours && is_current && inbox.events.try_send(arrival.into()).is_ok() {
            self.trace.note(now, inbox.node, "gets envelope {} out of its order", [seq]);
        }
    }
}
