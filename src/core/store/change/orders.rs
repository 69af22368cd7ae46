//! Prophet's orders to the leader of a shard. An order is for one `conf_ver`, and void on any other.

use crate::{
    health::REDUNDANT,
    planted,
    probe::probe,
    raft::Group,
    shard::{Command, KvMachine},
    store::Store,
    types::{Peer, PeerRole, Stale},
    wire::{ShardOrder, ShardStep},
};

impl Store {
    /// More orders are likely to follow, so for a while the store fetches them at every tick.
    pub(in crate::store) fn follow_orders(&mut self, orders: Vec<ShardOrder>) {
        if !orders.is_empty() {
            self.due.busy_until = self.now + self.shard_heartbeat_interval() * 2;
        }
        orders.into_iter().for_each(|order| self.follow_order(order));
    }

    /// An order has no answer: the next heartbeat shows its effect.
    pub(in crate::store) fn follow_order(&mut self, order: ShardOrder) {
        // A new entry or leader would cost the shard its part in the cut, and a rebalance would fail try after try.
        if self.features.cuts.pause_order(order) {
            return;
        }
        let ShardOrder { shard, conf_ver, step } = order;
        let Some(group) = self.replicas.group(shard) else { return };
        let current = group.machine().map(|machine| machine.shard().epoch.conf_ver);
        planted!(ObeyStale, let conf_ver = current.unwrap_or(conf_ver));
        let Some(current) = current.filter(|current| *current == conf_ver) else {
            probe!(Membership, "an order of Prophet arrives for an older membership");
            return self.note_stale(shard, Stale::Order);
        };
        if !group.leads() {
            return;
        }
        // It may have the last copy of a value, unless a new voter has taken its place.
        let is_last = |peer: Peer| {
            let voters = group.voters();
            voters.contains(&peer.replica) && voters.len() <= self.config.settings.max_replicas.max(REDUNDANT)
        };
        if matches!(step, ShardStep::Remove(peer) if peer.replica != group.replica() && is_last(peer))
            && !self.features.last_copies.may_remove(ShardOrder { shard, conf_ver: current, step }, self.now)
        {
            return;
        }
        let token = self.tokens.issue();
        self.with_group(shard, |group| carry_out(group, token, current, step));
        self.touch(shard);
    }
}

fn carry_out(group: &mut Group<KvMachine>, token: u64, conf_ver: u64, step: ShardStep) {
    let caught_up = group.status().caught_up;
    match step {
        ShardStep::Put(peer) if peer.role == PeerRole::Voter && !caught_up.contains(&peer.replica) => {}
        ShardStep::Put(peer) => {
            let _ = group.propose(token, &Command::ChangePeer { conf_ver, peer });
        }
        // A leader cannot remove itself. The next leader gets the order.
        ShardStep::Remove(peer) if peer.replica == group.replica() => group.hand_over(),
        ShardStep::Remove(peer) => {
            let _ = group.propose(token, &Command::RemovePeer { conf_ver, replica: peer.replica });
        }
        ShardStep::Lead(peer) if caught_up.contains(&peer.replica) => group.transfer_if_steady(peer.replica),
        ShardStep::Lead(_) => {}
    }
}
