//! Tells the backups of a cluster from those of a copy of its data directories, which has the same cluster id. A
//! cluster that has moved, or was restored from volume snapshots, differs from a copy only in that its original no
//! longer runs. So a backup belongs to a copy if one of these holds:
//!
//! - Its cluster had other addresses, and still responds at them.
//! - It was completed after the last backup that this cluster knows of. That finds a cloned machine with the same
//!   addresses. After a restore from volume snapshots it holds for one run.

use std::{collections::BTreeSet, time::Duration};

use matrixkv_client::{
    Client,
    api::{cluster::Prophet, status::Status},
    http::host_of,
    tool::parse_json_response,
};
use matrixkv_env::{Platform, within};
use serde::{Deserialize, Serialize};

use crate::Context;

/// The number of addresses of each kind that are recorded, so that the sidecar file stays small.
const ADDRESSES_MAX: usize = 5;
/// A cluster that does not respond within this time is considered gone.
const TIMEOUT: Duration = Duration::from_secs(10);

/// What identifies the cluster of a backup, beyond its id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Origin {
    /// The addresses that the command was given.
    nodes: Vec<String>,
    /// The addresses of Prophet's members.
    members: Vec<String>,
    /// The Unix time in seconds at which the cluster's last backup was completed, by its own clock.
    last_backup: Option<u64>,
}

fn addresses(prophet: Prophet) -> Vec<String> {
    prophet.members.into_iter().map(|member| member.peer_address).take(ADDRESSES_MAX).collect()
}

impl Origin {
    /// Queries the command's cluster. Returns `None` if Prophet does not respond.
    pub async fn query(context: &Context) -> Option<Origin> {
        let prophet = context.get::<Prophet>("/prophet").await.ok().filter(|prophet| prophet.fresh)?;
        let Status { last_backup, .. } = context.get("/status").await.ok()?;
        let nodes = context.nodes().iter().map(|node| host_of(node).to_owned()).take(ADDRESSES_MAX).collect();
        Some(Origin { nodes, members: addresses(prophet), last_backup })
    }

    /// Returns the names of the backups that a copy of `cluster` has made. `origins` has all backups with that id, the
    /// oldest first.
    pub async fn backups_of_copies(
        &self,
        env: &Platform,
        cluster: u64,
        origins: &[(&String, &Origin)],
    ) -> BTreeSet<String> {
        let unknown = origins.iter().rev().take_while(|(_, origin)| origin.last_backup > self.last_backup);
        let mut names = BTreeSet::from_iter(unknown.map(|(name, _)| (*name).clone()));
        let elsewhere = Vec::from_iter(origins.iter().filter(|(_, origin)| !self.shares_member(&origin.members)));
        let nodes = BTreeSet::from_iter(elsewhere.iter().flat_map(|(_, origin)| &origin.nodes));
        for node in nodes {
            if !self.nodes.contains(node) && self.has_copy_at(env, cluster, node).await {
                let made_there = elsewhere.iter().filter(|(_, origin)| origin.nodes.contains(node));
                names.extend(made_there.map(|(name, _)| (*name).clone()));
            }
        }
        names
    }

    fn shares_member(&self, members: &[String]) -> bool {
        members.iter().any(|member| self.members.contains(member))
    }

    /// The address comes from a file, so the request has no token. A cluster with users refuses it, and may be a copy.
    async fn has_copy_at(&self, env: &Platform, cluster: u64, node: &str) -> bool {
        let client = Client::with_env(env.clone(), [host_of(node)]);
        let Some(Ok(response)) = within(env, TIMEOUT, client.request("GET", "/prophet", None, &[])).await else {
            return false;
        };
        match parse_json_response::<Prophet>(&response) {
            Ok(prophet) => prophet.cluster_id == cluster && !self.shares_member(&addresses(prophet)),
            Err(_) => matches!(response.status, 401 | 403 | 503),
        }
    }
}
