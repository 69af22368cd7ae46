//! Moves the two halves of the witness to different nodes while one node lags. The first half then keeps its majority,
//! and the second half loses every replica. The only remaining copy of the second half's rows is in the replica that
//! missed the split, and that replica is either removed or skips the split by installing a snapshot.

use std::num::NonZeroU64;

use serde_json::json;

use super::{Disaster, KEYS, PICKS, POLL_INTERVAL, SETUP_TIMEOUT};
use crate::{
    cluster::{Cluster, call::Call},
    fault::Configure,
};

/// The number and size of the rows, and the link's bytes per second, that make a snapshot outlast a recovery round.
const BALLAST_ROWS: usize = 60;
const BALLAST_ROW_BYTES: usize = 8000;
const NARROW_LINK: Option<NonZeroU64> = NonZeroU64::new(30_000);

impl Disaster {
    /// Returns whether the halves are moved apart. Uses the size of `pick`, because its remainders chose the lost
    /// nodes.
    fn parts_halves(&self, pick: usize) -> bool {
        pick >= PICKS / 6 && self.stores.len() >= self.world.knobs().replicas + 2
    }

    /// Stops Prophet's scheduler from moving the halves on its own.
    pub(super) async fn prepare_parting(&self, pick: usize) {
        if self.parts_halves(pick) {
            Configure::set("resource-schedule-limit", "0").send(&self.world, pick as u64).await;
        }
    }

    /// Moves one half away from the node `behind`. If that is the second half, replaces `lost` with its new nodes.
    pub(super) async fn part_halves(&self, lost: &mut Vec<usize>, behind: usize, pick: usize) {
        if !self.parts_halves(pick) {
            return;
        }
        let (world, asked) = (&self.world, lost[0]);
        world.agenda().clients_wait_until = world.now() + SETUP_TIMEOUT * 4;
        if pick >= PICKS * 3 / 4 {
            self.move_half(KEYS[0], lost, behind).await;
            return;
        }
        let Some(voters) = self.move_half(KEYS[1], lost, behind).await else { return };
        *lost = voters;
        if pick < PICKS / 2 {
            // Slow the snapshot down, so that the lagging node knows its leader but is still waiting for the snapshot
            // when the second half is recovered.
            for number in 0..BALLAST_ROWS {
                let row = json!({ "key": format!("{}/{number}", KEYS[0]), "value": "v".repeat(BALLAST_ROW_BYTES) });
                Call::post("/set", row).to(world, asked).await;
            }
            world.net().set_bandwidth(behind, NARROW_LINK);
        }
    }

    /// Moves the shard of `key` off `behind` and off the first of `others`. Returns its voters' nodes if that succeeds.
    async fn move_half(&self, key: &str, others: &[usize], behind: usize) -> Option<Vec<usize>> {
        let (world, until) = (&self.world, self.world.now() + SETUP_TIMEOUT * 2);
        while world.now() < until {
            let half = world.model().shards.iter().find(|shard| shard.range.contains(key.as_bytes())).cloned()?;
            let voters = self.voters(&half);
            let Some(old) = [behind, others[0]].into_iter().find(|node| voters.contains(node)) else {
                return Some(voters);
            };
            let is_spare = |node: &usize| !voters.contains(node) && !others.contains(node) && *node != behind;
            let (command, node) = if voters.len() > world.knobs().replicas {
                ("remove-replica", old)
            } else {
                ("add-replica", (0..self.stores.len()).find(is_spare)?)
            };
            world.intend(|intents| intents.may_shrink.insert(half.id));
            let order = json!({ "command": command, "shard": half.id.0, "store": self.stores[node] });
            Call::post("/operators", order).to(world, others[0]).await;
            world.sleep(POLL_INTERVAL).await;
        }
        None
    }
}
