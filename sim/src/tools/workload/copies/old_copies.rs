//! Some nodes return with folders that the others know to be stale. No sound node may exit, and no copy may serve old
//! data beside a node that knows better.
//!
//! Admission promises that only where each sound node has heard the original since the copy was made, and has saved it.
//! So each case waits for that.

use madsim::time::sleep;
use matrixkv::types::Rng;

use super::side::{
    Judged, MEMORY_SAVED, SideCluster, Trust, administrator, audit, client, in_drill, nemesis, shuffled,
};
use crate::knobs::{millis, pick};

const KNOWN_AS_OLD: &str = "a node beside it knows that its folder is an old copy";

/// Copies of all folders run in a drill, and one of them then replaces its node.
pub async fn drilled(cluster: &SideCluster, rng: &mut Rng) -> Judged {
    let nodes = cluster.nodes();
    let copies = Vec::from_iter(nodes.iter().copied().map(in_drill));
    copy_for_drill(cluster, &nodes).await?;
    // After a second start the copies have higher incarnations than their originals.
    for _ in 0..rng.between(1, 2) {
        cluster.start(&copies);
        sleep(MEMORY_SAVED).await;
        cluster.stop(&copies).await?;
    }
    replace_from_drill(cluster, pick(rng, &nodes), Trust::Stale, rng).await
}

/// The copy of one folder gives all other nodes up in a drill, and then replaces its node.
pub async fn recovered(cluster: &SideCluster, rng: &mut Rng) -> Judged {
    let node = pick(rng, &cluster.members());
    let others = cluster.others(&[node]);
    let stores = administrator::stores_of(cluster, &others).await?;
    copy_for_drill(cluster, &[node]).await?;
    cluster.start(&[in_drill(node)]);
    administrator::recover(cluster, in_drill(node), &others, &stores).await?;
    sleep(MEMORY_SAVED).await;
    cluster.stop(&[in_drill(node)]).await?;
    replace_from_drill(cluster, node, Trust::Rival, rng).await
}

async fn copy_for_drill(cluster: &SideCluster, nodes: &[usize]) -> Judged {
    cluster.stop(&cluster.nodes()).await?;
    for &node in nodes {
        cluster.put_back(in_drill(node), &cluster.snapshot(node), Trust::Sound);
    }
    cluster.start(&cluster.nodes());
    audit::demand_whole(cluster).await
}

async fn replace_from_drill(cluster: &SideCluster, node: usize, trust: Trust, rng: &mut Rng) -> Judged {
    client::write(cluster, 5, rng).await?;
    cluster.lose_power(&[node]).await;
    cluster.put_back(node, &cluster.snapshot(in_drill(node)), trust);
    cluster.start(&[node]);
    let clients = rng.fork();
    let beside_copy = async {
        // A sound node that starts beside the copy has only its saved memory against it.
        nemesis::harm(cluster, &cluster.nodes(), 3, rng.fork()).await;
        sleep(MEMORY_SAVED).await;
        client::write(cluster, 3, rng).await
    };
    client::during(cluster, clients, beside_copy).await?;
    cluster.start_empty(&[node]).await;
    audit::demand_one_history(cluster, rng).await
}

/// Up to all nodes but one return with copies from before their last restarts. They must exit, and their true folders
/// must be admitted afterwards.
pub async fn from_before_restarts(cluster: &SideCluster, rng: &mut Rng) -> Judged {
    let mut nodes = shuffled(cluster.nodes(), rng);
    nodes.truncate(rng.between(1, nodes.len() as u64 - 1) as usize);
    let copies = Vec::from_iter(nodes.iter().map(|node| cluster.snapshot(*node)));
    for _ in 0..pick(rng, &[1, 2, 2, 3]) {
        cluster.stop(&nodes).await?;
        cluster.start(&nodes);
        audit::demand_whole(cluster).await?;
    }
    client::write(cluster, 5, rng).await?;
    sleep(MEMORY_SAVED).await;
    cluster.stop(&nodes).await?;
    let originals = Vec::from_iter(nodes.iter().map(|node| cluster.snapshot(*node)));
    for (node, copy) in nodes.iter().zip(&copies) {
        cluster.put_back(*node, copy, Trust::Stale);
    }
    for _ in 0..2 {
        cluster.start(&nodes);
        client::during(cluster, rng.fork(), cluster.demand_exit(&nodes, KNOWN_AS_OLD)).await?;
    }
    for (node, original) in nodes.iter().zip(&originals) {
        cluster.put_back(*node, original, Trust::Sound);
    }
    cluster.start(&nodes);
    audit::demand_one_history(cluster, rng).await
}

/// After a few writes all three nodes stop gracefully. A copy then starts beside the node that has missed the last
/// writes, so the two would form a majority without these.
pub async fn in_quiet_cluster(cluster: &SideCluster, rng: &mut Rng) -> Judged {
    let [node, witness, last] = shuffled(cluster.nodes(), rng)[..] else { unreachable!("the case has three nodes") };
    let copy = cluster.snapshot(node);
    client::write(cluster, rng.between(3, 20), rng).await?;
    sleep(rng.duration(MEMORY_SAVED, MEMORY_SAVED * 2)).await;
    cluster.stop(&[witness]).await?;
    client::write(cluster, 3, rng).await?;
    cluster.stop(&[node, last]).await?;
    cluster.put_back(node, &copy, Trust::Stale);
    for next in shuffled(vec![node, witness], rng) {
        sleep(millis(pick(rng, &[0, 3000]))).await;
        cluster.start(&[next]);
    }
    client::during(cluster, rng.fork(), cluster.demand_exit(&[node], KNOWN_AS_OLD)).await?;
    cluster.start(&[last]);
    cluster.start_empty(&[node]).await;
    audit::demand_one_history(cluster, rng).await
}

/// Two nodes are given up although they have writes that the third lacks, and are refused when they return. The
/// administrator stops the third and overrules the refusal, which must bring these writes back.
pub async fn given_up(cluster: &SideCluster, rng: &mut Rng) -> Judged {
    let survivor = pick(rng, &cluster.nodes());
    let lost = cluster.others(&[survivor]);
    let stores = administrator::stores_of(cluster, &lost).await?;
    cluster.stop(&[survivor]).await?;
    client::write(cluster, 3, rng).await?;
    cluster.kill(&lost).await;
    cluster.start(&[survivor]);
    administrator::recover(cluster, survivor, &lost, &stores).await?;
    sleep(MEMORY_SAVED).await;
    lost.iter().for_each(|node| cluster.set_trust(*node, Trust::Stale));
    cluster.start(&lost);
    cluster.demand_exit(&lost, "a node beside it has given it up").await?;
    cluster.stop(&[survivor]).await?;
    for &node in &lost {
        // No node has started more often.
        cluster.configure(node, |config| config.disown_incarnation = 9);
        cluster.set_trust(node, Trust::Sound);
    }
    cluster.start(&lost);
    client::demand_all(cluster).await?;
    cluster.start_empty(&[survivor]).await;
    audit::demand_one_history(cluster, rng).await
}
