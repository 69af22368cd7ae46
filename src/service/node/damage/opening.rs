//! Opens the data folder of a starting node, and decides what becomes of files that cannot be opened.
//!
//! Invariant: files are given up only if they have wrong bytes, or if the disk has failed to read them again and again
//! and the other nodes have a majority without them. Shared storage gives a passing error to all nodes at once.

use std::time::Duration;

use super::{outside::Outside, refill};
use crate::{
    config::Config,
    env::{Env, ReadFault, SharedLock, within},
    log,
    node::{
        NodeError, NodeOptions, Stop,
        data::{
            damaged_files::DamagedFiles,
            folder::{self, Folder},
        },
    },
    planted::{Bug, planted},
};

/// The seconds between two tries to open files that the disk cannot read.
const PAUSES: [u64; 4] = [1, 2, 4, 8];

/// The open folder; `None` if the node was stopped while its disk failed.
pub(in crate::node) async fn open<E: Env>(
    env: &E,
    options: &NodeOptions,
    stop: &Stop,
) -> Result<Option<Folder>, NodeError> {
    let NodeOptions { config, build, .. } = options;
    let lock = SharedLock::new(folder::lock(env.disk(), &config.dir_data)?);
    let (files, mut pauses) = (DamagedFiles::new(env, config), PAUSES.map(Duration::from_secs).into_iter());
    let (fault, why) = loop {
        let (fault, why) = match Folder::open(env, config, *build, lock.clone()).await {
            Err(NodeError::BadFile(fault, why)) => (fault, why),
            opened => return opened.map(Some),
        };
        let fault = if planted(Bug::ReadErrorIsDamage) { ReadFault::WrongBytes } else { fault };
        let (ReadFault::Unreadable, Some(pause)) = (fault, pauses.next()) else { break (fault, why) };
        log::warn!(why, ?pause, "the disk cannot read the data folder: this node tries again");
        if within(env, pause, stop.raised()).await.is_some() {
            return Ok(None);
        }
    };
    if !files.has_peers()? {
        return Err(NodeError::Disk(why));
    }
    // Files with wrong bytes will never open, and so help no majority.
    if fault == ReadFault::Unreadable
        && let Err(obstacle) = can_be_spared(env, config, &files).await
    {
        log::error!(obstacle, "this node keeps the files that it cannot read, since the cluster may need them");
        return Err(NodeError::Damaged { why, is_given_up: false });
    }
    Err(files.give_up(why).await)
}

async fn can_be_spared<E: Env>(env: &E, config: &Config, files: &DamagedFiles<E::Disk>) -> Result<(), String> {
    let contacts = files.contacts().ok_or(
        "it cannot read the addresses of its peers either; if `ctl status` shows that all shards serve, move its data \
         folder away",
    )?;
    let outside = Outside::connect(env, config, contacts.cluster).await?;
    let (knowledge, _) = outside.ask_all(&contacts.addresses).await;
    if knowledge.members.is_empty() {
        return Err("no node that knows the cluster answers".into());
    }
    refill::can_be_spared(&outside.router(config, knowledge, contacts.store), contacts.store).await
}
