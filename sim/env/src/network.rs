//! The tap in front of a node's network.

use std::sync::Arc;

use matrixkv::{
    env::{Channel, LinkFailure, Network, PeerVerdict, ReplyPath, stream_network::StreamNetwork},
    types::{CallId, ClusterId, NodeToken},
    wire::Body,
};

use super::{SimDisk, SimEnv, Witness};

/// The network of a node, whose messages a check sees before they leave.
#[derive(Clone)]
pub struct TappedNetwork {
    pub(crate) network: StreamNetwork<SimEnv>,
    pub(crate) disk: SimDisk,
    pub(crate) witness: Option<Arc<dyn Witness>>,
}

impl Network for TappedNetwork {
    fn send(&self, channel: Channel, address: &str, body: Body) {
        // Nothing leaves a machine without power.
        if let Some(witness) = self.witness.as_ref().filter(|_| self.disk.is_alive()) {
            witness.message(address, &body);
        }
        self.network.send(channel, address, body);
    }

    fn withdraw(&self, channel: Channel, address: &str, call: CallId) -> bool {
        self.network.withdraw(channel, address, call)
    }

    fn reply(&self, via: &ReplyPath, body: Body) {
        self.network.reply(via, body);
    }

    async fn leave(&self) {
        self.network.leave().await;
    }

    fn failures(&self) -> Vec<LinkFailure> {
        self.network.failures()
    }

    fn overhear(&self, cluster: ClusterId) {
        self.network.overhear(cluster);
    }

    fn judge_peer(&self, channel: Channel, address: &str, node: NodeToken, verdict: PeerVerdict) {
        self.network.judge_peer(channel, address, node, verdict);
    }
}
