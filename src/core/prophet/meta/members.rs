//! Applies the commands that change the members of Prophet's group.

use super::{
    MetaMachine, Reply,
    rows::{MEMBER_ROW_PREFIX, REMOVED_MEMBER_ROW_PREFIX, REPLACED_MEMBER_ROW_PREFIX},
};
use crate::{
    engine::{Batch, EngineError},
    types::ReplicaId,
    wire::MemberInfo,
};

impl MetaMachine {
    pub(super) fn put_member(&mut self, member: MemberInfo, batch: &mut Batch) -> Result<Reply, EngineError> {
        let is_new = !self.members.contains_key(&member.id) && !self.removed_members.contains_key(&member.id);
        let clashes = self.members.values().any(|known| {
            known.id != member.id
                && (known.node == member.node || known.name == member.name || known.peer_address == member.peer_address)
        });
        let is_promotion = self.members.get(&member.id).is_some_and(|known| !known.voter && member.voter);
        let changed = !clashes && (is_new && !member.voter || is_promotion);
        if changed {
            self.header.next_id = self.header.next_id.max(member.id.0 + 1);
            self.put_row(MEMBER_ROW_PREFIX, member.id.0, &member, batch)?;
            self.members.insert(member.id, member);
        }
        Ok(Reply::MemberChangeResult { changed })
    }

    pub(super) fn update_member_addresses(
        &mut self,
        updated: &MemberInfo,
        batch: &mut Batch,
    ) -> Result<Reply, EngineError> {
        let Some(known) = self.members.get(&updated.id).filter(|known| known.node == updated.node) else {
            return Ok(Reply::NoChange);
        };
        let member = known.clone().with_addresses_of(updated);
        self.put_row(MEMBER_ROW_PREFIX, member.id.0, &member, batch)?;
        self.members.insert(member.id, member);
        Ok(Reply::Done)
    }

    /// Removes the member `id` from Prophet's raft group, and records it as replaced. Unlike after a plain removal, its
    /// node may join again with the same data directory.
    pub(super) fn remove_member_allowing_rejoin(
        &mut self,
        id: ReplicaId,
        batch: &mut Batch,
    ) -> Result<Reply, EngineError> {
        let reply = self.remove_member(id, batch)?;
        if reply == (Reply::MemberChangeResult { changed: true }) {
            self.put_row(REPLACED_MEMBER_ROW_PREFIX, id.0, &id, batch)?;
            self.replaced_members.insert(id);
        }
        Ok(reply)
    }

    pub(super) fn remove_member(&mut self, id: ReplicaId, batch: &mut Batch) -> Result<Reply, EngineError> {
        let has_other_voter = self.members.values().any(|member| member.voter && member.id != id);
        let Some(member) = self.members.get(&id).filter(|_| has_other_voter).cloned() else {
            return Ok(Reply::MemberChangeResult { changed: false });
        };
        self.delete_row(MEMBER_ROW_PREFIX, id.0, batch)?;
        self.put_row(REMOVED_MEMBER_ROW_PREFIX, id.0, &member, batch)?;
        self.members.remove(&id);
        self.removed_members.insert(id, member);
        Ok(Reply::MemberChangeResult { changed: true })
    }
}
