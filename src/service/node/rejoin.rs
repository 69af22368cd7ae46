//! Looks whether this node meets the [condition of strict readiness](crate::router::Rejoin).

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;

use super::parts::Parts;
use crate::{
    coordinator::health::HealthChecker,
    env::{Channel, Env},
    log,
    status::Rejoined,
    types::ClusterVersion,
    wire::{Forward, Forwarded, Request, Response, StoreInfo},
};

/// The least time between two looks.
const PAUSE: Duration = Duration::from_millis(300);
/// The time for a peer to reach this node.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// Looks whenever a request asks, until the condition holds.
pub(super) async fn watch<E: Env>(parts: Arc<Parts<E>>) {
    let (rejoin, checker) = (&parts.status.rejoin, HealthChecker::new(parts.router.clone()));
    loop {
        rejoin.wanted().await;
        let (own, diagnosis) = (parts.identity.get().store, checker.diagnose().await);
        let lack = match diagnosis.lack_because_of(own) {
            None => unreached_by(&parts, diagnosis.peers_of(own)).await,
            lack => lack,
        };
        let Some(lack) = lack else {
            log::info!("its peers reach this node, and no shard lacks a replica because of it");
            return rejoin.set(Rejoined::Yes);
        };
        rejoin.set(if diagnosis.must_stand_in(own) { Rejoined::StandsIn(lack) } else { Rejoined::No(lack) });
        parts.env.sleep(PAUSE).await;
    }
}

/// Names the first of the `peers` that cannot ping this node. A peer's list of failures would not do: it is empty
/// until the peer has tried.
async fn unreached_by<E: Env>(parts: &Parts<E>, peers: Vec<&StoreInfo>) -> Option<String> {
    if !parts.router.knows(ClusterVersion::REPORTS) {
        return None;
    }
    let (address, patience) = (parts.rpc.own_address(), parts.rpc.patience(PING_TIMEOUT));
    let pings = peers.into_iter().map(async |peer| {
        let ping = Request::Forward(Box::new(Forward { address: address.into(), patience, request: Forwarded::Ping }));
        let answer = parts.rpc.call(Channel::Client, &peer.client_address, ping, patience * 2).await;
        (answer != Ok(Response::Pong)).then(|| format!("{} cannot reach this node at {address}", peer.name))
    });
    join_all(pings).await.into_iter().flatten().next()
}
