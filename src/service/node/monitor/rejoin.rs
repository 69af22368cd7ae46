//! Checks whether this node meets the [condition for strict readiness](crate::status::Rejoined).

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;

use crate::{
    coordinator::health::HealthChecker,
    env::{Channel, Env},
    log,
    node::context::Context,
    status::Rejoined,
    wire::{Forward, Forwarded, Request, Response, StoreInfo},
};

/// The minimum interval between two rejoin checks.
const PAUSE: Duration = Duration::from_millis(300);
/// The timeout for a peer's ping to this node.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks whether this node has rejoined each time a request needs to know, until it has.
pub(in crate::node) async fn watch<E: Env>(context: Arc<Context<E>>) {
    let (rejoin, checker) = (&context.status().rejoin, HealthChecker::new(context.router.clone()));
    loop {
        rejoin.wanted().await;
        let (own, diagnosis) = (context.identity.get().store, checker.diagnose().await);
        let lack = match diagnosis.lack_because_of(own) {
            None => unreached_by(&context, diagnosis.peers_of(own)).await,
            lack => lack,
        };
        let Some(lack) = lack else {
            log::info!("its peers reach this node, and no shard lacks a replica because of it");
            return rejoin.set(Rejoined::Yes);
        };
        rejoin.set(if diagnosis.must_stand_in(own) { Rejoined::StandsIn(lack) } else { Rejoined::No(lack) });
        context.env.sleep(PAUSE).await;
    }
}

/// Asks each of the `peers` to ping this node, and returns a message about the first that fails. A peer's list of
/// failed connections is not enough, because it is empty until the peer has tried to connect.
async fn unreached_by<E: Env>(context: &Context<E>, peers: Vec<&StoreInfo>) -> Option<String> {
    let (address, patience) = (context.router.rpc().own_address(), context.router.rpc().patience(PING_TIMEOUT));
    let pings = peers.into_iter().map(async |peer| {
        let ping = Request::Forward(Box::new(Forward { address: address.into(), patience, request: Forwarded::Ping }));
        let answer = context.router.rpc().call(Channel::Client, &peer.client_address, ping, patience * 2).await;
        let is_reached = matches!(answer, Ok(Response::Pong | Response::Stalled));
        (!is_reached).then(|| format!("{} cannot reach this node at {address}", peer.name))
    });
    join_all(pings).await.into_iter().flatten().next()
}
