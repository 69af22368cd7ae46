//! Commands for callers with the admin role. Each command that changes the cluster is logged and added to the timeline.

use std::ops::Deref;

use bytes::Bytes;
use matrixkv_base::{
    planted,
    types::{Role, StoreId},
    wire::{AdminRequest, DiskReport, DiskRequest, Op, ProphetRequest, StoreInfo},
};
use matrixkv_client::api::keyspaces::{KeyspacePage, KeyspaceRead, KeyspaceWrite, KeyspaceWritten};

use super::{Gateway, viewer::ViewerGateway};
use crate::{Keyspaces, coordinator::verify::ReplicaVerifier, error::Error};

/// A gateway whose caller has the admin role, and so may change the cluster.
pub struct AdminGateway(ViewerGateway);

impl Deref for AdminGateway {
    type Target = ViewerGateway;

    fn deref(&self) -> &ViewerGateway {
        &self.0
    }
}

impl AdminGateway {
    /// Wraps `gateway`, or fails if its caller lacks the admin role.
    pub fn new(gateway: Gateway) -> Result<AdminGateway, Error> {
        gateway.caller.require_role(Role::Admin)?;
        Ok(AdminGateway(ViewerGateway::new(gateway)?))
    }

    /// Splits a shard so that `key` starts a new one. Unless `pins_boundary` is set, a later merge may remove the
    /// boundary.
    pub async fn split(&self, key: Bytes, pins_boundary: bool) -> Result<(), Error> {
        let description = format!("split at {:?}", String::from_utf8_lossy(&key));
        let split = self.execute(Op::Split { key, pins_boundary });
        if pins_boundary {
            return self.audit_retryable_command(&description, &description, split).await.map(drop);
        }
        self.audit_repeated_command(&format!("{description} ahead of a load"), "split shards ahead of a load");
        split.await.map(drop)
    }

    /// Merges the shard that begins at `key` into the one before it.
    pub async fn merge(&self, key: Bytes) -> Result<(), Error> {
        let description = format!("merge at {:?}", String::from_utf8_lossy(&key));
        self.audit_retryable_command(&description, &description, self.run_with_metrics("merge", self.router.merge(key)))
            .await
    }

    /// Submits an administrative command to Prophet. Success means that Prophet has accepted the command, not that it
    /// has finished.
    pub async fn submit_to_prophet(&self, request: AdminRequest) -> Result<(), Error> {
        // A new cluster accepts writes only once all its members have joined. If a member were removed before then, the
        // cluster would never become writable.
        let needs_writable_cluster = matches!(request, AdminRequest::RemoveMember(_));
        planted!(RemoveMemberEarly, let needs_writable_cluster = false);
        if needs_writable_cluster {
            self.router.require_writable()?;
        }
        let command = self.router.send_prophet_command(ProphetRequest::Admin(request));
        // Audit a request that declares a store lost as one that may be repeated, so that the console's timeline shows
        // a single event for it. `ctl recover` sends one such request per store, and if any is refused, it resends all
        // of them, including those that had succeeded.
        if matches!(request, AdminRequest::DeclareStoreLost(_)) {
            self.audit_repeated_command(&request, &describe_command(request));
            return command.await;
        }
        self.audit_retryable_command(&request, &describe_command(request), command).await
    }

    /// Changes a setting for the whole cluster.
    pub async fn set_cluster_setting(&self, key: String, value: String) -> Result<(), Error> {
        let description = format!("set {key} to {value}");
        let command = self.router.send_prophet_command(ProphetRequest::SetSetting { key, value });
        self.audit_retryable_command(&description, &description, command).await?;
        // Refresh this node's copy of the users and cluster settings. If Prophet loses its quorum, it recovers them
        // from the nodes' copies, which must therefore include this change.
        self.access.user_refresh_needed.notify_one();
        Ok(())
    }

    /// Opens a cluster that was founded with `await-restore`, and waits until the request deadline for all nodes to
    /// learn of it. Repeating the command changes nothing.
    pub async fn open_to_clients(&self) -> Result<(), Error> {
        let deadline = self.env.now() + self.limits.request_deadline;
        // An open cluster may have a version without the command.
        if self.settings().await?.is_closed {
            let description = "open the cluster to clients";
            let command = self.router.send_prophet_command(ProphetRequest::OpenToClients);
            self.audit_retryable_command(&description, description, command).await?;
        }
        // The settings travel with the users.
        self.propagate_users(deadline).await;
        Ok(())
    }

