//! The commands of a caller with the role admin. Each one that changes the cluster is logged and put on the timeline.

use std::ops::Deref;

use bytes::Bytes;

use super::{Front, viewer::Viewer};
use crate::{
    coordinator::verify::Verifier,
    env::Env,
    error::Error,
    planted,
    types::{Role, StoreId},
    wire::{AdminRequest, DiskReport, DiskRequest, Op, ProphetRequest, StoreInfo},
};

/// A caller that may change the cluster.
pub(crate) struct Admin<E: Env>(Viewer<E>);

impl<E: Env> Deref for Admin<E> {
    type Target = Viewer<E>;

    fn deref(&self) -> &Viewer<E> {
        &self.0
    }
}

impl<E: Env> Admin<E> {
    /// Refuses a caller without the role.
    pub fn new(front: Front<E>) -> Result<Admin<E>, Error> {
        front.caller.demand(Role::Admin)?;
        Ok(Admin(Viewer::new(front)?))
    }

    /// Makes `key` the first one of a new shard. A boundary that is not pinned may be merged away.
    pub async fn split(&self, key: Bytes, pins: bool) -> Result<(), Error> {
        let words = format!("split at {:?}", String::from_utf8_lossy(&key));
        let split = self.execute(Op::Split { key, pins });
        if pins {
            return self.audit_retried(&words, &words, split).await.map(drop);
        }
        self.audit_repeated(&format!("{words} ahead of a load"), "split shards ahead of a load");
        split.await.map(drop)
    }

    /// Merges the shard that begins at `key` into the one before it.
    pub async fn merge(&self, key: Bytes) -> Result<(), Error> {
        let words = format!("merge at {:?}", String::from_utf8_lossy(&key));
        self.audit_retried(&words, &words, self.measured("merge", self.router.merge(key))).await
    }

    /// Success says that the command is decided, and begins.
    pub async fn operate(&self, request: AdminRequest) -> Result<(), Error> {
        // A new cluster waits for its members before it takes writes, and would wait for a removed one for ever.
        let waits = matches!(request, AdminRequest::RemoveMember(_));
        planted!(RemoveMemberEarly, let waits = false);
        if waits {
            self.router.demand_writable()?;
        }
        let command = self.router.command_prophet(ProphetRequest::Admin(request));
        // `ctl recover` gives all its stores up again if one is refused.
        if matches!(request, AdminRequest::GiveUp(_)) {
            self.audit_repeated(&request, &in_words(request));
            return command.await;
        }
        self.audit_retried(&request, &in_words(request), command).await
    }

    pub async fn set(&self, key: String, value: String) -> Result<(), Error> {
        let words = format!("set {key} to {value}");
        let command = self.router.command_prophet(ProphetRequest::SetSetting { key, value });
        self.audit_retried(&words, &words, command).await?;
        // This node keeps the change for a recovery of Prophet.
        self.access.stale.notify_one();
        Ok(())
    }

    /// If Prophet has lost its majority with the nodes of these names, a member that is left goes on alone.
    pub async fn recover_prophet(&self, lost: &[String], stores: Option<&[StoreId]>) -> Result<(), Error> {
        let words = format!("recover Prophet without {lost:?}");
        self.audit_repeated(&words, &words);
        self.recovery.recover_prophet(lost, stores).await
    }

    /// Lets the restore `name` go on `without` some stores, or in spite of its losses.
    pub fn confirm_restore(&self, name: &str, without: &[String], accepts_loss: bool) -> Result<(), Error> {
        let loss = if accepts_loss { ", and accept its losses" } else { "" };
        let words = format!("go on with the restore {name:?} without {without:?}{loss}");
        self.audit_repeated(&words, &words);
        match self.status.restore().wait.as_mut().filter(|wait| wait.name() == name) {
            Some(wait) => wait.confirm(without, accepts_loss).map_err(Error::invalid),
            None => Err(Error::invalid(format!("this node does not wait for a restore named {name:?}"))),
        }
    }

    /// Ends the hold of an upgrade on all nodes.
    pub fn finish_upgrade(&self) {
        let words = "finish the upgrade";
        self.audit_repeated(&words, words);
        self.status.upgrade.finish();
    }

    /// Lets all stores read their data, or with `deletes_lost` delete the keys whose values are lost.
    pub async fn verify(&self, deletes_lost: bool) -> Vec<(StoreInfo, Option<DiskReport>)> {
        let (request, action) = match deletes_lost {
            true => (DiskRequest::Discard, "delete the keys with lost values"),
            false => (DiskRequest::Verify, "verify all data"),
        };
        self.audit(&action);
        Verifier::new(self.router.clone()).reports(request).await
    }
}

fn in_words(request: AdminRequest) -> String {
    match request {
        AdminRequest::TransferLeader(shard, store) => format!("let {store} lead {shard}"),
        AdminRequest::AddReplica(shard, store) => format!("add a replica of {shard} on {store}"),
        AdminRequest::RemoveReplica(shard, store) => format!("remove the replica of {shard} on {store}"),
        AdminRequest::Drain(store) => format!("drain {store}"),
        AdminRequest::Undrain(store) => format!("undrain {store}"),
        AdminRequest::RemoveStore(store) => format!("remove {store}"),
        AdminRequest::GiveUp(store) => format!("give up {store}"),
        AdminRequest::RemoveMember(member) => format!("remove Prophet's member {}", member.0),
    }
}
