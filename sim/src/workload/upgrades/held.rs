//! An administrator finishes an upgrade that the nodes are holding back, some time before the faults are healed.

use std::time::Duration;

use serde_json::json;

use crate::{
    cluster::{Cluster, call::Call},
    knobs::seeded_rng,
    world::World,
};

const PAUSE: Duration = Duration::from_millis(500);

/// Sends the command of `ctl upgrade --finish` until the cluster has the newest version, or until `end_at`.
pub(super) async fn finish(world: World, heal_at: Duration, end_at: Duration) {
    let mut rng = seeded_rng(world.knobs().seed, "finish the upgrade");
    world.sleep_until(rng.duration(heal_at * 2 / 3, heal_at)).await;
    while world.now() < end_at {
        let shown = Call::get("/upgrade").to_any(&world, rng.nonzero_id()).await.json();
        if shown["cluster-version"].is_u64() && !world.model().member_replicas.is_empty() {
            world.intend(|intents| intents.holds_upgrade = false);
            let called = Call::post("/upgrade", json!({ "command": "finish" })).to_any(&world, rng.nonzero_id()).await;
            let answer = called.json();
            if called.status() == Some(200) && answer["cluster-version"] == answer["newest-version"] {
                return world.record().count("held upgrades that have ended", 1);
            }
            if !called.is_undecided() && called.status() != Some(200) && !called.text().contains("an older build") {
                return world.report_wrong_admin_response(format!("POST /upgrade is answered with {called}"));
            }
        }
        world.sleep(PAUSE).await;
    }
}
