//! The preview of a recovery equals its result.

use matrixkv::types::{Epoch, Shard};
use serde_json::Value;

use crate::{
    cluster::{Cluster, call::Call, views::elements},
    fault::procedure::Procedure,
    show,
    world::World,
};

const KEPT: &str = "kept";
const ONE_REPLICA: &str = "one-replica";
const EMPTY: &str = "empty";

/// The answer to `GET /recovery`.
pub(super) struct Preview {
    answer: Value,
    /// The stores that are to be given up.
    lost: Vec<u64>,
    /// The shards that did not change while the node asked the others.
    shards: Vec<Shard>,
}

impl Preview {
    /// Asks `node` until it has heard of all stores that are `left`. `None` in a cluster with older builds.
    pub async fn take(procedure: &Procedure, node: usize, lost: &[u64], left: &[u64]) -> Option<Preview> {
        let world = &procedure.world;
        let query: Vec<_> = lost.iter().map(|store| format!("lost={store}")).collect();
        let call = Call::get(format!("/recovery?{}", query.join("&")));
        loop {
            let mut shards = world.record().observer.descriptors();
            let called = call.at(world, world.client_address(node), super::CTL_PATIENCE).await;
            let answer = called.json();
            let has_answered = |store: &u64| elements(&answer["left"]).iter().any(|view| view["store-id"] == *store);
            match called.status() {
                Some(404) if world.knobs().old_builds => return None,
                Some(200) if left.iter().all(has_answered) => {
                    let after = world.record().observer.descriptors();
                    shards.retain(|shard| after.contains(shard));
                    return Some(Preview { answer, lost: lost.to_vec(), shards });
                }
                _ => procedure.wait(format!("gets {called} for {call}")).await,
            }
        }
    }

    /// Whether most members of Prophet are left.
    pub fn keeps_prophet(&self) -> bool {
        self.answer["prophet-keeps-majority"] == true
    }

    /// The recovery is over.
    pub fn judge(&self, world: &World) {
        let after = world.record().observer.descriptors();
        for shard in &self.shards {
            let is_recovered = after.iter().any(|now| now.id == shard.id && now.epoch.losses() > shard.epoch.losses());
            let has_data = world.truth().recovered.iter().any(|range| range.overlaps(&shard.range));
            let result = match (is_recovered, has_data) {
                (false, _) => KEPT,
                (true, true) => ONE_REPLICA,
                (true, false) => EMPTY,
            };
            let announced = self.fate(shard);
            world.record().count(&format!("shards in previews: {result}"), 1);
            // A replica that has missed a split may catch up meanwhile, and bring rows or a vote.
            let has_caught_up = match (announced, result) {
                (EMPTY, ONE_REPLICA) => true,
                (ONE_REPLICA, KEPT) => !self.keeps_prophet() && self.has_majority(shard),
                _ => false,
            };
            if announced != result && !has_caught_up && !self.was_overtaken(world, shard) {
                let shard = show::shard(shard);
                world.misleads(format!(
                    "the preview of the recovery says {announced:?}, and {result:?} came true: {shard}"
                ));
            }
        }
    }

    /// The fate of the shard, or of its first key if no node knew the shard.
    fn fate(&self, shard: &Shard) -> &str {
        let (all, start) = (elements(&self.answer["shards"]), String::from_utf8_lossy(&shard.range.start));
        let named = all.iter().find(|view| view["shard-id"] == shard.id.0);
        let view = named.or_else(|| all.iter().rfind(|view| view["start"].as_str() <= Some(&*start)));
        view.and_then(|view| view["fate"].as_str()).unwrap_or_default()
    }

    fn has_majority(&self, shard: &Shard) -> bool {
        2 * shard.voters().filter(|peer| !self.lost.contains(&peer.store.0)).count() > shard.voters().count()
    }

    /// Whether the preview was right for the voters of its time, and a change that was under way has made others.
    fn was_overtaken(&self, world: &World, shard: &Shard) -> bool {
        let next = Epoch { conf_ver: shard.epoch.conf_ver + 1, ..shard.epoch };
        let is_right = (self.fate(shard) == KEPT) == self.has_majority(shard);
        is_right && world.record().observer.descriptor(shard.id, next).is_some()
    }
}
