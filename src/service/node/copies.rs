//! Detects an old copy of the node's data folder. It lacks writes that the node has acknowledged since, so it must
//! neither vote nor serve, and the node ends.
//!
//! Each start of a node is a version of its folder. The folder lists its versions, each with the number of batches that
//! its files had then. Other nodes remember the last version that they heard of, with its number of durable batches,
//! which each envelope carries. A folder that does not list that version, or whose next version began with fewer
//! batches, is an old copy. It stays one however often it is started.
//!
//! At the start a node asks all stores that it knows, and waits for each for up to an election time-out. Until then it
//! takes part in nothing. It goes on asking the silent ones while it serves.
//!
//! A copy that has run in the node's place makes the original look like an old copy. With `disown-incarnation` an
//! administrator vouches for the folder against all versions up to that incarnation. Later versions count as before.
//!
//! Limits:
//! - a copy is not detected if no reachable node heard of the missing writes;
//! - a node writes its memory of others every few seconds, and only every 256 batches;
//! - a copy from before a store had a peer has no addresses to ask. It is detected when it hears of other stores.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::sync::mpsc;

use super::{NodeError, folder::Folder, parts::Parts, versions::VERSIONS_MAX};
use crate::{
    config::Config,
    engine::EngineError,
    env::{Backoff, Channel, Env, Raise, within},
    log,
    planted::{Bug, planted},
    probe::probe,
    types::{FolderVersion, Incarnation},
    wire::{Request, Response},
};

/// The interval at which new stores are looked for.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Answers that may wait.
const ANSWERS_WAITING: usize = 64;
/// Pauses before a node is asked again: the first and the longest.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// Whether a folder with these versions contains all that was durable in the version `heard`.
pub(super) fn holds(versions: &[FolderVersion], heard: FolderVersion) -> bool {
    if planted(Bug::TrustCopies) {
        return true;
    }
    match versions.iter().position(|version| version.incarnation == heard.incarnation) {
        Some(at) => versions.get(at + 1).is_none_or(|next| heard.batch <= next.batch),
        // The list is too short to have it still.
        None => versions.len() == VERSIONS_MAX && heard.incarnation.number() < versions[0].incarnation.number(),
    }
}

fn is_disowned(config: &Config, incarnation: Incarnation) -> bool {
    u64::from(incarnation.number()) <= config.disown_incarnation
}

/// Gives this start an incarnation above the disowned ones. Other nodes refuse a lower number than they have seen.
pub(super) async fn skip_disowned<E: Env>(env: &E, config: &Config, folder: &mut Folder) -> Result<(), EngineError> {
    let record = &mut folder.record;
    if !is_disowned(config, record.incarnation) {
        return Ok(());
    }
    record.incarnation = Incarnation(config.disown_incarnation).next(env.rng().id());
    record.versions.last_mut().expect("opening the folder has added this version").incarnation = record.incarnation;
    folder.save(env).await
}

/// Asks the other stores, and raises `may_start` unless this folder is an old copy. An error ends the node. Stores that
/// this node learns of later are asked as well, or they would never hear of this version.
pub(super) async fn ask<E: Env>(
    parts: Arc<Parts<E>>,
    versions: Vec<FolderVersion>,
    may_start: Raise,
) -> Result<(), NodeError> {
    let (answer, mut answers) = mpsc::channel(ANSWERS_WAITING);
    let mut asked = BTreeSet::from([parts.config.addr_advertise_client.clone()]);
    let mut unanswered = None;
    let refusal = loop {
        let new = others(&parts, &mut asked);
        let is_start = unanswered.is_none();
        unanswered.get_or_insert(new.len());
        for address in new {
            let task = ask_one(parts.clone(), address, versions.clone(), is_start, answer.clone());
            parts.env.spawn("ask for the last version", task);
        }
        if unanswered == Some(0) {
            may_start.raise();
        }
        match within(&parts.env, LOOK_EVERY, answers.recv()).await.flatten() {
            Some(Ok(())) => unanswered = unanswered.map(|left| left - 1),
            Some(Err(refusal)) => break refusal,
            None => {}
        }
    };
    // Dropping it would let the store start before the node has ended.
    std::mem::forget(may_start);
    Err(refusal)
}

/// Addresses of stores that were not asked yet.
fn others<E: Env>(parts: &Parts<E>, asked: &mut BTreeSet<String>) -> Vec<String> {
    let address_book = parts.address_book.lock().expect("no holder panics");
    let stores = address_book.stores.values().filter(|store| !store.state.is_gone());
    stores.map(|store| &store.client_address).filter(|address| asked.insert((*address).clone())).cloned().collect()
}

