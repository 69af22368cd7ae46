//! Envelopes as datagrams: the network of a node where it does not run the real one over byte streams. It keeps the
//! same promises (see `matrixkv::env::stream_network`) and the same checks (`matrixkv::env::link`), and breaks more of
//! the rest: envelopes are lost, doubled and overtaken one by one.
//!
//! A node that sends to an address opens a session: it sends hellos until it is welcomed, is refused or times out.
//!
//! A body is
//! - queued while its peer is being called; when that fails it is given back as `Dropped`;
//! - given back at once while the back-off after a failure lasts, or when the queue is full or no frame can hold it;
//! - otherwise sent, and the link may lose it; `PeerLost` means that nothing more comes over that session.
//!
//! Invariants:
//! - every envelope is encoded when it is sent and decoded when it arrives, and goes with the identity that its sender
//!   has at that moment, which is judged as the hello was;
//! - an envelope for a session or an incarnation that is over is never handed up: it is answered with a reset. Only
//!   [`old`] envelopes need no session;
//! - `Dropped` gives back what was never sent; `PeerLost` comes after all `Dropped` of its session;
//! - a session that broke is opened again at once, and `PeerGone` follows if that is reset or times out.

mod accept;
mod dial;
pub(super) mod old;
pub(super) mod session;

use std::{io, sync::Arc};

use matrixkv::{
    env::{Channel, Identity, LinkFailure, Network, NetworkEvent, NetworkSetup, PeerVerdict, Via},
    types::{CallId, NodeToken},
    wire::Body,
};
use tokio::sync::mpsc;

use self::{
    dial::instant,
    session::{Destination, Endpoint, Packet, Payload},
};
use super::{
    Net,
    fabric::{Fabric, Socket},
};

/// A network of datagrams. Cheap to clone; with the last clone it ends.
#[derive(Clone)]
pub struct SimNetwork(Arc<Handle>);

struct Handle {
    net: Net,
    endpoint: u64,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.net.with(|fabric, now| fabric.close_endpoint(now, self.endpoint));
    }
}

impl SimNetwork {
    /// Binds every address of `setup` on `node`, or fails naming the one that cannot be bound.
    pub(crate) fn start(
        net: &Net,
        node: usize,
        setup: NetworkSetup,
    ) -> io::Result<(Self, mpsc::Receiver<NetworkEvent>)> {
        let Identity { node: token, incarnation, .. } = setup.identity.get();
        assert!(!token.is_none() && !incarnation.is_none(), "a node without a name: no peer would take its hello");
        // Half of it is kept for events that are not messages.
        let (events, events_out) = mpsc::channel(setup.limits.events_max * 2);
        let endpoint = net.with(|fabric, _| fabric.open_endpoint(node, setup, events))?;
        Ok((SimNetwork(Arc::new(Handle { net: net.clone(), endpoint })), events_out))
    }
}

impl Network for SimNetwork {
    fn send(&self, channel: Channel, address: &str, body: Body) {
        self.0.net.with(|fabric, now| fabric.send(now, self.0.endpoint, channel, address, body));
    }

    fn withdraw(&self, channel: Channel, address: &str, call: CallId) -> bool {
        self.0.net.with(|fabric, _| fabric.withdraw(self.0.endpoint, channel, address, call))
    }

    fn reply(&self, via: &Via, body: Body) {
        match via {
            Via::Dialled { channel, address } => self.send(*channel, address, body),
            Via::Accepted(guest) => self.0.net.with(|fabric, now| fabric.answer(now, self.0.endpoint, *guest, body)),
        }
    }

    fn failures(&self) -> Vec<LinkFailure> {
        self.0.net.with(|fabric, now| {
            fabric.endpoints.get_mut(&self.0.endpoint).map(|own| own.failures.list(instant(now))).unwrap_or_default()
        })
    }

