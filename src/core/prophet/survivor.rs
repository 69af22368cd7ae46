//! Recovery of Prophet's own group after a permanent quorum loss: one surviving member forms a new single-member group.
//!
//! The survivor treats its whole log as committed and applies it. It may have missed splits, moves, stores, users and
//! settings, so it merges in the [`Knowledge`] of all remaining nodes. It then writes a group with itself as the only
//! member, and opens that group in the next turn. The lost members may have allocated ids that no node knows about, so
//! the counter skips far ahead. A [restore](crate::restore) from volume snapshots uses the same procedure.

use std::{collections::BTreeMap, time::Duration};

use super::{Ended, Prophet, Send, Ticket, requests::STORES_MAX};
use crate::{
    engine::{Batch, EngineError, View},
    log, planted,
    probe::probe,
    raft::Group,
    types::{Instant, NodeToken, ShardId, StoreId},
    wire::{Knowledge, MemberInfo, ProphetReply, ProphetRequest, RestorePlan, RestoreReport, StoreInfo},
};

/// Approximate time that a store spends trying unresponsive members before its heartbeat reaches this one.
const DETOUR: Duration = Duration::from_secs(2);

/// The progress of a member that is forming a new single-member group.
pub(super) enum Survivor {
    /// Recovering from a quorum loss: the member applies its log, then merges in what the other nodes know.
    Applies(Ticket, Box<Knowledge>),
    /// Restoring from volume snapshots: the member applies its log, then follows the restore plan.
    Restores(Box<RestorePlan>),
    /// The last batch contains the new group, which the next turn opens.
    IsWritten(Option<Ticket>),
}

/// The stores that sent heartbeats to this member while it knew no leader. A recovery needs them, because possibly no
/// other node knows these stores.
pub(super) struct Callers {
    /// When this member started.
    since: Instant,
    /// Each store's last heartbeat, with its arrival time.
    stores: BTreeMap<StoreId, (StoreInfo, Instant)>,
}

impl Callers {
    pub fn new(now: Instant) -> Callers {
        Callers { since: now, stores: BTreeMap::new() }
    }
}

impl Prophet {
    /// Records the sender of `request` if it is a store heartbeat and this member knows no leader.
    pub(super) fn note_caller(&mut self, node: NodeToken, request: ProphetRequest) {
        let (ProphetRequest::StoreHeartbeat(heartbeat) | ProphetRequest::StoreHeartbeatWithRemnants(heartbeat, _)) =
            request
        else {
            return;
        };
        let info = heartbeat.info;
        let is_store = info.node == node && !info.id.is_none();
        if is_store && self.group.leadership().0.is_none() {
            let (now, lately) = (self.now, self.calling_time() * 2);
            self.callers.stores.retain(|_, (_, at)| now.since(*at) <= lately);
            let is_full = self.callers.stores.len() >= STORES_MAX;
            self.callers.stores.extend((!is_full).then_some((info.id, (info, now))));
        }
    }

    /// Returns the time within which every running store sends a heartbeat to a member that knows no leader.
    fn calling_time(&self) -> Duration {
        self.store_heartbeat_interval() * 2 + DETOUR
    }

    /// Responds with what this member knows about the cluster: its metadata and, while it has no leader, the stores
    /// that sent it heartbeats.
    pub(super) fn knowledge(&self) -> ProphetReply {
        let Some((meta, own)) = self.meta().zip(self.own_info()) else { return ProphetReply::NotLeader(None) };
        let mut knowledge = meta.knowledge();
        if self.group.leadership().0.is_none() {
            if self.now.since(self.callers.since) < self.calling_time() {
                return ProphetReply::Later(format!("{} has just started, and waits for the stores to call", own.name));
            }
            let callers = self.callers.stores.values().filter(|(_, at)| self.now.since(*at) <= self.calling_time() * 2);
            knowledge
                .merge(Knowledge { stores: callers.map(|(info, _)| info.clone()).collect(), ..Knowledge::default() });
        }
        ProphetReply::Knowledge(Box::new(knowledge))
    }

    /// Responds with the position of this member's last log entry, provided that it knows no leader.
    pub(super) fn log_end(&self) -> ProphetReply {
        match self.group.leadership().0.is_none() && self.survivor.is_none() {
            true => ProphetReply::LogEnd(self.group.log_end()),
            false => ProphetReply::Later("Prophet has a leader".into()),
        }
    }