    /// Recovers Prophet if it lost its quorum with the nodes named in `lost`. One surviving member then continues
    /// alone.
    pub async fn recover_prophet(&self, lost: &[String], stores: Option<&[StoreId]>) -> Result<(), Error> {
        let description = format!("recover Prophet without {lost:?}");
        self.audit_repeated_command(&description, &description);
        self.recovery.recover_prophet(lost, stores).await
    }

    /// Lets the restore from volume snapshots called `name`, which is waiting for confirmation, proceed without the
    /// stores in `without`. If `accepts_loss` is set, it proceeds even if data is lost.
    pub fn confirm_restore(&self, name: &str, without: &[String], accepts_loss: bool) -> Result<(), Error> {
        let loss = if accepts_loss { ", and accept its losses" } else { "" };
        let description = format!("go on with the restore {name:?} without {without:?}{loss}");
        self.audit_repeated_command(&description, &description);
        match self.status.lock_restore_state().plan_waiter.as_mut().filter(|wait| wait.restore_name() == name) {
            Some(wait) => wait.confirm_losses(without, accepts_loss).map_err(Error::invalid),
            None => Err(Error::invalid(format!("this node does not wait for a restore named {name:?}"))),
        }
    }

    /// Lifts the hold that the `hold-upgrade` setting has put on an upgrade, on all nodes, so that the cluster version
    /// can be raised.
    pub fn finish_upgrade(&self) {
        let description = "finish the upgrade";
        self.audit_repeated_command(&description, description);
        self.status.upgrade_hold.finish_upgrade();
    }

    /// Reads a page of the keys of an etcd keyspace.
    pub async fn read_keyspace(&self, request: KeyspaceRead) -> Result<KeyspacePage, Error> {
        self.etcd_layer()?.read(request).await
    }

    /// Puts and deletes keys of an etcd keyspace, unless clients have written them since the request's revision.
    pub async fn write_keyspace(&self, request: KeyspaceWrite) -> Result<KeyspaceWritten, Error> {
        let layer = self.etcd_layer()?;
        let description = format!("restore keys of the etcd keyspace {:?}", request.keyspace);
        self.audit_repeated_command(&description, &description);
        layer.write(request).await
    }

    /// Returns the etcd layer. Fails until this node serves keys, and so knows the cluster version.
    fn etcd_layer(&self) -> Result<&dyn Keyspaces, Error> {
        self.router.require_registered()?;
        self.router.require_serving()?;
        self.router.keyspaces().ok_or_else(|| Error::invalid("this node has no etcd layer"))
    }

    /// Makes all stores verify their data or, with `deletes_lost`, delete the keys whose values are lost. Returns each
    /// store's disk report.
    pub async fn scrub_or_discard_lost_values(&self, deletes_lost: bool) -> Vec<(StoreInfo, Option<DiskReport>)> {
        let (request, action) = match deletes_lost {
            true => (DiskRequest::DiscardLostValues, "delete the keys with lost values"),
            false => (DiskRequest::StartFullSpeedScrub, "verify all data"),
        };
        self.audit(&action);
        ReplicaVerifier::new(self.router.clone()).disk_reports(request).await
    }
}

fn describe_command(request: AdminRequest) -> String {
    match request {
        AdminRequest::TransferLeader(shard, store) => format!("let {store} lead {shard}"),
        AdminRequest::AddReplica(shard, store) => format!("add a replica of {shard} on {store}"),
        AdminRequest::RemoveReplica(shard, store) => format!("remove the replica of {shard} on {store}"),
        AdminRequest::Drain(store) => format!("drain {store}"),
        AdminRequest::Undrain(store) => format!("undrain {store}"),
        AdminRequest::RemoveStore(store) => format!("remove {store}"),
        AdminRequest::DeclareStoreLost(store) => format!("give up {store}"),
        AdminRequest::RemoveMember(member) => format!("remove Prophet's member {}", member.0),
    }
}
