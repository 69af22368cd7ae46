//! Checks whether this node has [rejoined its cluster](crate::status::RejoinStatus) as a full member since it started,
//! so that an orchestrator may safely stop the next node.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use matrixkv_base::{
    log,
    wire::{ForwardEnvelope, ForwardedRequest, Request, Response, StoreInfo},
};
use matrixkv_env::Channel;

use crate::{context::Context, coordinator::health::HealthChecker, status::RejoinStatus};

/// The minimum interval between two checks of whether this node has rejoined its cluster.
const REJOIN_CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// The timeout for the ping that this node asks each peer to send it, to check that the peer can reach it.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs until this node has fully rejoined its cluster after starting. Checks that on demand, whenever a client sends a
/// strict readiness request, which succeeds only after the node has rejoined.
pub(crate) async fn monitor_until_rejoined(context: Arc<Context>) {
    let rejoin = &context.status().rejoin;
    let checker = HealthChecker::new(context.router.clone());
    loop {
        rejoin.wait_for_evaluation_request().await;
        let own = context.identity.get().store;
        let diagnosis = checker.diagnose().await;
        let blocker = match diagnosis.rejoin_blocker(own) {
            None => find_peer_that_cannot_ping(&context, diagnosis.responding_peers(own)).await,
            blocker => blocker,
        };
        let Some(blocker) = blocker else {
            log::info!("rejoined the cluster: its peers reach this node, and no shard lacks a replica because of it");
            return rejoin.publish_status(RejoinStatus::HasRejoined);
        };
        rejoin.publish_status(if diagnosis.must_report_ready_before_rejoin(own) {
            RejoinStatus::ReadyWithoutRejoining(blocker)
        } else {
            RejoinStatus::NotRejoined(blocker)
        });
        context.env.sleep(REJOIN_CHECK_INTERVAL).await;
    }
}

/// Asks each of the `peers` to ping this node, and returns a message about the first that fails. A peer's list of
/// failed connections is not enough, because it is empty until the peer has tried to connect.
async fn find_peer_that_cannot_ping(context: &Context, peers: Vec<&StoreInfo>) -> Option<String> {
    let address = context.router.rpc().own_address();
    let timeout = context.router.rpc().add_round_trip_margin(PING_TIMEOUT);
    let pings = peers.into_iter().map(async |peer| {
        let ping = Request::Forward(Box::new(ForwardEnvelope {
            destination_address: address.into(),
            timeout,
            request: ForwardedRequest::Ping,
        }));
        let response = context.router.rpc().call(Channel::Client, &peer.client_address, ping, timeout * 2).await;
        let is_reached = matches!(response, Ok(Response::Pong | Response::StoreStalled));
        (!is_reached).then(|| format!("{} cannot reach this node at {address}", peer.name))
    });
    join_all(pings).await.into_iter().flatten().next()
}
