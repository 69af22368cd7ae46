//! Prophet's own group after most of its members were lost for good: one of them goes on alone.
//!
//! It takes its whole log for committed and applies it. It may have missed splits, moves, stores, users and settings,
//! so it takes over the [`Knowledge`] of all nodes that are left. Then it writes a group whose only member it is, and
//! opens that one in the next turn. The lost members may have given ids that no node has heard of, so many ids are
//! skipped. A [restore](crate::restore) from snapshots takes the same way.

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

/// The time that a heartbeat spends at silent members before it reaches this one, about.
const DETOUR: Duration = Duration::from_secs(2);

/// A member that is to go on alone, and who asked for that.
pub(super) enum Survivor {
    /// It applies its log, and then takes over the knowledge.
    Applies(Ticket, Box<Knowledge>),
    /// It applies its log, and then follows the plan.
    Restores(Box<RestorePlan>),
    /// The last batch has the new group.
    IsWritten(Option<Ticket>),
}

/// The stores that have sent heartbeats to a member without a leader. No other node may know them.
pub(super) struct Callers {
    /// The start of this member.
    since: Instant,
    /// With the time of the last heartbeat.
    stores: BTreeMap<StoreId, (StoreInfo, Instant)>,
}

impl Callers {
    pub fn new(now: Instant) -> Callers {
        Callers { since: now, stores: BTreeMap::new() }
    }
}

impl Prophet {
    /// This member does not lead, and has got `request`.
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

    /// Every store that runs sends a heartbeat to a member without a leader within this time.
    fn calling_time(&self) -> Duration {
        self.store_heartbeat_interval() * 2 + DETOUR
    }

    /// The cluster by this member's metadata, with the stores that have called.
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

    /// The end of this member's log, if it knows no leader.
    pub(super) fn log_end(&self) -> ProphetReply {
        match self.group.leadership().0.is_none() && self.survivor.is_none() {
            true => ProphetReply::LogEnd(self.group.log_end()),
            false => ProphetReply::Later("Prophet has a leader".into()),
        }
    }

    /// `None` if the answer follows when this member leads. `lost` are the names of lost nodes.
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
        // The request may be an old one. A member that has joined since has a higher id, and is not the lost one.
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

    /// Adds this member to the `report` of its folder, if it has data. `own` has its present addresses.
    pub fn report_for_restore(&self, own: MemberInfo, report: &mut RestoreReport) {
        let Some(meta) = self.meta() else { return };
        report.member = Some((MemberInfo { id: self.replica(), ..own }, self.group.log_end()));
        report.knowledge.merge(Knowledge { shards: Vec::new(), members: Vec::new(), ..meta.knowledge() });
        report.last_id = report.last_id.max(meta.next_id());
    }

    /// Starts a member that was [opened idle](Self::open_idle) in the folder `node`, whose last restore had this `plan`.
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

    /// Opens the new group, if the last batch has one.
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

    /// Writes the new group once the whole log is applied.
    pub(super) fn write_successor(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        let Some(survivor) = self.survivor.take_if(|_| self.group.has_applied_all()) else { return Ok(()) };
        let Some(mut machine) = self.meta().cloned() else { return Ok(()) };
        let (own, ticket) = match survivor {
            Survivor::Applies(ticket, knowledge) => {
                // Its own log may have removed it.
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
