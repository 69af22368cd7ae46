//! Recovery from the permanent loss of nodes: previews the result, and recovers Prophet's own raft group.

mod inventory;
mod locks;
mod poll;
mod preview;

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all, join3};
use inventory::ClusterInventory;
use matrixkv_base::{
    planted,
    types::StoreId,
    wire::{MemberInfo, ProphetReply, ProphetRequest, Request, Response},
};
use matrixkv_env::Channel;
pub use preview::RecoveryPreview;

use crate::{
    error::{Cause, Error},
    router::Router,
};

/// Timeout for a Prophet member's response.
const PROPHET_MEMBER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the recovery steps that work without a Prophet leader. Each step collects a new inventory of the cluster, so
/// any node can run it.
pub(crate) struct RecoveryCoordinator {
    router: Router,
}

impl RecoveryCoordinator {
    pub fn new(router: Router) -> RecoveryCoordinator {
        RecoveryCoordinator { router }
    }

    /// Predicts the result of giving up the `lost` stores, which are specified by node name or store id.
    pub fn preview<'a>(&'a self, lost: &'a [String]) -> BoxFuture<'a, Result<RecoveryPreview, Error>> {
        Box::pin(async move {
            planted!(PreviewAlone, {
                let own = self.router.routes_and_stores().0;
                let mut inventory = poll::collect_inventory(&self.router).await?;
                let shards_with_leader = poll::collect_health_reports(&self.router, &mut inventory).await;
                inventory.cluster_knowledge.shards = own.into_iter().map(|route| route.shard).collect();
                return Ok(RecoveryPreview::new(&inventory, shards_with_leader, lost));
            });
            let mut inventory = poll::collect_inventory(&self.router).await?;
            let shards_with_leader = poll::collect_health_reports(&self.router, &mut inventory).await;
            let mut preview = RecoveryPreview::new(&inventory, shards_with_leader, lost);
            preview.at_risk_locked_keys =
                locks::find_at_risk_keys(&self.router, inventory.cluster_knowledge.version, &preview).await;
            Ok(preview)
        })
    }

    /// Recovers Prophet if it has no leader and most of its members are on the `lost` nodes. The surviving member with
    /// the longest log continues alone, using the cluster metadata collected from all surviving nodes.
    ///
    /// If `stores` is given, only those stores count as lost, and not newer stores on the same nodes. A lost node may
    /// have rejoined with an empty data directory after an earlier recovery attempt. That node must not trigger a
    /// second recovery if it is merely unreachable.
    pub fn recover_prophet<'a>(
        &'a self,
        lost: &'a [String],
        stores: Option<&'a [StoreId]>,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            // Run these concurrently. Consecutive timeouts on dead nodes would take longer than `matrixkv ctl` waits
            // for a response.
            let settings = self.router.prophet().call(ProphetRequest::Settings);
            let (settings, inventory, members_down) =
                join3(settings, poll::collect_inventory(&self.router), self.ensure_members_are_down(lost)).await;
            if settings.is_ok() {
                return Ok(());
            }
            members_down?;
            let inventory = inventory?;
            let mut survivors = members_after_confirming_loss(&inventory, lost, stores)?;
            survivors.retain(|member| !lost.contains(&member.name));
            let mut longest = None;
            for member in &survivors {
                let reason = match self.call_member(member, ProphetRequest::LastLogPosition).await {
                    Ok(ProphetReply::LastLogPosition(end)) => {
                        if longest.is_none_or(|(longest, _)| longest < end) {
                            longest = Some((end, member));
                        }
                        continue;
                    }
                    Ok(ProphetReply::RetryLater(reason)) => reason,
                    // The node has responded, but not as a member of Prophet. So this member was removed from Prophet,
                    // and its node runs only a store: skip it.
                    Ok(_) if inventory.has_responded(member.node) => continue,
                    Ok(_) => "it is not a member of Prophet yet".into(),
                    Err(()) => "it does not answer; start it, or give it up as well".into(),
                };
                return Err(Error::new(
                    Cause::ProphetUnavailable,
                    format!("Prophet has no leader. {}: {reason}", member.name),
                ));
            }
            let Some((_, survivor)) = longest else {
                return Err(Error::invalid("no member of Prophet would be left, and a recovery needs at least one"));
            };
            let request = ProphetRequest::CatchUpAndBecomeSoleMember {
                lost: lost.to_vec(),
                knowledge: Box::new(inventory.cluster_knowledge),
            };
            match self.call_member(survivor, request).await {
                Ok(ProphetReply::Accepted) => Ok(()),
                Ok(ProphetReply::RetryLater(reason)) => {
                    Err(Error::new(Cause::ProphetUnavailable, format!("{}: {reason}", survivor.name)))
                }
                _ => Err(Error::new(Cause::ProphetUnavailable, format!("{} is still applying its log", survivor.name))),
            }
        })
    }

    /// Fails if a Prophet member still responds on one of the `lost` nodes.
    async fn ensure_members_are_down(&self, lost: &[String]) -> Result<(), Error> {
        let mut lost_members = self.router.address_book().members.clone();
        lost_members.retain(|member| lost.contains(&member.name));
        let responses =
            join_all(lost_members.iter().map(|member| self.call_member(member, ProphetRequest::LastLogPosition))).await;
        // Only a running Prophet member replies with `LastLogPosition` or `RetryLater`. A node that has lost its data
        // directory is no longer a member, so it sends a different reply and still counts as lost.
        let is_running = |(_, response): &(_, _)| {
            matches!(response, Ok(ProphetReply::LastLogPosition(_) | ProphetReply::RetryLater(_)))
        };
        match lost_members.iter().zip(responses).find(is_running) {
            Some((member, _)) => Err(Error::invalid(format!("{} answers, so it is not lost", member.name))),
            None => Ok(()),
        }
    }

    async fn call_member(&self, member: &MemberInfo, request: ProphetRequest) -> Result<ProphetReply, ()> {
        match self
            .router
            .rpc()
            .call(Channel::Prophet, &member.rpc_address, Request::Prophet(request), PROPHET_MEMBER_RESPONSE_TIMEOUT)
            .await
        {
            Ok(Response::Prophet(reply)) => Ok(reply),
            _ => Err(()),
        }
    }
}

/// Returns Prophet's members according to `inventory`, which holds the responses of the surviving nodes. Fails unless
/// those responses confirm that only the specified nodes and stores are lost.
fn members_after_confirming_loss(
    inventory: &ClusterInventory,
    lost: &[String],
    stores: Option<&[StoreId]>,
) -> Result<Vec<MemberInfo>, Error> {
    if let Some(store) = inventory.unresponsive_stores().find(|store| !lost.contains(&store.name)) {
        let reason = format!("{} does not answer; start it, or give it up as well", store.full_name());
        return Err(Error::new(Cause::ProphetUnavailable, format!("Prophet has no leader. {reason}")));
    }
    if let Some(name) = stores.and_then(|stores| inventory.rejoined_member(lost, stores)) {
        return Err(Error::new(
            Cause::ProphetUnavailable,
            format!("Prophet has no leader. {name} has rejoined Prophet with a new data directory, which is not lost"),
        ));
    }
    Ok(inventory.members().cloned().collect())
}
