//! The server's default settings. All other scenarios shorten its intervals and lower its limits, which could hide a
//! fault that only users would meet.

use std::time::Duration;

use matrixkv::config::Config;

use super::{Scenario, faults::Pace};
use crate::knobs::{Knobs, pick};

/// Long enough to found the cluster, and for a periodic heartbeat of each store.
const LENGTH: Duration = Duration::from_secs(20);

/// Crossed features meet short faults, or one fault with the bounds of a trial.
pub(super) const DEFAULTS: Scenario = Scenario {
    name: "defaults",
    draw: |draft| {
        let is_trial = draft.in_turn(&[false, false, true]);
        if !is_trial {
            draft.make_busy();
        }
        draft.cross(&[], 0.6);
        draft.knobs = with_default_settings(draft.knobs.clone());
        if is_trial {
            draft.aim(&["kill-leader", "cut-leader"], &[]);
            let kind = pick(&mut draft.rng, &draft.faults);
            return draft.trial(kind);
        }
        draft.faults_within(LENGTH, Pace::SPARSE)
    },
    audits: &[],
};

/// Gives every setting its default, except for [`Knobs::disk_reserve`].
fn with_default_settings(knobs: Knobs) -> Knobs {
    let Config { raft, snapshot, replication, prophet, limits, cluster, etcd_retention, .. } = Config::default();
    Knobs {
        replicas: cluster.max_replicas,
        shard_capacity: cluster.shard_capacity,
        merge_after: cluster.merge_after,
        split_load: cluster.split_load,
        peer_down_time: cluster.max_peer_down_time,
        store_down_time: cluster.max_store_down_time,
        tick: raft.tick_interval,
        heartbeat_ticks: raft.heartbeat_ticks as u64,
        election_ticks: raft.election_timeout_ticks as u64,
        quiet_after_ticks: raft.quiet_after_ticks,
        batch_bytes_max: raft.batch_bytes_max,
        inflight_max: raft.max_inflight_msgs as u64,
        compact_threshold: raft.raft_log.compact_threshold,
        compact_bytes: raft.raft_log.compact_bytes,
        compacts_replicated: true,
        chunk_bytes: snapshot.snap_chunk_size,
        chunks_max: snapshot.max_concurrency_snap_chunks as u64,
        shard_heartbeat: replication.shard_heartbeat_duration,
        store_heartbeat: replication.store_heartbeat_duration,
        membership_check: replication.shard_state_check_duration,
        founding_wait: prophet.founding_wait,
        request_deadline: limits.request_deadline,
        requests_max: limits.requests_in_flight_max as u64,
        journal_bytes_max: limits.journal_bytes_max as u64,
        file_slack_max: limits.file_slack_max,
        disk_stall_max: limits.disk_stall_max,
        scrub_interval: Duration::ZERO,
        history_bytes: None,
        short_queues: false,
        orders_by_shard: false,
        etcd_retention,
        keeps_other_defaults: true,
        thresholds: Default::default(),
        ..knobs
    }
}

#[cfg(test)]
mod tests {
    use super::{super::draft::Draft, *};
    use crate::{
        knobs::Place,
        plan::{self, Profile},
    };

    /// Fails when a new knob changes a setting, and this scenario does not reset it.
    #[test]
    fn the_nodes_have_the_default_settings() {
        let (profile, wanted) = (Profile::focused(), Config::default());
        for seed in 0..30 {
            let mut draft = Draft::new(seed, seed, plan::LENGTH.into(), &profile);
            (DEFAULTS.draw)(&mut draft);
            let mut found = draft.knobs.config(0, &Place::simulated);
            found.limits.disk_reserve = wanted.limits.disk_reserve;
            found.cluster.location_labels.clear();
            let settings = |it: Config| {
                let etcd = (it.etcd_retention, it.etcd_lease_checkpoints);
                (it.raft, it.snapshot, it.replication, it.limits, it.cluster, it.redis_pipeline_order, etcd)
            };
            assert_eq!(settings(found), settings(wanted.clone()), "seed {seed}");
        }
    }
}
