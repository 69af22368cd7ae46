//! Nodes are removed or lose their disks. No procedure of the manual may lose data.

use matrixkv::probe::Subsystem;

use super::{
    Scenario,
    draft::{Draft, FEW},
    wide::widen,
};
use crate::{
    fault::{Fault, Loss},
    knobs::{Knobs, LONG_DOWN_TIME, PROPHET_NODES, millis, pick},
};

/// An administrator removes a store, a member of Prophet, or a voter.
pub(super) const REMOVAL: Scenario = Scenario {
    name: "removal",
    draw: |draft| {
        draft.aim(&["drain", "kill", "isolate"], &[Subsystem::Membership]);
        let fault = draw_with_spare_nodes(draft, &["remove-store", "remove-member", "remove-voter"]);
        draft.long_fault(fault)
    },
    audits: &["fault remove-store"],
};

/// A node returns with an empty data directory, or with an old copy of it.
pub(super) const LOST_DISK: Scenario = Scenario {
    name: "lost disk",
    draw: |draft| {
        draft.aim(&["drain", "rolling-restart"], &[Subsystem::Bootstrap, Subsystem::Prophet, Subsystem::Fencing]);
        let mut fault = draw_with_spare_nodes(draft, &["empty-folder", "old-folder", "replace-disks", "old-folder"]);
        if let Fault::OldFolder(old) = &mut fault {
            if draft.in_turn(&[true, true, false, false]) {
                // The copy starts before all other nodes.
                (old.down, old.ahead) = (old.down.min(millis(500)), old.ahead.max(millis(1000)));
            } else {
                // The copy is of a running node, which the fault itself rarely draws.
                (old.node, old.ahead) = (1, millis(0));
            }
        }
        draft.long_fault(fault)
    },
    audits: &["disks replaced", "old copies that started first"],
};

/// A majority is lost for good, and an administrator recovers the cluster.
pub(super) const DISASTER: Scenario = Scenario {
    name: "disaster",
    draw: |draft| {
        let loss = draft.in_turn(&[Some(Loss::Behind), None, Some(Loss::Forgotten), None]);
        draft.aim(&["split-at", "configure"], &[Subsystem::Recovery]);
        if draft.rng.chance(0.5) {
            widen(draft);
        }
        draft.cross(&[], FEW);
        match loss {
            Some(Loss::Behind) => keep_survivor_behind(draft),
            Some(_) => {
                // The node outside of Prophet knows the shards, settings and users that the last member has missed.
                draft.set_nodes(PROPHET_NODES + 1, PROPHET_NODES);
                draft.knobs.has_users = true;
            }
            None if draft.knobs.nodes == 5 && draft.rng.chance(0.4) => draft.knobs.replicas = 5,
            None => {}
        }
        let mut fault = draft.fault("lose-majority");
        if let (Fault::LoseMajority(drawn), Some(loss)) = (&mut fault, loss) {
            drawn.loss = loss;
        }
        draft.long_fault(fault)
    },
    audits: &["majorities lost: behind", "majorities lost: forgotten"],
};

/// Draws the cluster, and a fault of the next of these `kinds`.
fn draw_with_spare_nodes(draft: &mut Draft, kinds: &[&str]) -> Fault {
    if draft.rng.chance(0.4) {
        widen(draft);
    }
    if draft.rng.chance(0.5) {
        draft.knobs.store_down_time = millis(pick(&mut draft.rng, &[2000, 6000]));
    }
    draft.cross(&[], FEW);
    draft.fault(draft.in_turn(kinds))
}

fn keep_survivor_behind(draft: &mut Draft) {
    // A shard can leave the nodes that will be lost. Prophet keeps its majority, so the recovery starts at once.
    draft.set_nodes(5, 5);
    let knobs = &mut draft.knobs;
    // Prophet would otherwise replace the replicas of the node that is behind.
    (knobs.peer_down_time, knobs.store_down_time) = (LONG_DOWN_TIME, LONG_DOWN_TIME);
    // The ballast of the fault stays in one shard, and reaches the node that is behind in a snapshot.
    (knobs.compact_threshold, knobs.shard_capacity) = (4, Knobs::usual().shard_capacity);
    (knobs.merge_after, knobs.split_load) = (millis(0), 0);
}