    /// Starts forming a new single-member group after a quorum loss. `lost` has the names of the lost nodes. Returns
    /// `None` if the response is deferred until this member leads the new group.
    pub(super) fn go_on_alone(
        &mut self,
        ticket: Ticket,
        lost: &[String],
        knowledge: Box<Knowledge>,
    ) -> Option<ProphetReply> {
        if self.survivor.is_some() || !self.group.leadership().0.is_none() {
            return Some(ProphetReply::Later("it has a leader, or goes on alone already".into()));
        }
        let members = self.meta().map(|meta| meta.members()).unwrap_or_default();
        let voters = || members.iter().filter(|member| member.voter);
        // The request may be stale. A member that has joined since under a lost node's name has a higher id, and is not
        // lost.
        let newest = knowledge.members.iter().map(|member| member.id).max();
        let is_lost = |member: &MemberInfo| lost.contains(&member.name) && newest.is_none_or(|id| member.id <= id);
        let are_left = 2 * voters().filter(|member| !is_lost(member)).count() > voters().count();
        if are_left || !members.iter().any(|member| member.id == self.group.replica()) {
            return Some(ProphetReply::Later("it knows more members that are left, or has no data".into()));
        }
        self.group.leave_with_all();
        self.survivor = Some(Survivor::Applies(ticket, knowledge));
        None
    }

    /// Adds this member's state to the restore `report` of its data directory, if it has metadata. `own` has the
    /// member's current addresses.
    pub fn report_for_restore(&self, own: MemberInfo, report: &mut RestoreReport) {
        let Some(meta) = self.meta() else { return };
        report.member = Some((MemberInfo { id: self.replica(), ..own }, self.group.log_end()));
        report.knowledge.merge(Knowledge { shards: Vec::new(), members: Vec::new(), ..meta.knowledge() });
        report.last_id = report.last_id.max(meta.next_id());
    }

    /// Starts a member that was [opened idle](Self::open_idle). `node` identifies its data directory, and `plan` is the
    /// plan of that directory's last restore, if any.
    pub fn resume(&mut self, node: NodeToken, plan: Option<&RestorePlan>) {
        match plan.filter(|plan| self.replica().0 < plan.first_id()) {
            None => self.group.campaign_alone(),
            Some(plan) if plan.survivor.node == node => {
                self.group.leave_with_all();
                self.survivor = Some(Survivor::Restores(Box::new(plan.clone())));
            }
            Some(_) => self.ended = Some(Ended::Replaced),
        }
    }

    /// Opens the new single-member group, if the previous batch wrote one.
    pub(super) fn open_successor(&mut self, view: &View) -> Result<(), EngineError> {
        let Some(Survivor::IsWritten(ticket)) = self.survivor else { return Ok(()) };
        self.survivor = None;
        let (config, rng) = (self.config.group.clone(), self.rng.fork());
        self.group = Group::open(ShardId::METADATA, self.incarnation, config, rng, self.ticks, view)?;
        self.group.campaign_alone();
        log::warn!("this node goes on as the only member of Prophet");
        if let Some(ticket) = ticket {
            self.next_ready.send_before_commit.push(Send::Reply { ticket, reply: ProphetReply::Accepted });
        }
        Ok(())
    }

    /// Writes the new single-member group once the whole log is applied.
    pub(super) fn write_successor(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        let Some(survivor) = self.survivor.take_if(|_| self.group.has_applied_all()) else { return Ok(()) };
        let Some(mut machine) = self.meta().cloned() else { return Ok(()) };
        let (own, ticket) = match survivor {
            Survivor::Applies(ticket, knowledge) => {
                // The member's own log may have contained its removal.
                let Some(own) = self.own_info() else { return Ok(()) };
                planted!(RecoverAlone, let knowledge = Box::<Knowledge>::default());
                machine.catch_up(*knowledge, batch)?;
                (MemberInfo { voter: true, ..own }, Some(ticket))
            }
            Survivor::Restores(plan) => {
                machine.begin_restore(&plan, batch)?;
                (plan.survivor, None)
            }
            Survivor::IsWritten(_) => unreachable!("this turn has opened the new group"),
        };
        machine.lose_all_but(&own, batch)?;
        probe!(Recovery, "a member of Prophet goes on alone after the majority is lost");
        self.group.erase(batch);
        Group::write_successor(self.group.end(), ShardId::METADATA, super::meta::peer_of(&own), &machine, batch);
        self.survivor = Some(Survivor::IsWritten(ticket));
        Ok(())
    }
}
