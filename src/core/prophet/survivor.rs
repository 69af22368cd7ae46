//! Recovery of Prophet's own group after a permanent quorum loss: one surviving member forms a new single-member group.
//!
//! The survivor treats its whole log as committed and applies it. It may have missed splits, moves, stores, users and
//! settings, so it merges in the [`KnownClusterMetadata`] of all remaining nodes. It then writes a group with itself as
//! the only member, and opens that group in the next [`Prophet::ready`]. The lost members may have allocated ids that
//! no node knows about, so the id counter skips far ahead. A [restore](crate::restore) from volume snapshots uses the
//! same procedure.

use std::{collections::BTreeMap, time::Duration};

use super::{MemberExitReason, OutgoingMessage, Prophet, ReplyTicket, requests::STORES_MAX};
use crate::{
    engine::{Batch, EngineError, View},
    log,
    probe::probe,
    raft::Group,
    types::{Instant, NodeToken, ShardId, StoreId},
    wire::{KnownClusterMetadata, MemberInfo, ProphetReply, ProphetRequest, RestorePlan, RestoreReport, StoreInfo},
};

/// Approximately how long a store's heartbeat is delayed when the store tries the lost Prophet members first, before it
/// reaches the surviving one.
const HEARTBEAT_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The progress of a Prophet member that is replacing Prophet's raft group with a new one in which it is the only
/// member, after a quorum loss or a restore.
pub(super) enum SoleMemberRecovery {
    /// Recovering from a quorum loss: the member applies its log, then merges in what the other nodes know.
    Recovering(ReplyTicket, Box<KnownClusterMetadata>),
    /// Restoring from volume snapshots: the member applies its log, then follows the restore plan.
    RestoringFromSnapshots(Box<RestorePlan>),
    /// The last write batch has replaced Prophet's raft group with a new one in which this is the only member. The next
    /// [`Prophet::ready`] opens that group. Holds the handle for responding to the recovery request, if any.
    NewGroupWritten(Option<ReplyTicket>),
}

/// The stores that sent heartbeats to this member while it knew no leader. A recovery of Prophet after a quorum loss
/// needs them, because possibly no other node knows these stores.
pub(super) struct LeaderlessHeartbeatLog {
    member_started_at: Instant,
    /// Each store's last heartbeat, with its arrival time.
    last_heartbeat_by_store: BTreeMap<StoreId, (StoreInfo, Instant)>,
}

impl LeaderlessHeartbeatLog {
    pub fn new(now: Instant) -> LeaderlessHeartbeatLog {
        LeaderlessHeartbeatLog { member_started_at: now, last_heartbeat_by_store: BTreeMap::new() }
    }
}

impl Prophet {
    /// Records the sender of `request` if it is a store heartbeat and this member knows no leader.
    pub(super) fn record_heartbeat_if_leaderless(&mut self, node: NodeToken, request: ProphetRequest) {
        let (ProphetRequest::StoreHeartbeat(heartbeat) | ProphetRequest::StoreHeartbeatWithOrphans(heartbeat, _)) =
            request
        else {
            return;
        };
        let info = heartbeat.info;
        let is_store = info.node == node && !info.id.is_none();
        if is_store && self.group.leader_and_term().0.is_none() {
            let now = self.now;
            let retention = self.store_discovery_time() * 2;
            self.heartbeats_while_leaderless.last_heartbeat_by_store.retain(|_, (_, at)| now.since(*at) <= retention);
            let is_full = self.heartbeats_while_leaderless.last_heartbeat_by_store.len() >= STORES_MAX;
            if !is_full {
                self.heartbeats_while_leaderless.last_heartbeat_by_store.insert(info.id, (info, now));
            }
        }
    }

    /// Returns the time within which every running store sends this member at least one heartbeat, if Prophet has no
    /// leader and the stores are searching for one.
    fn store_discovery_time(&self) -> Duration {
        self.store_heartbeat_interval() * 2 + HEARTBEAT_RETRY_DELAY
    }

    /// Responds with what this member knows about the cluster, for rebuilding Prophet after a quorum loss: its metadata
    /// and, while it has no leader, the stores that sent it heartbeats.
    pub(super) fn cluster_knowledge_reply(&self) -> ProphetReply {
        let Some((meta, own)) = self.cluster_metadata().zip(self.own_member_info()) else {
            return ProphetReply::NotLeader(None);
        };
        let mut knowledge = meta.export_cluster_knowledge();
        if self.group.leader_and_term().0.is_none() {
            if self.now.since(self.heartbeats_while_leaderless.member_started_at) < self.store_discovery_time() {
                return ProphetReply::RetryLater(format!(
                    "{} has just started, and is waiting for store heartbeats",
                    own.name
                ));
            }
            let senders = self
                .heartbeats_while_leaderless
                .last_heartbeat_by_store
                .values()
                .filter(|(_, at)| self.now.since(*at) <= self.store_discovery_time() * 2);
            knowledge.merge(KnownClusterMetadata {
                stores: senders.map(|(info, _)| info.clone()).collect(),
                ..KnownClusterMetadata::default()
            });
        }
        ProphetReply::ClusterKnowledge(Box::new(knowledge))
    }

    /// Responds with the position of this member's last log entry, provided that it knows no leader.
    pub(super) fn last_log_position_reply(&self) -> ProphetReply {
        match self.group.leader_and_term().0.is_none() && self.sole_member_recovery.is_none() {
            true => ProphetReply::LastLogPosition(self.group.last_log_position()),
            false => ProphetReply::RetryLater("Prophet has a leader".into()),
        }
    }

