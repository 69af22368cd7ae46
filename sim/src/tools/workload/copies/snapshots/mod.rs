//! The volumes of all running nodes are snapshotted one after the other, and the whole cluster comes back from them.

mod keyspace;
mod restore;
mod series;

use madsim::time::{sleep, timeout};
use matrixkv::types::Rng;

use self::series::{Between, Series};
use super::side::{Judged, SideCluster, Trust, audit, client, nemesis};
use crate::knobs::{millis, pick};

/// All nodes start with the key `restored`. The cluster must come to one history, with each write from before the
/// oldest snapshot outside the losses that it names, and no node may exit.
pub async fn with_key(cluster: &SideCluster, rng: &mut Rng) -> Judged {
    // The folders of a second restore have the traces of the first.
    for round in 1..=pick(rng, &[1, 1, 1, 1, 2]) {
        let between = pick(rng, &[Between::Writes, Between::Boundaries, Between::Anything, Between::Anything]);
        let series = Series::take(cluster, between, rng.chance(0.3), rng).await?;
        restore::run(cluster, &series, &format!("restore-{round}"), rng).await?;
    }
    audit::demand_one_history(cluster, rng).await
}

/// The nodes start as after a power cut, the one with the newest snapshot last. Any of them may exit, and earlier writes
/// may be lost. But no node may lack a write that is acknowledged from then on.
pub async fn without_key(cluster: &SideCluster, rng: &mut Rng) -> Judged {
    let between = pick(rng, &[Between::Writes, Between::Writes, Between::Boundaries]);
    let series = Series::take(cluster, between, false, rng).await?;
    if series.has_new_owners {
        // The old and the new stores of a key may each have a majority, which only the key prevents.
        return restore::run(cluster, &series, "after-moves", rng).await;
    }
    series.put_back(cluster, Trust::Stale).await;
    let newest = series.newest();
    cluster.start(&cluster.others(&[newest]));
    sleep(millis(pick(rng, &[0, 4000, 4000, 8000]))).await;
    // With few writes the new log ends before that of the newest snapshot. With many the fork is compacted away.
    let writes = async {
        for _ in 0..pick(rng, &[0, 0, 3, 20, 80]) {
            let _ = client::try_write(cluster, rng).await;
        }
    };
    let _ = timeout(millis(10_000), writes).await;
    cluster.start(&[newest]);
    let clients = rng.fork();
    let late_appends = async {
        for _ in 0..12 {
            let any = pick(rng, &cluster.nodes());
            nemesis::delay_messages(cluster, pick(rng, &[newest, any]), rng).await;
        }
    };
    client::during(cluster, clients, late_appends).await;
    Ok(())
}
