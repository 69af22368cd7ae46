//! The commands of a caller with the role admin. Each one that changes the cluster is logged and put on the timeline.

use std::{ops::Deref, time::Duration};

use bytes::Bytes;

use super::{Front, viewer::Viewer};
use crate::{
    api::keyspaces::Keyspace,
    config::ClusterSettings,
    coordinator::verify::Verifier,
    env::{Env, within},
    error::{Cause, Error},
    etcd_layer::rows,
    planted,
    types::{ClusterVersion, Role, StoreId, User},
    wire::{AdminRequest, CutId, DiskReport, DiskRequest, Exported, HeldView, Op, ProphetRequest, StoreInfo},
};

/// The interval at which this node is asked whether it knows of a change.
const POLL: Duration = Duration::from_millis(10);
/// The time for Prophet's answers, after which a node exports the users and settings that it heard last.
const PROPHET_PATIENCE: Duration = Duration::from_secs(3);

/// A caller that may change the cluster.
pub(crate) struct Admin<E: Env>(Viewer<E>);

impl<E: Env> Deref for Admin<E> {
    type Target = Viewer<E>;

    fn deref(&self) -> &Viewer<E> {
        &self.0
    }
}

/// The users and the settings of a cluster.
pub(crate) struct ClusterMetadata {
    pub users: Vec<User>,
    pub settings: ClusterSettings,
    /// Whether Prophet has just said so. Otherwise they are as this node has heard them last.
    pub is_fresh: bool,
}

impl<E: Env> Admin<E> {
    /// Refuses a caller without the role.
    pub fn new(front: Front<E>) -> Result<Admin<E>, Error> {
        front.caller.demand(Role::Admin)?;
        Ok(Admin(Viewer::new(front)?))
    }

    /// Makes `key` the first one of a new shard. A boundary that is not pinned may be merged away.
    pub async fn split(&self, key: Bytes, pins: bool) -> Result<(), Error> {
        let purpose = if pins { "" } else { " ahead of a load" };
        self.audit(&format!("split at {:?}{purpose}", String::from_utf8_lossy(&key)));
        self.execute(Op::Split { key, pins }).await.map(drop)
    }

    /// Merges the shard that begins at `key` into the one before it.
    pub async fn merge(&self, key: Bytes) -> Result<(), Error> {
        self.audit(&format!("merge at {:?}", String::from_utf8_lossy(&key)));
        self.measured("merge", self.router.merge(key)).await
    }

    /// Success says that the command is decided, and begins.
    pub async fn operate(&self, request: AdminRequest) -> Result<(), Error> {
        // A new cluster waits for its members before it takes writes, and would wait for a removed one for ever.
        let waits = matches!(request, AdminRequest::RemoveMember(_));
        planted!(RemoveMemberEarly, let waits = false);
        if waits {
            self.router.demand_writable()?;
        }
        self.audit_as(&request, &in_words(request));
        self.router.command_prophet(ProphetRequest::Admin(request)).await
    }

    pub async fn set(&self, key: String, value: String) -> Result<(), Error> {
        self.audit(&format!("set {key} to {value}"));
        self.router.command_prophet(ProphetRequest::SetSetting { key, value }).await?;
        // This node keeps the change for a recovery of Prophet.
        self.access.stale.notify_one();
        Ok(())
    }

    pub async fn users(&self) -> Result<Vec<User>, Error> {
        Ok(self.router.users().await?.unwrap_or_default())
    }

    /// Puts or removes the user `name`, and waits until this node knows it. Other nodes hear of it within seconds.
    pub async fn change_user(&self, name: String, user: Option<User>) -> Result<(), Error> {
        if let Some(user) = &user {
            self.check_keyspace(user).await?;
        }
        self.audit(&format!("{} the user {name}", if user.is_some() { "put" } else { "remove" }));
        let request = user.clone().map_or_else(|| ProphetRequest::RemoveUser(name.clone()), ProphetRequest::PutUser);
        self.router.command_prophet(request).await?;
        self.access.stale.notify_one();
        let known = async {
            while !self.access.knows(&name, user.as_ref()) {
                self.env.sleep(POLL).await;
            }
        };
        within(&self.env, self.limits.request_deadline, known).await;
        Ok(())
    }

    /// Refuses a user that would gain or lose a shared keyspace of etcd's API without the command saying so.
    async fn check_keyspace(&self, user: &User) -> Result<(), Error> {
        if user.keyspace().is_some() {
            return self.router.demand_version(ClusterVersion::SHARED_KEYSPACES);
        }
        if !self.router.knows(ClusterVersion::SHARED_KEYSPACES) {
            return Ok(());
        }
        let (name, users) = (&user.name, self.users().await?);
        if let Some(known) = users.iter().find(|known| known.name == *name) {
            return match known.keyspace().filter(|keyspace| keyspace != name) {
                None => Ok(()),
                Some(keyspace) => Err(Error::invalid(format!(
                    "{name} has the keyspace {keyspace}: keep it with --keyspace {keyspace}, or leave it with --keyspace {name}"
                ))),
            };
        }
        let sharer_of = |keyspace: &str| users.iter().find(|other| other.keyspace() == Some(keyspace));
        let mut sharer = sharer_of(name);
        if let Some(of_default) = sharer_of(Keyspace::DEFAULT)
            && self.router.get(rows::default_owner()).await?.is_some_and(|owner| owner == *name)
        {
            sharer = Some(of_default);
        }
        sharer.map_or(Ok(()), |User { name: other, .. }| {
            Err(Error::invalid(format!(
                "{other} uses the keyspace of {name}: add {name} with --keyspace {name} to share it"
            )))
        })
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
        Ok(ClusterMetadata { users, settings, is_fresh })
    }

    /// If Prophet has lost its majority with the nodes of these names, a member that is left goes on alone.
    pub async fn recover_prophet(&self, lost: &[String], stores: Option<&[StoreId]>) -> Result<(), Error> {
        self.audit(&format!("recover Prophet without {lost:?}"));
        self.recovery.recover_prophet(lost, stores).await
    }

    /// Lets the restore `name` go on `without` some stores, or in spite of its losses.
    pub fn confirm_restore(&self, name: &str, without: &[String], accepts_loss: bool) -> Result<(), Error> {
        let loss = if accepts_loss { ", and accept its losses" } else { "" };
        self.audit(&format!("go on with the restore {name:?} without {without:?}{loss}"));
        match self.status.restore().wait.as_mut().filter(|wait| wait.name() == name) {
            Some(wait) => wait.confirm(without, accepts_loss).map_err(Error::invalid),
            None => Err(Error::invalid(format!("this node does not wait for a restore named {name:?}"))),
        }
    }

    /// Ends the hold of an upgrade on all nodes.
    pub fn finish_upgrade(&self) {
        self.audit(&"finish the upgrade");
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
