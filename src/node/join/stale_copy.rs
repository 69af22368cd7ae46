//! The fencing checks at startup and shutdown, for a data directory that may be a stale copy or belong to a removed
//! store.
//!
//! A starting node asks every store that it knows for the last version of this data directory that the store has seen
//! (see [fencing](matrixkv_core::fencing)), and waits up to an election timeout for each. This keeps it from serving a
//! single-replica shard from a stale copy. It keeps retrying the unresponsive stores, because no node contacts a
//! removed store on its own.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use matrixkv_base::{
    config::Config,
    log,
    types::Incarnation,
    wire::{Request, Response},
};
use matrixkv_core::engine::EngineError;
use matrixkv_env::{Backoff, Channel, Platform, Signal, SignalSender, within};
use tokio::sync::mpsc;

use super::peers::DialledPeers;
use crate::{
    NodeError,
    context::Context,
    data::{data_dir::DataDir, fencing_errors::is_incarnation_disowned},
};

/// The interval at which the address book is checked for new stores to query.
const NEW_STORES_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The capacity of the channel on which the startup queries to peers report their first response or failure.
const STARTUP_QUERY_CHANNEL_CAPACITY: usize = 64;
/// The initial and the maximum backoff before a node is queried again.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(8));
/// The timeout for persisting the fencing state when the node exits.
const FENCING_STATE_SAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Raises this start's incarnation (start count) above `disown-incarnation`, if it is not already. An administrator
/// sets that to accept a data directory that lacks the writes of starts up to that number. Prophet may have seen those
/// starts, and would reject a lower incarnation from this node.
pub(crate) async fn raise_incarnation_if_configured(
    env: &Platform,
    config: &Config,
    data_dir: &mut DataDir,
) -> Result<(), EngineError> {
    let record = &mut data_dir.node_record;
    if !is_incarnation_disowned(config, record.incarnation) {
        return Ok(());
    }
    record.incarnation = Incarnation(config.disown_incarnation).next(env.rng().nonzero_id());
    record.versions.last_mut().expect("opening the data directory appends a version").incarnation = record.incarnation;
    data_dir.save(env).await
}

/// Persists the fencing reason if the node is exiting because its data directory is a stale copy or its store was
/// removed. The next start may not reach any peer that knows this.
pub(crate) async fn save_fence_reason(context: &Context, error: &NodeError) {
    if error.is_store_removed() {
        context.fencing().fence_as_removed_or_lost();
    }
    if context.fencing().fence_reason().is_none() {
        return;
    }
    let saved = within(&context.env, FENCING_STATE_SAVE_TIMEOUT, context.save_fencing_state()).await;
    if !matches!(saved, Some(Ok(()))) {
        log::warn!(
            ?saved,
            "failed to record in the data folder that it is barred from the cluster: do not start this node with it again"
        );
    }
}

/// Persists the last known version (incarnation and count of durable batches) of each peer's data directory, so that
/// this node can later detect stale copies of them. Called in a graceful shutdown, after the last message.
pub(crate) async fn save_peer_data_dir_versions(context: &Context) {
    let saved = within(&context.env, FENCING_STATE_SAVE_TIMEOUT, context.save_fencing_state()).await;
    if !matches!(saved, Some(Ok(()))) {
        log::warn!(?saved, "failed to save the last known versions of the other nodes' data folders");
    }
}

/// Asks all known stores whether this data directory is a stale copy or was removed. Raises `startup_checks_passed`
/// once each has been tried, unless one of them says so. Stores that are discovered later are queried too, so that they
/// also check and record this directory's version.
pub(crate) async fn check_data_dir_with_peers(
    context: Arc<Context>,
    peers: DialledPeers,
    startup_checks_passed: SignalSender,
) {
    let (completion_sender, mut completions) = mpsc::channel(STARTUP_QUERY_CHANNEL_CAPACITY);
    let mut queried = BTreeSet::from([context.config.addr_advertise_client.clone()]);
    let mut pending_count = None;
    loop {
        let new = unqueried_stores(&context, &mut queried);
        let is_start = pending_count.is_none();
        pending_count.get_or_insert(new.len());
        for address in new {
            let task = verify_data_dir_with_peer(
                context.clone(),
                peers.clone(),
                address,
                startup_checks_passed.signal(),
                is_start.then(|| completion_sender.clone()),
            );
            context.env.spawn("ask for the last version", task);
        }
        if pending_count == Some(0) && context.fencing().fence_reason().is_none() {
            startup_checks_passed.raise();
        }
        if within(&context.env, NEW_STORES_POLL_INTERVAL, completions.recv()).await.is_some() {
            pending_count = pending_count.map(|count| count - 1);
        }
    }
}

/// Returns the client addresses of the stores that have not yet been asked to check whether this node's data directory
/// is a stale copy. Adds them to `queried`, the addresses that have been asked.
fn unqueried_stores(context: &Context, queried: &mut BTreeSet<String>) -> Vec<String> {
    let address_book = context.address_book();
    let own = &context.config.addr_advertise_client;
    queried.retain(|address| address == own || address_book.nodes_at(Channel::Client, address).next().is_some());
    let stores = address_book.stores.values().filter(|store| !store.state.is_lost_or_removed());
    stores.map(|store| &store.client_address).filter(|address| queried.insert((*address).clone())).cloned().collect()
}

/// Asks the node at `address` to check and record this data directory's version (its incarnation and count of durable
/// batches). Retries until that succeeds, or `address` is no longer in the address book. `first_try` is notified after
/// the first response or failure.
async fn verify_data_dir_with_peer(
    context: Arc<Context>,
    peers: DialledPeers,
    address: String,
    startup_checks_passed: Signal,
    mut first_try: Option<mpsc::Sender<()>>,
) {
    let env = &context.env;
    let rpc = context.router.rpc();
    let config = &context.config;
    let timeout = config.raft.tick_interval * config.raft.election_timeout_ticks as u32;
    let mut backoff = Backoff::new(RETRY_BACKOFF.0, RETRY_BACKOFF.1);
    loop {
        // Ask the peer for the latest version of this node's data directory that it has seen. If the directory has not
        // reached that version, it is a stale copy. The fencing check on incoming messages then does not deliver the
        // response to this call.
        let response = rpc.call(Channel::Client, &address, Request::GetDataDirVersion, timeout).await;
        if let Some(first_try) = first_try.take() {
            // Ignore a send error. It only means that the receiver was dropped because the node has exited.
            let _ = first_try.send(()).await;
        }
        if let Ok(Response::DataDirVersion(_)) = response {
            // Wait until the startup checks have passed before asking the peer to record this data directory's version,
            // because another store may still report that this directory is a stale copy. If the peer had recorded the
            // copy's version by then, it would later reject the original directory for not having reached that version.
            startup_checks_passed.raised().await;
            let is_recorded = rpc.call(Channel::Client, &address, Request::RecordDataDirVersion, timeout).await.is_ok();
            // Retry if a different node answered at this address. The node that was meant may be the only one that has
            // seen a later version of this data directory, which would show that it is a stale copy.
            if is_recorded && !peers.reaches_wrong_node(&context.address_book(), Channel::Client, &address) {
                return;
            }
        }
        env.sleep(env.rng().jitter(backoff.next_delay())).await;
        // Stop retrying once the peer's address has left the address book. If this node is part of a copied cluster,
        // the address may belong to the original cluster, which this node must never contact. So far the allow-list has
        // blocked it, but that list is dropped once it covers the whole address book.
        if context.address_book().nodes_at(Channel::Client, &address).next().is_none() {
            return;
        }
    }
}
