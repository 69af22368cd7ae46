//! The two networks that a node may have in the simulator, and the tap in front of them.

use matrixkv::{
    env::{Channel, LinkFailure, Network, PeerVerdict, Via, stream_network::StreamNetwork},
    types::{CallId, NodeToken},
    wire::Body,
};

use super::{SimDisk, SimEnv, SimNetwork, Tap};

/// One of them.
#[derive(Clone)]
pub enum EitherNetwork {
    /// See [`super::NetworkKind::Datagrams`].
    Datagrams(SimNetwork),
    /// See [`super::NetworkKind::Streams`].
    Streams(StreamNetwork<SimEnv>),
}

impl Network for EitherNetwork {
    fn send(&self, channel: Channel, address: &str, body: Body) {
        match self {
            EitherNetwork::Datagrams(network) => network.send(channel, address, body),
            EitherNetwork::Streams(network) => network.send(channel, address, body),
        }
    }

    fn withdraw(&self, channel: Channel, address: &str, call: CallId) -> bool {
        match self {
            EitherNetwork::Datagrams(network) => network.withdraw(channel, address, call),
            EitherNetwork::Streams(network) => network.withdraw(channel, address, call),
        }
    }

    fn reply(&self, via: &Via, body: Body) {
        match self {
            EitherNetwork::Datagrams(network) => network.reply(via, body),
            EitherNetwork::Streams(network) => network.reply(via, body),
        }
    }

    fn failures(&self) -> Vec<LinkFailure> {
        match self {
            EitherNetwork::Datagrams(network) => network.failures(),
            EitherNetwork::Streams(network) => network.failures(),
        }
    }

    fn judge_peer(&self, channel: Channel, address: &str, node: NodeToken, verdict: PeerVerdict) {
        match self {
            EitherNetwork::Datagrams(network) => network.judge_peer(channel, address, node, verdict),
            EitherNetwork::Streams(network) => network.judge_peer(channel, address, node, verdict),
        }
    }
}

/// The network of a node, whose messages a check sees before they leave.
#[derive(Clone)]
pub struct TappedNetwork {
    pub(crate) network: EitherNetwork,
    pub(crate) disk: SimDisk,
    pub(crate) tap: Option<Tap>,
}

impl Network for TappedNetwork {
    fn send(&self, channel: Channel, address: &str, body: Body) {
        // Nothing leaves a machine without power.
        if let Some(tap) = self.tap.as_ref().filter(|_| self.disk.is_alive()) {
            tap(&body);
        }
        self.network.send(channel, address, body);
    }

    fn withdraw(&self, channel: Channel, address: &str, call: CallId) -> bool {
        self.network.withdraw(channel, address, call)
    }

    fn reply(&self, via: &Via, body: Body) {
        self.network.reply(via, body);
    }

    fn failures(&self) -> Vec<LinkFailure> {
        self.network.failures()
    }

    fn judge_peer(&self, channel: Channel, address: &str, node: NodeToken, verdict: PeerVerdict) {
        self.network.judge_peer(channel, address, node, verdict);
    }
}
