//! A member of Prophet that has lost its place without an administrator's order becomes a voter again, by itself and
//! with the folder that it has.

use std::time::Duration;

use madsim::time::sleep;
use matrixkv::types::Rng;

use super::side::{Judged, MEMORY_SAVED, SideCluster, Trust, administrator, audit, client, nemesis, shuffled};
use crate::knobs::{millis, pick};

/// A member starts before its volume is mounted, and is then restarted with it.
pub async fn late_mount(cluster: &SideCluster, rng: &mut Rng) -> Judged {
    let members = cluster.members();
    let node = pick(rng, &members);
    cluster.stop(&[node]).await?;
    let own = cluster.snapshot(node);
    cluster.start_empty(&[node]).await;
    if rng.chance(0.6) {
        cluster.eventually(async || audit::are_the_voters(cluster, &members).await).await?;
    } else {
        sleep(rng.duration(Duration::ZERO, millis(5000))).await;
    }
    cluster.stop(&[node]).await?;
    // Prophet removes the old store once the new one has taken all its replicas.
    cluster.put_back(node, &own, Trust::Stale);
    cluster.start(&[node]);
    nemesis::harm(cluster, &[node], 2, rng.fork()).await;
    client::during(cluster, rng.fork(), sleep(MEMORY_SAVED)).await;
    if cluster.runs(node) {
        cluster.set_trust(node, Trust::Sound);
        cluster.count("members that returned after a late mount");
    } else {
        cluster.start_empty(&[node]).await;
    }
    audit::demand_one_history(cluster, rng).await
}

/// Three of five members are lost. One of the other two goes on alone, and the second must join it.
pub async fn dropped(cluster: &SideCluster, rng: &mut Rng) -> Judged {
    let nodes = shuffled(cluster.nodes(), rng);
    let (survivors, lost) = nodes.split_at(2);
    let stores = administrator::stores_of(cluster, lost).await?;
    cluster.lose_power(lost).await;
    administrator::recover(cluster, survivors[0], lost, &stores).await?;
    nemesis::harm(cluster, survivors, 2, rng.fork()).await;
    cluster.eventually(async || audit::are_the_voters(cluster, survivors).await).await?;
    cluster.start_empty(lost).await;
    audit::demand_one_history(cluster, rng).await
}
