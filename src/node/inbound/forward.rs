//! Relays requests for nodes that cannot reach the receiver directly.
//!
//! Invariants:
//! - a request is relayed once, and never through a second relay (by construction);
//! - [`Response::NotForwarded`] is returned only for a request that has not left this node
//!   (simulator check `Linearizable`).

use std::{sync::Arc, time::Duration};

use matrixkv_base::{
    buggify::buggify,
    types::{CallId, NodeToken},
    wire::{Body, ForwardEnvelope, ForwardedRequest, Request, Response},
};
use matrixkv_env::{Channel, ReplyPath};
use tokio::sync::Semaphore;

use crate::{budget::semaphore, context::Context, router::CallError};

/// The maximum number of relayed requests in flight. Their bytes are bounded by the send queue to the receiver.
const FORWARDED_IN_FLIGHT_MAX: usize = 16_384;
/// The maximum time to wait for the response to a relayed request.
const FORWARD_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Relays requests on behalf of other nodes.
pub(crate) struct Forwarder {
    context: Arc<Context>,
    permits: Arc<Semaphore>,
}

impl Forwarder {
    pub fn new(context: Arc<Context>) -> Self {
        Forwarder { context, permits: semaphore("forwarded requests", FORWARDED_IN_FLIGHT_MAX) }
    }

    /// Relays the request `call` from the node `from`, and sends the response back over `via`.
    pub fn forward(
        &self,
        from: NodeToken,
        via: ReplyPath,
        call: CallId,
        ForwardEnvelope { destination_address: address, timeout, request }: ForwardEnvelope,
    ) {
        let permit = self.permits.clone().try_acquire_owned().ok();
        let Some((permit, (channel, request))) = permit.zip(self.build_request_to_relay(from, &address, request))
        else {
            return self.context.network.reply(&via, Body::Response { call, response: Response::NotForwarded });
        };
        let context = self.context.clone();
        self.context.env.spawn("forward", async move {
            buggify!(Relay, "forwarding-late");
            let response =
                match context.router.rpc().call(channel, &address, request, timeout.min(FORWARD_TIMEOUT_MAX)).await {
                    Ok(response) => response,
                    Err(CallError::NotSent) => Response::NotForwarded,
                    Err(CallError::NoResponse) => Response::NoResponse,
                };
            context.network.reply(&via, Body::Response { call, response });
            drop(permit);
        });
    }

    /// Returns the channel and the request to send to `address`, or `None` if the address book has no receiver there.
    /// That check keeps other nodes from making this one dial a foreign host.
    fn build_request_to_relay(
        &self,
        from: NodeToken,
        address: &str,
        request: ForwardedRequest,
    ) -> Option<(Channel, Request)> {
        let address_book = self.context.address_book();
        let is_known = |channel| address_book.nodes_at(channel, address).next().is_some();
        let (channel, request) = match request {
            ForwardedRequest::Ping if is_known(Channel::Prophet) => (Channel::Prophet, Request::Ping),
            ForwardedRequest::Prophet(request) => (Channel::Prophet, Request::RelayedProphet { node: from, request }),
            request => (Channel::Client, request.into()),
        };
        is_known(channel).then_some((channel, request))
    }
}
