//! The start and the end of a node whose data folder may be an old copy, or that of a store which is gone.
//!
//! A starting node asks all stores that it knows for a [challenge](crate::admission), and waits for each for up to an
//! election timeout. So it does not serve a shard with one replica from a refused folder. It goes on asking the silent
//! stores, because no node calls a store that is gone.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::sync::mpsc;

use super::peers::Peers;
use crate::{
    config::Config,
    engine::EngineError,
    env::{Backoff, Channel, Env, Raise, Signal, within},
    log,
    node::{
        NodeError,
        context::Context,
        data::{folder::Folder, refusal::is_disowned},
    },
    types::Incarnation,
    wire::{Request, Response},
};

/// The interval at which new stores are looked for.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Answers that may wait.
const ANSWERS_WAITING: usize = 64;
/// Pauses before a node is asked again: the first and the longest.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(8));
/// The time for the disk to save admission's memory at the end.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Gives this start an incarnation above the disowned ones. Prophet refuses a lower number than it has seen.
pub(in crate::node) async fn skip_disowned<E: Env>(
    env: &E,
    config: &Config,
    folder: &mut Folder,
) -> Result<(), EngineError> {
    let record = &mut folder.record;
    if !is_disowned(config, record.incarnation) {
        return Ok(());
    }
    record.incarnation = Incarnation(config.disown_incarnation).next(env.rng().id());
    record.versions.last_mut().expect("opening the folder has added this version").incarnation = record.incarnation;
    folder.save(env).await
}

/// Saves the refusal of this node's folder, if the node ends with one. The next start may reach no node that knows.
pub(in crate::node) async fn save_refusal<E: Env>(context: &Context<E>, error: &NodeError) {
    if error.is_dismissal() {
        context.admission().dismiss();
    }
    if context.admission().refusal().is_none() {
        return;
    }
    let saved = within(&context.env, SAVE_TIMEOUT, context.save_memory()).await;
    if !matches!(saved, Some(Ok(()))) {
        log::warn!(?saved, "the refusal is not saved in the data folder: do not start this node with it again");
    }
}

/// Saves the last versions of the other folders at a graceful shutdown, after the last message.
pub(in crate::node) async fn save_last_versions<E: Env>(context: &Context<E>) {
    let saved = within(&context.env, SAVE_TIMEOUT, context.save_memory()).await;
    if !matches!(saved, Some(Ok(()))) {
        log::warn!(?saved, "the last versions of the other nodes' data folders are not saved");
    }
}

/// Asks the other stores, and raises `may_start` unless one refuses this folder. Stores that this node learns of later
/// are asked as well, since an older build would not hear of this version otherwise.
pub(in crate::node) async fn ask<E: Env>(context: Arc<Context<E>>, peers: Peers, may_start: Raise) {
    let (answer, mut answers) = mpsc::channel(ANSWERS_WAITING);
    let mut asked = BTreeSet::from([context.config.addr_advertise_client.clone()]);
    let mut unanswered = None;
    loop {
        let new = others(&context, &mut asked);
        let is_start = unanswered.is_none();
        unanswered.get_or_insert(new.len());
        for address in new {
            let task =
                ask_one(context.clone(), peers.clone(), address, may_start.signal(), is_start.then(|| answer.clone()));
            context.env.spawn("ask for the last version", task);
        }
        if unanswered == Some(0) && context.admission().refusal().is_none() {
            may_start.raise();
        }
        if within(&context.env, LOOK_EVERY, answers.recv()).await.is_some() {
            unanswered = unanswered.map(|left| left - 1);
        }
    }
}

/// Addresses of stores that were not asked yet.
fn others<E: Env>(context: &Context<E>, asked: &mut BTreeSet<String>) -> Vec<String> {
    let address_book = context.address_book();
    let own = &context.config.addr_advertise_client;
    asked.retain(|address| address == own || address_book.nodes_at(Channel::Client, address).next().is_some());
    let stores = address_book.stores.values().filter(|store| !store.state.is_gone());
    stores.map(|store| &store.client_address).filter(|address| asked.insert((*address).clone())).cloned().collect()
}

/// Asks the node at `address` until it answers, or has moved. `first_try` hears of the first answer or failure.
async fn ask_one<E: Env>(
    context: Arc<Context<E>>,
    peers: Peers,
    address: String,
    may_start: Signal,
    mut first_try: Option<mpsc::Sender<()>>,
) {
    let (env, rpc, config) = (&context.env, context.router.rpc(), &context.config);
    let patience = config.raft.tick_interval * config.raft.election_timeout_ticks as u32;
    let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
    loop {
        // Admission passes the answer on only if this folder has the version in it.
        let answer = rpc.call(Channel::Client, &address, Request::LastVersion, patience).await;
        if let Some(first_try) = first_try.take() {
            // The node may have ended.
            let _ = first_try.send(()).await;
        }
        if let Ok(Response::LastVersion(_)) = answer {
            // Another store may still refuse this folder. If this one remembered it by then, it would refuse the original.
            may_start.raised().await;
            let is_remembered = rpc.call(Channel::Client, &address, Request::NewVersion, patience).await.is_ok();
            // The node that is meant may be the only one that knows a later version.
            if is_remembered && !peers.is_wrong(&context.address_book(), Channel::Client, &address) {
                return;
            }
        }
        env.sleep(env.rng().jitter(backoff.next_delay())).await;
        // If this node is a copy, the store's original runs at that address, and the allow-list will end.
        if context.address_book().nodes_at(Channel::Client, &address).next().is_none() {
            return;
        }
    }
}
