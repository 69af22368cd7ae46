//! A shared size budget for all raft logs of a store. With per-log limits alone, a store with many shards could fill
//! its disk with entries for an offline follower. When the budget is exceeded, the longest logs are truncated, and
//! their lagging followers catch up by snapshot.

use super::Store;
use crate::{
    probe::probe,
    threshold::{Threshold, threshold},
};

/// The maximum total size of a store's raft logs in bytes. The budget is lower on a small or nearly full disk.
const TOTAL_RAFT_LOG_BYTES_MAX: Threshold<u64> = threshold!("store-log-bytes", 256 << 20);
/// The raft logs may use at most the disk's free space divided by this value.
const RAFT_LOG_FREE_SPACE_DIVISOR: u64 = 8;

impl Store {
    /// Truncates the longest raft logs if their total size exceeds the budget. Returns the total bytes before
    /// truncation.
    pub(super) fn enforce_log_budget(&mut self) -> u64 {
        let budget = TOTAL_RAFT_LOG_BYTES_MAX
            .get()
            .min(self.disk_state.space.available_bytes().map_or(u64::MAX, |free| free / RAFT_LOG_FREE_SPACE_DIVISOR));
        let total = self.replicas.groups().map(|(_, group)| group.log_bytes()).sum();
        if total > budget {
            probe!(Overload, "the raft logs of a store are over their budget");
            let share =
                fair_log_bytes_limit(self.replicas.groups().map(|(_, group)| group.log_bytes()).collect(), budget);
            self.with_each_active_group(|group| {
                let is_over = group.log_bytes() > share;
                if is_over {
                    group.request_compaction_to_size(share);
                }
                is_over
            });
        }
        total
    }
}

/// Returns the largest per-log size limit with which logs of the given `lengths` fit into `budget`, or `u64::MAX` if
/// they already fit.
fn fair_log_bytes_limit(mut lengths: Vec<u64>, mut budget: u64) -> u64 {
    lengths.sort_unstable();
    for (nth, length) in lengths.iter().enumerate() {
        let share = budget / (lengths.len() - nth) as u64;
        if *length > share {
            return share;
        }
        budget -= length;
    }
    u64::MAX
}

#[cfg(test)]
mod tests {
    use super::fair_log_bytes_limit;

    #[test]
    fn long_logs_get_the_budget_that_short_logs_leave_unused() {
        assert_eq!(fair_log_bytes_limit(vec![100, 2, 8, 70], 50), 20);
        assert_eq!(fair_log_bytes_limit(vec![30, 30], 50), 25);
        assert_eq!(fair_log_bytes_limit(vec![30, 20], 50), u64::MAX);
    }
}
