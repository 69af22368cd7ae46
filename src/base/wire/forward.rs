//! Requests that go through a third node, because the link to their receiver is cut.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{DataRequest, EtcdMessage, Poll, ProphetRequest};

/// A request that a node is asked to send on. It does so once, directly, and only to an address that it knows itself.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Forward {
    /// The client address of a store, or the `rpc_address` of a member of Prophet.
    pub address: String,
    /// The time for which the forwarding node waits for the answer.
    pub patience: Duration,
    /// The request.
    pub request: Forwarded,
}

/// The requests that can be forwarded. A forwarded request is not among them, so none goes in circles.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Forwarded {
    /// See [`super::Request::Ping`].
    Ping,
    /// See [`super::Request::Data`].
    Data(DataRequest),
    /// See [`super::Request::Prophet`].
    Prophet(ProphetRequest),
    /// See [`super::Request::Poll`].
    Poll(Box<Poll>),
    /// See [`super::Request::KnowsIssuer`].
    KnowsIssuer(u64),
    /// See [`super::Request::Etcd`].
    Etcd(EtcdMessage),
}
