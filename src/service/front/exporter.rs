//! The requests of a backup, for a caller with the right to make one.

use std::{ops::Deref, time::Duration};

use bytes::Bytes;

use super::Front;
use crate::{
    config::ClusterSettings,
    coordinator::cut::CutRevisions,
    env::{Env, within},
    error::{Cause, Error},
    types::{KeyRange, Order, Role, User},
    wire::{ChangedKeys, CutId, Exported, HeldView, ProphetRequest, RangeOp},
};

/// The time for Prophet's answers, after which a node exports the users and settings that it heard last.
const PROPHET_PATIENCE: Duration = Duration::from_secs(3);

/// A restored cluster begins so many generations after its backup. The backup's cluster may have been recovered since
/// the backup, or may still be, and each recovery begins a generation.
const GENERATIONS_SKIPPED: u64 = 16;

/// A caller that may back up.
pub(crate) struct Exporter<E: Env>(Front<E>);

impl<E: Env> Deref for Exporter<E> {
    type Target = Front<E>;

    fn deref(&self) -> &Front<E> {
        &self.0
    }
}

/// The users and the settings of a cluster.
pub(crate) struct ClusterMetadata {
    pub users: Vec<User>,
    pub settings: ClusterSettings,
    /// The highest generation of any shard's versions.
    pub generation: u64,
    /// Whether Prophet has just said so. Otherwise they are as this node has heard them last.
    pub is_fresh: bool,
}

impl<E: Env> Exporter<E> {
    /// Refuses a caller without the right.
    pub fn new(front: Front<E>) -> Result<Exporter<E>, Error> {
        front.caller.demand_backups()?;
        Ok(Exporter(front))
    }

    /// A page of the shard that has `from`, from a view of that shard or from a cut of all shards.
    pub async fn export_page(
        &self,
        from: Bytes,
        view: Option<HeldView>,
        cut: Option<CutId>,
        bytes_max: u32,
    ) -> Result<Exported, Error> {
        if from.is_empty() && view.is_none() {
            self.audit(&"export all keys");
        }
        match cut {
            Some(cut) => self.export_in(cut, from, bytes_max).await,
            None => self.export(from, view, bytes_max).await,
        }
    }

    /// The revisions and the locked keys of all shards in a cut.
    pub async fn revisions(&self, cut: CutId) -> Result<CutRevisions, Error> {
        self.cuts.revisions(cut).await
    }

    /// The first keys of `range`, which lies in one shard of the cut, that have changed `after` that revision.
    pub async fn changed_keys(&self, cut: CutId, range: KeyRange, after: u64) -> Result<ChangedKeys, Error> {
        self.cuts.changed_keys(cut, range, after).await
    }

    /// The first rows of these ascending `keys` in a cut.
    pub async fn export_keys(&self, cut: CutId, keys: Vec<Bytes>, bytes_max: u32) -> Result<Exported, Error> {
        self.export_of(Box::pin(self.cuts.rows(cut, keys, bytes_max))).await
    }

    /// The first rows of `range` in a cut.
    pub async fn export_range(&self, cut: CutId, range: KeyRange, bytes_max: u32) -> Result<Exported, Error> {
        self.export_of(self.cuts.page(cut, range, Order::Ascending, u32::MAX, bytes_max)).await
    }

    /// It needs no Prophet, since a backup matters most when a part of the cluster is lost.
    pub async fn metadata(&self) -> Result<ClusterMetadata, Error> {
        let asking = async { (self.router.users().await, self.router.settings().await) };
        let (users, settings, is_fresh) = match within(&self.env, PROPHET_PATIENCE, asking).await {
            Some((Ok(users), Ok(settings))) => (users, Some(settings), true),
            _ => (self.access.users(), self.router.known_settings(), false),
        };
        let Some((users, settings)) = users.zip(settings) else {
            return Err(Error::new(
                Cause::NoProphet,
                "Prophet does not answer, and this node has not heard the settings",
            ));
        };
        let generation = self.router.routes().losses_max().max(settings.first_generation);
        Ok(ClusterMetadata { users, settings, generation, is_fresh })
    }

    /// Prepares the restore of a backup whose cluster had reached `generation`. Only an administrator may.
    pub async fn skip_versions(&self, generation: u64) -> Result<(), Error> {
        self.caller.demand(Role::Admin)?;
        let highest = RangeOp::GENERATION_MAX - GENERATIONS_SKIPPED;
        if generation > highest {
            return Err(Error::invalid(format!("generation: {generation} is too high; 0 to {highest} are valid")));
        }
        self.audit(&format!("skip the versions of generation {generation}, for a restore"));
        self.router.raise_generation(generation + GENERATIONS_SKIPPED).await?;
        // This node keeps the change for a recovery of Prophet.
        self.access.stale.notify_one();
        Ok(())
    }

    /// Notes that a backup has just been completed.
    pub async fn note_backup(&self) -> Result<(), Error> {
        self.router.demand_registered()?;
        self.audit(&"note a complete backup");
        let time = self.env.unix_time().as_secs();
        self.router.command_prophet(ProphetRequest::NoteBackup(time)).await?;
        // Prophet's leader shows it only after its next survey.
        self.metrics.last_backup(time);
        Ok(())
    }

    /// Notes that a continuous backup can restore the moment of `age` ago. The audit log would get a line every five
    /// seconds, so it has only the cuts.
    pub async fn note_point(&self, age: Duration) -> Result<(), Error> {
        self.router.demand_registered()?;
        let too_old = || Error::new(Cause::Invalid, "age-ms: the point would be of a time before 1970");
        let time = self.env.unix_time().checked_sub(age).ok_or_else(too_old)?.as_secs();
        self.router.command_prophet(ProphetRequest::NotePoint(time)).await?;
        self.metrics.last_point(time);
        Ok(())
    }
}