    fn judge_peer(&self, channel: Channel, address: &str, node: NodeToken, verdict: PeerVerdict) {
        self.0.net.with(|fabric, now| fabric.judge_peer(now, self.0.endpoint, (channel, address), node, verdict));
    }
}

impl Fabric {
    fn open_endpoint(
        &mut self,
        node: usize,
        setup: NetworkSetup,
        events: mpsc::Sender<NetworkEvent>,
    ) -> io::Result<u64> {
        let endpoint = self.id();
        for listen in &setup.listen {
            let socket = Socket::Datagrams { endpoint, channels: listen.channels.clone() };
            self.bind(node, &listen.address, socket).inspect_err(|_| self.unbind_datagrams(endpoint))?;
        }
        // Peers that had an earlier incarnation as their guest hear of its end only here.
        self.forget_guests(|_, guest| guest == node);
        let rng = self.rng_for(node);
        self.endpoints.insert(endpoint, Endpoint::new(node, setup, events, rng));
        Ok(endpoint)
    }

    fn unbind_datagrams(&mut self, number: u64) {
        self.sockets.retain(|_, socket| !matches!(socket, Socket::Datagrams { endpoint, .. } if *endpoint == number));
    }

    /// Its process is over, and its machine notifies the peers.
    fn close_endpoint(&mut self, now: u64, number: u64) {
        let Some(endpoint) = self.endpoints.remove(&number) else { return };
        self.unbind_datagrams(number);
        for session in endpoint.sessions.values() {
            self.end_session(now, number, endpoint.node, session);
        }
        for guest in endpoint.guests.values() {
            self.speak_back(now, endpoint.node, guest, Payload::Reset);
        }
    }

    pub(super) fn close_endpoints(&mut self, now: u64, node: usize) {
        self.endpoints_of(node).into_iter().for_each(|endpoint| self.close_endpoint(now, endpoint));
    }

    /// Its machine lost power.
    pub(super) fn forget_endpoints(&mut self, node: usize) {
        self.endpoints.retain(|_, endpoint| endpoint.node != node);
    }

    fn endpoints_of(&self, node: usize) -> Vec<u64> {
        self.endpoints.iter().filter(|(_, endpoint)| endpoint.node == node).map(|(number, _)| *number).collect()
    }

    pub(super) fn packet_arrives(&mut self, now: u64, packet: Packet) {
        let (Destination::Address(node, _) | Destination::Caller(node)) = packet.to;
        self.trace.note(now, node, "<- node{}, session {}", [packet.from as u64, packet.session.1]);
        match packet.to {
            Destination::Address(node, port) => self.arrives_at_door(now, node, port, packet),
            Destination::Caller(node) => self.arrives_at_caller(now, node, packet),
        }
    }

    /// Hands an event up. Of what does not fit, messages are lost as on any full socket.
    fn report(&mut self, endpoint: u64, event: NetworkEvent) {
        let Some(found) = self.endpoints.get(&endpoint) else { return };
        let message = matches!(event, NetworkEvent::Message { .. });
        let full = message && found.events.capacity() <= found.limits.events_max;
        if full || found.events.try_send(event).is_err() {
            self.counters.overflowed += 1;
        } else if message {
            self.counters.delivered += 1;
        }
    }

    /// Reports a cluster to a node that has none yet.
    fn report_contact(&mut self, endpoint: u64, peer: Identity) {
        let lonely = self.endpoints.get(&endpoint).is_some_and(|found| found.identity.get().cluster.is_none());
        if lonely && !peer.cluster.is_none() {
            self.report(endpoint, NetworkEvent::Contact { peer });
        }
    }

    fn report_refused(
        &mut self,
        endpoint: u64,
        peer: Option<Identity>,
        address: String,
        channels: &[Channel],
        why: String,
    ) {
        self.counters.refused += 1;
        self.report(endpoint, NetworkEvent::Refused { peer, address, channels: channels.to_vec(), why });
    }
}
