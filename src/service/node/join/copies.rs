//! The start and the end of a node whose data folder may be an old copy, or that of a store which is gone. A copy lacks
//! writes that the node has acknowledged since, so it must neither vote nor serve.
//!
//! Each start of a node is a version of its folder. The folder lists its versions, each with the number of batches that
//! its files had then. Other nodes remember the last version that they have admitted, with its number of durable batches,
//! which each envelope carries. A folder that does not list that version, or whose next version began with fewer
//! batches, is an old copy. [`crate::node::inbound::admission`] compares them, and keeps such a folder out.
//!
//! A starting node also asks all stores that it knows, and waits for each for up to an election time-out. So it is
//! admitted before its store sends anything, and it does not serve a shard with one replica from a refused folder. It
//! goes on asking the silent stores, because no node calls a store that is gone.
//!
//! A refusal is saved in the folder, which does not open again. A copy that has run in the node's place makes the
//! original look like an old copy. With `disown-incarnation` an administrator vouches for the folder against all
//! versions up to that incarnation. Later versions count as before.
//!
//! Limits:
//! - a copy is admitted by each node that has not heard of the missing writes;
//! - a node writes its memory of others every few seconds, and only every 256 batches.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::sync::mpsc;

use super::peers::Peers;
use crate::{
    config::Config,
    engine::EngineError,
    env::{Backoff, Channel, Env, Raise, within},
    log,
    node::{
        NodeError,
        context::Context,
        data::{
            folder::Folder,
            refusal::is_disowned,
            versions::{LastVersions, Refusal},
        },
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
/// The time for the disk to save a refusal.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Gives this start an incarnation above the disowned ones. Other nodes refuse a lower number than they have seen.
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
pub(in crate::node) async fn save_refusal<E: Env>(context: &Context<E>, versions: &LastVersions, error: &NodeError) {
    if error.is_dismissal() {
        versions.refuse(Refusal::GivenUp);
    }
    if !versions.is_refused() {
        return;
    }
    context.address_book().versions = versions.coarse();
    let saved = within(&context.env, SAVE_TIMEOUT, context.save_address_book()).await;
    if !matches!(saved, Some(Ok(()))) {
        log::warn!(?saved, "the refusal is not saved in the data folder: do not start this node with it again");
    }
}

/// Asks the other stores, and raises `may_start` unless one refuses this folder. Stores that this node learns of later
/// are asked as well, since an older build would not hear of this version otherwise.
pub(in crate::node) async fn ask<E: Env>(
    context: Arc<Context<E>>,
    versions: LastVersions,
    peers: Peers,
    may_start: Raise,
) {
    let (answer, mut answers) = mpsc::channel(ANSWERS_WAITING);
    let mut asked = BTreeSet::from([context.config.addr_advertise_client.clone()]);
    let mut unanswered = None;
    loop {
        let new = others(&context, &mut asked);
        let is_start = unanswered.is_none();
        unanswered.get_or_insert(new.len());
        for address in new {
            let task = ask_one(context.clone(), peers.clone(), address, is_start.then(|| answer.clone()));
            context.env.spawn("ask for the last version", task);
        }
        if unanswered == Some(0) && !versions.is_refused() {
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
    let stores = address_book.stores.values().filter(|store| !store.state.is_gone());
    stores.map(|store| &store.client_address).filter(|address| asked.insert((*address).clone())).cloned().collect()
}

/// Asks the node at `address` until it answers. `first_try` hears of the first answer or failure.
async fn ask_one<E: Env>(
    context: Arc<Context<E>>,
    peers: Peers,
    address: String,
    mut first_try: Option<mpsc::Sender<()>>,
) {
    let (env, rpc, config) = (&context.env, context.router.rpc(), &context.config);
    let patience = config.raft.tick_interval * config.raft.election_timeout_ticks as u32;
    let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
    loop {
        let mut is_done = false;
        // Admission passes the answer on only if this folder has the version in it.
        if let Ok(Response::LastVersion(_)) = rpc.call(Channel::Client, &address, Request::LastVersion, patience).await
        {
            is_done = rpc.call(Channel::Client, &address, Request::NewVersion, patience).await.is_ok();
            // The node that is meant may be the only one that knows a later version.
            let address_book = context.address_book();
            is_done &= !peers.is_wrong(&address_book, Channel::Client, &address);
        }
        if let Some(first_try) = first_try.take() {
            // The node may have ended.
            let _ = first_try.send(()).await;
        }
        if is_done {
            return;
        }
        env.sleep(env.rng().jitter(backoff.next_delay())).await;
    }
}
