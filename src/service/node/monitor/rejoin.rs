//! Looks whether this node meets the [condition of strict readiness](crate::status::Rejoined).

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

/// The least time between two looks.
const PAUSE: Duration = Duration::from_millis(300);
/// The time for a peer to reach this node.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// Looks whenever a request asks, until the condition holds.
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

/// Names the first of the `peers` that cannot ping this node. A peer's list of failures would not do: it is empty
/// until the peer has tried.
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
