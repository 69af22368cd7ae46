//! Executes Prophet's orders to a shard leader. An order is valid for exactly one `conf_ver`, and is ignored at any
//! other.

use crate::{
    health::REDUNDANT_VOTERS_MIN,
    probe::probe,
    raft::Group,
    shard::{Command, KvMachine},
    store::Store,
    types::{Peer, PeerRole, StaleMessageKind},
    wire::{OperatorCommand, ShardStep},
};

impl Store {
    /// Executes Prophet's operator commands. More are likely to follow, so the store then polls Prophet at every tick
    /// for two shard heartbeat intervals.
    pub(in crate::store) fn execute_operator_commands(&mut self, orders: Vec<OperatorCommand>) {
        if !orders.is_empty() {
            self.status_reporting_state.timers.fast_operator_polling_until =
                self.cx.now + self.shard_heartbeat_interval() * 2;
        }
        orders.into_iter().for_each(|order| self.execute_operator_command(order));
    }

    /// Executes one membership or leadership order. There is no response: the next heartbeat shows the effect.
    pub(in crate::store) fn execute_operator_command(&mut self, order: OperatorCommand) {
        // Defer Prophet's order while a consistent snapshot has paused writes. A shard that gets a new log entry or a
        // new leader during the pause is excluded from the snapshot, so otherwise every snapshot attempt would fail
        // during a rebalance.
        if self.jobs.consistent_snapshots.defer_operator_command(order) {
            return;
        }
        let OperatorCommand { shard, conf_ver, step } = order;
        let Some(group) = self.replicas.group(shard) else { return };
        let current = group.machine().map(|machine| machine.shard().epoch.conf_ver);
        let Some(current) = current.filter(|current| *current == conf_ver) else {
            probe!(Membership, "an order of Prophet arrives for an older membership");
            return self.trace_stale_message(shard, StaleMessageKind::OutdatedOperatorStep);
        };
        if !group.is_leader() {
            return;
        }
        // A voter that is removed without a replacement may hold the last intact copy of a value, so the leader first
        // scans its own rows for corruption. A surplus voter has already been replaced, and needs no such check.
        let is_last = |peer: Peer| {
            let voters = group.voters();
            voters.contains(&peer.replica)
                && voters.len() <= self.cx.config.settings.max_replicas.max(REDUNDANT_VOTERS_MIN)
        };
        if matches!(step, ShardStep::Remove(peer) if peer.replica != group.replica() && is_last(peer))
            && !self
                .jobs
                .voter_removal_scans
                .may_remove_voter(OperatorCommand { shard, conf_ver: current, step }, self.cx.now)
        {
            return;
        }
        let token = self.cx.proposal_tokens.issue();
        self.with_group(shard, |group| execute_step(group, token, current, step));
        self.mark_dirty(shard);
    }
}

fn execute_step(group: &mut Group<KvMachine>, token: u64, conf_ver: u64, step: ShardStep) {
    let caught_up = group.status().caught_up_replicas;
    match step {
        ShardStep::PutPeer(peer) if peer.role == PeerRole::Voter && !caught_up.contains(&peer.replica) => {}
        ShardStep::PutPeer(peer) => {
            let _ = group.propose(token, &Command::ChangePeer { conf_ver, peer });
        }
        // A leader cannot remove itself, so transfer leadership. Prophet will resend the command to the next leader.
        ShardStep::Remove(peer) if peer.replica == group.replica() => group.transfer_to_best_voter(),
        ShardStep::Remove(peer) => {
            let _ = group.propose(token, &Command::RemovePeer { conf_ver, replica: peer.replica });
        }
        ShardStep::TransferLeader(peer) if caught_up.contains(&peer.replica) => {
            group.transfer_leadership_unless_peer_flapping(peer.replica)
        }
        ShardStep::TransferLeader(_) => {}
    }
}
