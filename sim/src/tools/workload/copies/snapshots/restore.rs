//! An administrator brings the snapshots up with the key `restored`, while nodes crash and links fail.

use std::time::Duration;

use futures_util::future::{join, try_join};
use madsim::time::sleep;
use matrixkv::types::{KeyRange, Rng};
use serde_json::{Value, json};

use super::{keyspace, series::Series};
use crate::{
    check::Invariant,
    cluster::call::{Call, elements},
    knobs::{Knobs, millis, pick},
    workload::copies::side::{
        Failure, Judged, MEMORY_SAVED, SideCluster, Trust, administrator, audit, client, nemesis, shuffled,
    },
};

/// One restore, as its administrator knows it.
struct Restore<'a> {
    cluster: &'a SideCluster,
    name: &'a str,
    /// The nodes that start.
    present: Vec<usize>,
    /// The node whose store is given up.
    absent: Option<usize>,
    has_moves: bool,
    dropped_keys: Vec<KeyRange>,
    began: Duration,
    has_losses: bool,
}

/// Restores `series` under this `name`, until the cluster is whole and serves.
pub async fn run(cluster: &SideCluster, series: &Series, name: &str, rng: &mut Rng) -> Judged {
    series.put_back(cluster, Trust::Sound).await;
    let mut has_moves = series.has_moves;
    let mut dropped_keys = series.dropped_keys.clone();
    if !has_moves && rng.chance(0.15) {
        let began = cluster.now();
        start_without_key(cluster, rng).await;
        has_moves = cluster.has_moved_since(began);
        dropped_keys.extend(cluster.dropped_keys_since(began));
    }
    let absent = rng.chance(0.25).then(|| pick(rng, &cluster.nodes()));
    let present = shuffled(cluster.others(absent.as_slice()), rng);
    for node in cluster.nodes() {
        cluster.configure(node, |config| config.restored = Some(name.into()));
    }
    let mut restore =
        Restore { cluster, name, present, absent, has_moves, dropped_keys, began: cluster.now(), has_losses: false };
    client::during(cluster, rng.fork(), restore.under_faults(rng)).await?;
    client::demand_all(cluster).await?;
    if let Some(highest) = series.later_revision.filter(|_| !restore.has_losses) {
        keyspace::demand_jump(cluster, highest, rng).await?;
    }
    restore.count();
    if let Some(node) = absent {
        replace_absent(cluster, node, rng).await;
    }
    for &store in &series.drained {
        administrator::set_drained(cluster, store, false).await;
    }
    audit::demand_service(cluster, rng).await?;
    restart_with_key(cluster, rng).await
}

/// The administrator learns of the key only from the nodes that exit.
async fn start_without_key(cluster: &SideCluster, rng: &mut Rng) {
    let nodes = cluster.nodes();
    nodes.iter().for_each(|node| cluster.set_trust(*node, Trust::Stale));
    cluster.start(&nodes);
    sleep(rng.duration(millis(500), MEMORY_SAVED)).await;
    cluster.kill(&nodes).await;
    nodes.iter().for_each(|node| cluster.set_trust(*node, Trust::Sound));
    cluster.count("restores of volumes after a start without the key");
}

impl Restore<'_> {
    async fn under_faults(&mut self, rng: &mut Rng) -> Judged {
        let cluster = self.cluster;
        let present = self.present.clone();
        let mut faults = rng.fork();
        let start_and_harm = async {
            let gap_max = millis(pick(&mut faults, &[0, 300, 4000]));
            for &node in &present {
                sleep(faults.duration(Duration::ZERO, gap_max)).await;
                cluster.start(&[node]);
            }
            nemesis::harm(cluster, &present, 6, faults).await;
            Ok(())
        };
        try_join(start_and_harm, cluster.eventually(async || self.attend(rng).await)).await.map(drop)
    }

    /// Looks at each node, and confirms what one of them waits for. Succeeds when all have decided.
    async fn attend(&mut self, rng: &mut Rng) -> Result<(), String> {
        for node in shuffled(self.present.clone(), rng) {
            let shown = self.cluster.ask_ok(node, &Call::get("/restored")).await?.json();
            if shown["state"] == "decided" && shown["name"] == self.name {
                continue;
            }
            let mut order = json!({ "name": self.name });
            let absent = self.absent.map(Knobs::host);
            if let Some(name) = absent.filter(|name| elements(&shown["missing"]).iter().any(|it| it["name"] == *name)) {
                order["without"] = json!([name]);
            } else if !elements(&shown["losses"]).is_empty() {
                self.accept(node, &shown["losses"]);
                order["accept-loss"] = true.into();
            } else {
                return Err(format!("node{node} shows the restore as {shown}"));
            }
            let call = Call::post("/restored", order);
            self.cluster.note(format!("node{node} gets {call}"));
            let called = self.cluster.ask(node, &call).await;
            return Err(format!("node{node} shows the restore as {shown}, and answers {call} with {called}"));
        }
        Ok(())
    }

    /// Only the writes in a range that was shown before its confirmation may be lost.
    fn accept(&mut self, node: usize, losses: &Value) {
        self.cluster.note(format!("node{node} names the losses {losses}"));
        self.has_losses = true;
        for loss in elements(losses) {
            let [start, end] = ["start", "end"].map(|bound| loss["range"][bound].as_str().unwrap_or_default().into());
            let range = KeyRange { start, end };
            if !self.has_moves && !self.dropped_keys.iter().any(|dropped| dropped.overlaps(&range)) {
                let why =
                    format!("node{node} names the loss {loss}, and these keys have not moved between the snapshots");
                self.cluster.fail(Failure(Invariant::Administration, why));
            }
            client::excuse(self.cluster, |write| write.at < self.began && range.contains(write.key.as_bytes()));
        }
    }

    fn count(&self) {
        let kinds =
            [("moves", self.has_moves), ("losses", self.has_losses), ("a store given up", self.absent.is_some())];
        for (kind, _) in kinds.iter().filter(|(_, applies)| *applies) {
            self.cluster.count(&format!("restores of volumes with {kind}"));
        }
    }
}

/// The snapshot of the store that was given up may turn up after all, and must do no harm. An empty folder then
/// replaces it, and ignores the key.
async fn replace_absent(cluster: &SideCluster, node: usize, rng: &mut Rng) {
    if rng.chance(0.5) {
        cluster.set_trust(node, Trust::Stale);
        cluster.start(&[node]);
        client::during(cluster, rng.fork(), sleep(MEMORY_SAVED)).await;
    }
    cluster.start_empty(&[node]).await;
}

/// A key that is left in place makes no node wait, and starts no second restore, which would renew Prophet's members.
async fn restart_with_key(cluster: &SideCluster, rng: &mut Rng) -> Judged {
    let members = || Vec::from_iter(cluster.members().into_iter().map(|node| cluster.member_on(node)));
    let before = members();
    let nodes = if rng.chance(0.5) { cluster.nodes() } else { vec![pick(rng, &cluster.nodes())] };
    let (killed, stopped) = nodes.split_at(rng.between(0, nodes.len() as u64) as usize);
    join(cluster.stop(stopped), cluster.lose_power(killed)).await.0?;
    cluster.start(&nodes);
    audit::demand_whole(cluster).await?;
    client::demand_all(cluster).await?;
    if members() != before {
        let why = format!("a restart with a used key changes Prophet's members from {before:?} to {:?}", members());
        return Err(Failure(Invariant::Ranges, why));
    }
    Ok(())
}
