//! A disaster in the middle of a merge: the frozen shard, or the shard that absorbs its keys, loses its majority. A
//! merge takes only milliseconds, so a disaster at a random moment would rarely hit one.

use std::time::Duration;

use madsim::task::spawn;
use matrixkv::types::Shard;

use super::{Disaster, Loss, SETUP_TIMEOUT, is_boundary_of_witness};
use crate::{cluster::Cluster, fault::merge};

/// How often to poll for a merge in progress.
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// The interval between the administrator's merge requests.
const BETWEEN_MERGES: Duration = Duration::from_millis(700);

impl Disaster {
    /// Requests merges until one is in progress at a moment when a majority can be destroyed without losing any write.
    /// Returns the nodes to destroy immediately, or `None` on timeout.
    pub(super) async fn wait_for_merge(&mut self, pick: usize) -> Option<Vec<usize>> {
        let world = self.world.clone();
        let (until, mut next_merge) = (world.now() + SETUP_TIMEOUT * 2, world.now());
        // Vary the delay into the merge. Otherwise the disaster would always hit its first step, the freeze.
        let step = (world.knobs().latency_max() + world.knobs().disk_latency.1) * (pick % 4) as u32 / 2;
        let mut merging_since = None;
        while world.now() < until {
            let merging = world.model().shards.merging();
            merging_since = merging_since.or(Some(world.now())).filter(|_| !merging.is_empty());
            if merging_since.is_some_and(|since| world.now() >= since + step)
                && let Some(lost) = merging.iter().find_map(|right| self.choose_for_merge(right, pick))
            {
                self.kept_until = world.now();
                world.record().count("majorities lost: merging", 1);
                return Some(lost);
            }
            if world.now() >= next_merge {
                next_merge = world.now() + BETWEEN_MERGES;
                self.ask_for_merge();
            }
            world.sleep(POLL_INTERVAL).await;
        }
        None
    }

    fn ask_for_merge(&self) {
        let (world, number) = (self.world.clone(), self.world.now().as_millis() as u64);
        let starts = world.model().shards.descriptors().into_iter().map(|shard| String::from_utf8(shard.range.start));
        let mut boundaries: Vec<_> =
            starts.flatten().filter(|key| !key.is_empty() && !is_boundary_of_witness(key)).collect();
        if let Some(place) = number.checked_rem(boundaries.len() as u64) {
            let key = boundaries.swap_remove(place as usize);
            spawn(async move { merge(&world, number, &key).await });
        }
    }

    /// Returns a majority of the witness's voters that is also a majority of `right` or of its left neighbour, and
    /// whose loss would lose no write.
    fn choose_for_merge(&self, right: &Shard, pick: usize) -> Option<Vec<usize>> {
        let (shards, boundary) = (self.world.model().shards.descriptors(), &right.range.start);
        let left =
            shards.iter().filter(|shard| shard.range.start < *boundary).max_by_key(|shard| &shard.range.start)?;
        let loses_majority = |shard: &Shard, lost: &[usize]| {
            let voters = self.voters(shard);
            2 * voters.iter().filter(|node| lost.contains(node)).count() >= voters.len()
        };
        let choices = (pick..).take(self.stores.len()).filter_map(|pick| self.choose(pick, Loss::Majority));
        choices.map(|(lost, _)| lost).find(|lost| {
            (loses_majority(left, lost) || loses_majority(right, lost)) && self.is_survivable(lost, |_| true)
        })
    }
}
