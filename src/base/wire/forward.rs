//! Requests that are relayed through a third node because the direct link to the receiver is down.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{DataRequest, EtcdMessage, ProphetRequest, WatchPoll};

/// A request for a node to relay. The node sends it only once, directly, and only to an address that it already knows.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ForwardEnvelope {
    /// The destination: the client address of a store, or the `rpc_address` of a Prophet member.
    pub destination_address: String,
    /// How long the relaying node waits for the response.
    pub timeout: Duration,
    /// The request to relay.
    pub request: ForwardedRequest,
}

/// The requests that can be relayed. A [`ForwardEnvelope`] cannot itself be relayed, which rules out loops.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ForwardedRequest {
    /// A relayed [`super::Request::Ping`].
    Ping,
    /// A relayed [`super::Request::Data`].
    Data(DataRequest),
    /// A relayed [`super::Request::Prophet`].
    Prophet(ProphetRequest),
    /// A relayed [`super::Request::PollWatchedKeys`].
    Poll(Box<WatchPoll>),
    /// A relayed [`super::Request::KnowsWatchTokenIssuer`].
    KnowsWatchTokenIssuer(u64),
    /// A relayed [`super::Request::Etcd`].
    Etcd(EtcdMessage),
}
