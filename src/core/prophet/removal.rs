//! Removal of members from Prophet's group: by an administrator, or because a member that lost its data folder has a
//! successor. Also how a founder notices that its cluster is a second one.
//!
//! A member is removed only if the other voters are a healthy majority without it. It is notified at once, and whenever
//! it calls a member that knows. Unless an administrator has removed it, its node then joins again.

use std::time::Duration;

use super::{Command, Ended, Outcome, Prophet, Reply, Send, Ticket, Waiting};
use crate::{
    probe::probe,
    types::{ClusterId, ReplicaId},
    wire::{JoinReply, MemberInfo, ProphetReply},
};

/// After this many silent election time-outs a new data folder may take the place of a member with its name. One
/// is enough if it has that member's address too.
const LOST_AFTER: u32 = 3;
/// After this many election time-outs a leader has heard from every running member.
const ACQUAINTED_AFTER: u32 = 2;

/// No other cluster ends one that has ever had so many stores. A smaller one has no majority without its founder, so it
/// stops as a whole.
#[doc(hidden)]
pub const ESTABLISHED_STORES: usize = 3;

impl Prophet {
    /// `None` if the answer follows when the removal is decided.
    pub(super) fn remove_member(&mut self, ticket: Ticket, id: ReplicaId) -> Option<ProphetReply> {
        let Some(member) = self.meta().and_then(|meta| meta.member(id)).cloned() else {
            return Some(ProphetReply::Refused(format!("Prophet has no member {}", id.0)));
        };
        if !self.group.may_remove(id) {
            let why =
                format!("without {}, too few members of Prophet are in touch: it would lose its quorum", member.name);
            let is_acquainted = self.now.since(self.leader.view().since) > self.election_timeout() * ACQUAINTED_AFTER;
            return Some(if is_acquainted { ProphetReply::Refused(why) } else { ProphetReply::Later(why) });
        }
        if id == self.group.replica() {
            probe!(Membership, "Prophet's leader is to be removed and hands over first");
            self.group.hand_over();
            return Some(ProphetReply::Later(format!(
                "{} leads Prophet, and hands its leadership over first",
                member.name
            )));
        }
        let reason = format!("{} is to leave Prophet: an administrator asked for it", member.name);
        self.propose_removal(Some(ticket), member, reason).err().map(ProphetReply::Later)
    }

    /// A new data folder asks to join under the name of `known`, from this address.
    pub(super) fn replace(&mut self, known: &MemberInfo, peer_address: &str) -> JoinReply {
        let silent = self.group.status().silent;
        let silence = silent.iter().find(|(id, _)| *id == known.id).map_or(Duration::ZERO, |(_, silence)| *silence);
        // While the new node listens at the old one's address, the old one is not merely slow. It could not be reached.
        let lost_after = if peer_address == known.peer_address { 1 } else { LOST_AFTER };
        if silence < self.election_timeout() * lost_after || !self.group.may_remove(known.id) {
            return JoinReply::Later(format!(
                "the member {} has another data folder and answered lately; names are unique, and a new folder takes \
                 its place only once it is silent",
                known.name
            ));
        }
        let reason = format!("{} is to leave Prophet: it comes back with a new data folder", known.name);
        probe!(Membership, "a new data folder takes the place of a member of Prophet");
        let removed = self.propose_removal(None, known.clone(), reason);
        JoinReply::Later(removed.err().unwrap_or_else(|| "the lost replica is removed first".into()))
    }

    /// Another member says that `replica` was removed. A leader does not believe it, since leaders transfer their
    /// leadership first. If it was cut off at that time, it steps down, calls the others, and hears it again.
    pub(super) fn removed_from_group(&mut self, replica: ReplicaId, how: Ended) {
        if replica == self.group.replica() && !self.group.leads() {
            self.ended = Some(how);
        }
    }

    /// How the member `id` has left the group, if these metadata know that it has.
    pub(super) fn end_of(&self, id: ReplicaId) -> Option<Ended> {
        let meta = self.meta()?;
        Some(if meta.is_folder_removed(meta.removed_member(id)?.node) { Ended::Removed } else { Ended::Replaced })
    }

    /// Tells the former member `id` how it has left.
    pub(super) fn notify_removed(&mut self, address: String, id: ReplicaId) {
        self.next_ready.send_before_commit.push(match self.end_of(id) {
            Some(Ended::Replaced) => Send::Replaced { address, id },
            _ => Send::Removed { address, id },
        });
    }

    fn propose_removal(&mut self, ticket: Option<Ticket>, member: MemberInfo, reason: String) -> Result<(), String> {
        // Only an administrator's removal has a ticket.
        let may_return = ticket.is_none();
        let command = if may_return { Command::ReplaceMember(member.id) } else { Command::RemoveMember(member.id) };
        if !self.propose(Waiting::Removal(ticket, member), &command) {
            return Err("Prophet takes no change of its members just now".into());
        }
        self.decide(reason);
        Ok(())
    }

    pub(super) fn member_removed(&mut self, member: MemberInfo, outcome: Outcome<Reply>) -> ProphetReply {
        match outcome {
            Outcome::Applied(Reply::Member { changed: true }) => {
                probe!(Membership, self.group.voters().len() >= 4, "a member is removed from a Prophet of five");
                self.notify_removed(member.peer_address, member.id);
                ProphetReply::Accepted
            }
            Outcome::Applied(_) => ProphetReply::Refused(format!("{} is no member, or the only one", member.name)),
            Outcome::Refused(why) => ProphetReply::Later(why.to_string()),
            Outcome::Unknown => ProphetReply::Unknown("Prophet's leadership changed meanwhile".into()),
        }
    }

    fn election_timeout(&self) -> Duration {
        self.config.group.tick * self.config.group.election_ticks as u32
    }

    /// The cluster `other` has a member at this address. So this node belongs to it, lost its data folder, and founded or
    /// joined a second cluster instead of returning. For an established cluster the caller is rather a leftover of an
    /// earlier one at the same addresses.
    pub(super) fn called_from(&mut self, other: ClusterId) {
        let Some(meta) = self.meta() else { return };
        let is_other = !other.is_none() && other != meta.cluster();
        if is_other && meta.stores().len() < ESTABLISHED_STORES {
            self.ended = Some(Ended::SecondCluster(other));
        }
    }
}
