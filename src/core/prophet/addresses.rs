//! Tracks the addresses of Prophet's members.
//!
//! Each raft message carries its sender's addresses, and the receiver uses the latest ones. The leader persists changes
//! in the metadata. A member that knows no leader also announces itself to the configured `join_addresses`. Otherwise,
//! members that all changed their addresses at the same time would never find each other.

use std::collections::BTreeMap;

use super::{Command, OutgoingMessage, PendingRequest, Prophet};
use crate::{planted, probe::probe, types::ReplicaId, wire::MemberInfo};

/// Maximum number of members whose addresses are cached from their messages.
const CACHED_ADDRESSES_MAX: usize = 16;

/// Member addresses learned from messages and not yet in the local metadata, because the member moved or joined
/// recently. Each value holds the learned addresses, and the member's metadata entry when they were learned. Once that
/// entry changes, the metadata is newer and takes precedence.
pub(super) type MemberAddressCache = BTreeMap<ReplicaId, (MemberInfo, Option<MemberInfo>)>;

impl Prophet {
    pub(super) fn record_member_addresses(&mut self, current: MemberInfo) {
        let known = self.cluster_metadata().and_then(|meta| meta.member(current.id)).cloned();
        self.address_cache.remove(&current.id);
        if known
            .as_ref()
            .is_some_and(|known| known.node != current.node || known.clone().with_addresses_of(&current) == *known)
        {
            return;
        }
        if self.address_cache.len() >= CACHED_ADDRESSES_MAX {
            self.address_cache.pop_first();
        }
        self.address_cache.insert(current.id, (current, known));
    }

    /// Returns the member `id` with its latest known addresses.
    pub(super) fn member(&self, id: ReplicaId) -> Option<&MemberInfo> {
        let known = self.cluster_metadata().and_then(|meta| meta.member(id));
        let cached = self.address_cache.get(&id).filter(|(_, before)| before.as_ref() == known);
        planted!(IgnoreUnknownMember, let cached = cached.filter(|_| known.is_some()));
        cached.map(|(current, _)| current).or(known)
    }

    /// Returns this member with its configured addresses, or `None` if it has no metadata entry yet.
    pub(super) fn own_member_info(&self) -> Option<MemberInfo> {
        let mut own = self.cluster_metadata()?.member(self.group.replica())?.clone();
        if let Some(addresses) = self.config.own_addresses.clone() {
            [own.peer_address, own.client_url, own.rpc_address] = addresses;
        }
        Some(own)
    }

    /// Proposes the new addresses of a member that has moved, one member per call. Runs on the leader.
    pub(super) fn save_addresses(&mut self) {
        let own = self.own_member_info();
        let members = self.cluster_metadata().map(|meta| meta.members()).unwrap_or_default();
        let moved = members.into_iter().find_map(|known| {
            let current = own.as_ref().filter(|own| own.id == known.id).or_else(|| self.member(known.id))?;
            let current = known.clone().with_addresses_of(current);
            (current != known).then_some(current)
        });
        if let Some(member) = moved {
            probe!(Fencing, "a member of Prophet has moved to other addresses");
            self.propose(PendingRequest::InternalProposal, &Command::UpdateMemberAddresses(member));
        }
    }

    /// Announces this member's addresses to the configured `join_addresses`, once per election timeout while it knows
    /// no leader.
    pub(super) fn announce_addresses_if_leaderless(&mut self) {
        let is_due = self.ticks.is_multiple_of(self.config.raft_group.election_ticks as u64);
        if !is_due || !self.group.status().leader.is_none() {
            return;
        }
        let Some(own) = self.own_member_info() else { return };
        let announcements = self.config.join_addresses.iter().map(|address| OutgoingMessage::AnnounceAddresses {
            address: address.clone(),
            from: Box::new(own.clone()),
            is_forwarded: false,
        });
        self.next_ready.send_before_commit.extend(announcements);
    }

    /// Handles an address announcement from a member that knows no leader. A follower forwards it once, so that the
    /// leader can contact that member.
    pub(super) fn handle_address_announcement(&mut self, from: Box<MemberInfo>, is_forwarded: bool) {
        // Tell a removed member of its removal. A removed voter also learns of it when it requests votes, but a learner
        // sends nothing except these address announcements.
        let removed = self.cluster_metadata().and_then(|meta| meta.removed_member(from.id));
        if removed.is_some_and(|removed| removed.node == from.node) {
            return self.notify_removed_member(from.peer_address, from.id);
        }
        self.record_member_addresses((*from).clone());
        let leader = self.group.status().leader;
        if is_forwarded || self.group.is_leader() || leader == from.id {
            return;
        }
        if let Some(address) = self.member(leader).map(|leader| leader.peer_address.clone()) {
            self.next_ready.send_before_commit.push(OutgoingMessage::AnnounceAddresses {
                address,
                from,
                is_forwarded: true,
            });
        }
    }
}