    /// Starts forming a new single-member group after a quorum loss. Returns `None` if the response is deferred until
    /// this member leads the new group.
    pub(super) fn recover_as_sole_member(
        &mut self,
        ticket: ReplyTicket,
        lost_node_names: &[String],
        knowledge: Box<KnownClusterMetadata>,
    ) -> Option<ProphetReply> {
        if self.sole_member_recovery.is_some() || !self.group.leader_and_term().0.is_none() {
            return Some(ProphetReply::RetryLater("this member has a leader, or is already rebuilding Prophet".into()));
        }
        let members = self.cluster_metadata().map(|meta| meta.members()).unwrap_or_default();
        let voters = || members.iter().filter(|member| member.voter);
        // The request may be stale: a new member may have joined under the name of a lost node since it was sent. Such
        // a member has a higher id than any in the request, and does not count as lost.
        let newest = knowledge.members.iter().map(|member| member.id).max();
        let is_lost =
            |member: &MemberInfo| lost_node_names.contains(&member.name) && newest.is_none_or(|id| member.id <= id);
        let has_quorum = 2 * voters().filter(|member| !is_lost(member)).count() > voters().count();
        if has_quorum || !members.iter().any(|member| member.id == self.group.replica()) {
            return Some(ProphetReply::RetryLater(
                "this member knows of a surviving quorum, or has no metadata".into(),
            ));
        }
        self.group.leave_group_and_force_commit();
        self.sole_member_recovery = Some(SoleMemberRecovery::Recovering(ticket, knowledge));
        None
    }

    /// Adds this member's state to the restore `report` of its data directory, if it has metadata. `own` has the
    /// member's current addresses.
    pub fn add_to_restore_report(&self, own: MemberInfo, report: &mut RestoreReport) {
        let Some(meta) = self.cluster_metadata() else { return };
        report.prophet_member = Some((MemberInfo { id: self.replica(), ..own }, self.group.last_log_position()));
        report.cluster_knowledge.merge(KnownClusterMetadata {
            shards: Vec::new(),
            members: Vec::new(),
            ..meta.export_cluster_knowledge()
        });
        report.last_allocated_id = report.last_allocated_id.max(meta.next_id());
    }

    /// Starts this Prophet member after it was [opened without starting an election](Self::open_without_campaign).
    /// `node` identifies its data directory. `plan` is the plan of that directory's last restore from volume snapshots,
    /// if any.
    pub fn resume_member_after_open(&mut self, node: NodeToken, plan: Option<&RestorePlan>) {
        match plan.filter(|plan| self.replica().0 < plan.first_allocated_id()) {
            None => self.group.campaign_if_sole_voter(),
            Some(plan) if plan.survivor.node == node => {
                self.group.leave_group_and_force_commit();
                self.sole_member_recovery = Some(SoleMemberRecovery::RestoringFromSnapshots(Box::new(plan.clone())));
            }
            Some(_) => self.exit_reason = Some(MemberExitReason::Replaced),
        }
    }

    /// Opens the new single-member group, if the previous batch wrote one.
    pub(super) fn open_single_member_group(&mut self, view: &View) -> Result<(), EngineError> {
        let Some(SoleMemberRecovery::NewGroupWritten(ticket)) = self.sole_member_recovery else { return Ok(()) };
        self.sole_member_recovery = None;
        let config = self.config.raft_group.clone();
        let rng = self.rng.fork();
        self.group = Group::open(ShardId::METADATA, self.incarnation, config, rng, self.ticks, view)?;
        self.group.campaign_if_sole_voter();
        log::warn!("rebuilt Prophet's group with this node as its only member");
        if let Some(ticket) = ticket {
            self.next_ready.send_before_commit.push(OutgoingMessage::Reply { ticket, reply: ProphetReply::Accepted });
        }
        Ok(())
    }

    /// While this member rebuilds Prophet's group with itself as the only member, writes that new group to `batch`.
    /// Does nothing until the old group's log is fully applied.
    pub(super) fn write_single_member_group(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        let Some(recovery) = self.sole_member_recovery.take_if(|_| self.group.has_applied_whole_log()) else {
            return Ok(());
        };
        let Some(mut machine) = self.cluster_metadata().cloned() else { return Ok(()) };
        let (own, ticket) = match recovery {
            SoleMemberRecovery::Recovering(ticket, knowledge) => {
                // The member has no metadata entry if the log that it has just applied contained its own removal.
                let Some(own) = self.own_member_info() else { return Ok(()) };
                machine.merge_cluster_knowledge(*knowledge, batch)?;
                (MemberInfo { voter: true, ..own }, Some(ticket))
            }
            SoleMemberRecovery::RestoringFromSnapshots(plan) => {
                machine.begin_restore(&plan, batch)?;
                (plan.survivor, None)
            }
            SoleMemberRecovery::NewGroupWritten(_) => {
                unreachable!("the new group was opened earlier in this ready cycle")
            }
        };
        machine.become_sole_member(&own, batch)?;
        probe!(Recovery, "a member of Prophet goes on alone after the majority is lost");
        self.group.erase(batch);
        Group::write_recovered_group(
            self.group.term_and_applied_index(),
            ShardId::METADATA,
            super::meta::peer_of(&own),
            &machine,
            batch,
        );
        self.sole_member_recovery = Some(SoleMemberRecovery::NewGroupWritten(ticket));
        Ok(())
    }
}
