//! The raft logs of a store share a budget. The limits of a single log would let a store with many shards fill its disk
//! with entries for one replica that is away. Over the budget the longest logs are cut, and their laggards get
//! snapshots.

use super::Store;
use crate::{
    probe::probe,
    threshold::{Threshold, threshold},
};

/// Bytes of all logs at most, unless the disk is small or full.
const LOG_BYTES_MAX: Threshold<u64> = threshold!("store-log-bytes", 256 << 20);
/// They take at most this part of the disk's free space.
const FREE_PART: u64 = 8;

impl Store {
    /// Cuts the longest logs if all together are over the budget. Gives their bytes before that.
    pub(super) fn limit_logs(&mut self) -> u64 {
        let budget = LOG_BYTES_MAX.get().min(self.disk_space.available().map_or(u64::MAX, |free| free / FREE_PART));
        let total = self.replicas.groups().map(|(_, group)| group.log_bytes()).sum();
        if total > budget {
            probe!(Overload, "the raft logs of a store are over their budget");
            let share = share(self.replicas.groups().map(|(_, group)| group.log_bytes()).collect(), budget);
            self.with_each_active_group(|group| {
                let is_over = group.log_bytes() > share;
                if is_over {
                    group.cut_log_to(share);
                }
                is_over
            });
        }
        total
    }
}

/// The greatest length to which logs of these `lengths` can be cut, so that they fit into `budget`.
fn share(mut lengths: Vec<u64>, mut budget: u64) -> u64 {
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
    use super::share;

    #[test]
    fn short_logs_leave_their_share_to_long_ones() {
        assert_eq!(share(vec![100, 2, 8, 70], 50), 20);
        assert_eq!(share(vec![30, 30], 50), 25);
        assert_eq!(share(vec![30, 20], 50), u64::MAX);
    }
}