fn old_copy(config: &Config, address: &str, heard: FolderVersion) -> NodeError {
    NodeError::Identity(format!(
        "dir-data = {:?} is an old copy: the node at {address} heard of batch {} in {}, which this folder does not hold. \
         Writes that were acknowledged since the copy was made are missing here, so this node must not take part. Move the \
         folder away and start again: the node returns as a new store and gets its data from the others. If this folder is \
         the original and a copy has run in its place, disown-incarnation = {} lets it start and gives up what the copy \
         has acknowledged; read docs/reference/copies.md first",
        config.dir_data.display().to_string(),
        heard.batch,
        heard.incarnation,
        heard.incarnation.number()
    ))
}

fn given_up(config: &Config, address: &str) -> NodeError {
    NodeError::Dismissed(format!(
        "dir-data = {:?} belongs to a store that an administrator removed or gave up as lost: the node at {address} says \
         so. Its shards went on without it, so it must not take part. Move the folder away and start again: the node \
         returns as a new store and gets its data from the others",
        config.dir_data.display().to_string()
    ))
}

/// Asks the node at `address` until it answers. If the node's start waits for that, sends `Ok` once: after the
/// answer, or after the first failure.
async fn ask_one<E: Env>(
    parts: Arc<Parts<E>>,
    address: String,
    versions: Vec<FolderVersion>,
    is_start: bool,
    answer: mpsc::Sender<Result<(), NodeError>>,
) {
    let Parts { env, rpc, config, .. } = &*parts;
    let patience = config.raft.tick_interval * config.raft.election_timeout_ticks as u32;
    let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
    let mut first = is_start.then_some(Ok(()));
    loop {
        let mut is_done = false;
        let refusal = match rpc.call(Channel::Client, &address, Request::LastVersion, patience).await {
            Ok(Response::LastVersion(Some(heard)))
                if !holds(&versions, heard) && !is_disowned(config, heard.incarnation) =>
            {
                probe!("a node finds that its data folder is an old copy");
                Some(old_copy(config, &address, heard))
            }
            Ok(Response::LastVersion(heard)) => {
                if let Some(heard) = heard.filter(|heard| !holds(&versions, *heard)) {
                    log::warn!(address, %heard.incarnation, "disown-incarnation overrules a node that takes this folder for an old copy");
                }
                is_done = rpc.call(Channel::Client, &address, Request::NewVersion, patience).await.is_ok();
                // The node that is meant may be the only one that knows a later version.
                let address_book = parts.address_book.lock().expect("no holder panics");
                is_done &= !parts.peers.is_wrong(&address_book, Channel::Client, &address);
                None
            }
            Ok(Response::GivenUp) => Some(given_up(config, &address)),
            _ => None,
        };
        if let Some(refusal) = refusal {
            let _ = answer.send(Err(refusal)).await;
            return;
        }
        if let Some(first) = first.take() {
            // The node may have ended.
            let _ = answer.send(first).await;
        }
        if is_done {
            return;
        }
        env.sleep(env.rng().jitter(backoff.next_delay())).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Incarnation;

    fn version(incarnation: Incarnation, batch: u64) -> FolderVersion {
        FolderVersion { incarnation, batch }
    }

    #[test]
    fn an_old_copy_lacks_an_incarnation_or_a_batch() {
        let incarnations: Vec<_> = (1..6)
            .scan(Incarnation::NONE, |incarnation, random| {
                (*incarnation = incarnation.next(random), Some(*incarnation)).1
            })
            .collect();
        let versions = [version(incarnations[0], 0), version(incarnations[1], 10), version(incarnations[2], 20)];
        assert!(holds(&versions, version(incarnations[1], 20)), "all of the second version is there");
        assert!(
            !holds(&versions, version(incarnations[1], 21)),
            "the copy was made before the second version's last batch"
        );
        assert!(holds(&versions, version(incarnations[2], 1000)), "it is this very version");
        assert!(!holds(&versions, version(incarnations[3], 0)), "a later version than this one");
        assert!(
            !holds(&versions, version(incarnations[0].next(99), 0)),
            "the second version of the original, where this is a copy's"
        );
        // The copy is started again and again.
        let more: Vec<_> =
            versions.into_iter().chain((4..40).map(|n| version(Incarnation(7 << 32 | n), 20 + n))).collect();
        assert!(!holds(&more, version(incarnations[1], 21)));
    }

    #[test]
    fn a_folder_forgets_its_oldest_lives() {
        let versions: Vec<_> = (0..VERSIONS_MAX as u64).map(|n| version(Incarnation(100 + n), n)).collect();
        assert!(holds(&versions, version(Incarnation(99), 5)), "the version is too old to be judged");
        assert!(!holds(&versions, version(Incarnation(1 << 32 | 101), 0)));
        assert!(
            !holds(&versions[1..], version(Incarnation(99), 0)),
            "the list is complete, and this version is not in it"
        );
    }
}
