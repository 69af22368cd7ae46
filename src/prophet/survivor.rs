//! Prophet's own group after most of its members were lost for good: one of them goes on alone.
//!
//! It takes its whole log for committed and applies it. Then it writes a group whose only member it is, and opens that
//! one in the next turn. The lost members may have given ids that the log lacks, so many ids are skipped. The stores'
//! heartbeats bring the rest.

use super::{Prophet, Send, Ticket};
use crate::{
    engine::{Batch, EngineError, View},
    probe::probe,
    raft::Group,
    types::ShardId,
    wire::{MemberInfo, ProphetReply},
};

/// A member that is to go on alone, and who asked for that.
pub(super) enum Survivor {
    /// It applies its log.
    Applies(Ticket),
    /// The last batch has the new group.
    IsWritten(Ticket),
}

impl Prophet {
    /// The end of this member's log, if it knows no leader.
    pub(super) fn log_end(&self) -> ProphetReply {
        match self.group.leadership().0.is_none() && self.survivor.is_none() {
            true => ProphetReply::LogEnd(self.group.log_end()),
            false => ProphetReply::Later("Prophet has a leader".into()),
        }
    }

    /// `None` if the answer follows when this member leads. `lost` are the names of lost nodes.
    pub(super) fn go_on_alone(&mut self, ticket: Ticket, lost: &[String]) -> Option<ProphetReply> {
        if self.survivor.is_some() || !self.group.leadership().0.is_none() {
            return Some(ProphetReply::Later("it has a leader, or goes on alone already".into()));
        }
        let members = self.meta().map(|meta| meta.members()).unwrap_or_default();
        let voters = || members.iter().filter(|member| member.voter);
        let are_left = 2 * voters().filter(|member| !lost.contains(&member.name)).count() > voters().count();
        if are_left || !members.iter().any(|member| member.id == self.group.replica()) {
            return Some(ProphetReply::Later("it knows more members that are left, or has no data".into()));
        }
        self.group.commit_all();
        self.survivor = Some(Survivor::Applies(ticket));
        None
    }

    /// Opens the new group, if the last batch has one.
    pub(super) fn open_successor(&mut self, view: &View) -> Result<(), EngineError> {
        let Some(Survivor::IsWritten(ticket)) = self.survivor else { return Ok(()) };
        self.survivor = None;
        let (config, rng) = (self.config.group.clone(), self.rng.fork());
        self.group = Group::open(ShardId::METADATA, self.incarnation, config, rng, self.ticks, view)?;
        self.group.campaign_alone();
        tracing::warn!("this node goes on as the only member of Prophet");
        self.next_ready.send_before_commit.push(Send::Reply { ticket, reply: ProphetReply::Accepted });
        Ok(())
    }

    /// Writes the new group once the whole log is applied.
    pub(super) fn write_successor(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        let Some(Survivor::Applies(ticket)) = self.survivor else { return Ok(()) };
        if !self.group.has_applied_all() {
            return Ok(());
        }
        self.survivor = None;
        // Its own log may have removed it.
        let (Some(machine), Some(own)) = (self.group.machine(), self.own_info()) else { return Ok(()) };
        let own = MemberInfo { voter: true, ..own };
        let mut machine = machine.clone();
        machine.lose_all_but(&own, batch)?;
        probe!("a member of Prophet goes on alone after the majority is lost");
        self.group.erase(batch);
        self.group.write_successor(ShardId::METADATA, super::meta::peer_of(&own), &machine, batch);
        self.survivor = Some(Survivor::IsWritten(ticket));
        Ok(())
    }
}
