//! Tells the backups of a cluster from those of a copy of its folders, which has the same id. A cluster that has moved,
//! or was restored from snapshots, differs from a copy only in that its original does not run any more. So a backup is
//! a copy's if one of these holds:
//!
//! - Its cluster had other addresses, and still answers at them.
//! - It was completed after the last backup of which this cluster knows. That finds a cloned machine with the same
//!   addresses. After a restore from snapshots it holds for one run.

use std::{collections::BTreeSet, time::Duration};

use matrixkv_client::{
    api::{cluster::Prophet, status::Status},
    http::host_of,
    tool::parse_json_response,
};
use matrixkv_env::{Platform, within};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::send_request;

/// Addresses of each kind that are noted, so that the note stays small.
const ADDRESSES_MAX: usize = 5;
/// A cluster that does not answer within this time is taken to be gone.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The cluster of a backup, beyond its id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Origin {
    /// The addresses at which `ctl` has asked it.
    nodes: Vec<String>,
    /// The addresses of Prophet's members.
    members: Vec<String>,
    /// The end of its last backup in seconds since 1970, by its own clock.
    last_backup: Option<u64>,
}

async fn get<T: DeserializeOwned>(env: &Platform, nodes: &[String], path: &str) -> Option<T> {
    parse_json_response(&send_request(env, nodes, "GET", path, &[]).await.ok()?).ok()
}

fn addresses(prophet: Prophet) -> Vec<String> {
    prophet.members.into_iter().map(|member| member.peer_address).take(ADDRESSES_MAX).collect()
}

impl Origin {
    /// `None` if Prophet does not answer.
    pub async fn of(env: &Platform, nodes: &[String]) -> Option<Origin> {
        let prophet = get::<Prophet>(env, nodes, "/prophet").await.filter(|prophet| prophet.fresh)?;
        let Status { last_backup, .. } = get(env, nodes, "/status").await?;
        let nodes = nodes.iter().map(|node| host_of(node).to_owned()).take(ADDRESSES_MAX).collect();
        Some(Origin { nodes, members: addresses(prophet), last_backup })
    }

    /// The names of the backups that a copy of this `cluster` has made. `origins` has all with its id, the oldest
    /// first.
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
        let nodes = [host_of(node).to_owned()];
        let Some(Ok(answer)) = within(env, TIMEOUT, send_request(env, &nodes, "GET", "/prophet", &[])).await else {
            return false;
        };
        match parse_json_response::<Prophet>(&answer) {
            Ok(prophet) => prophet.cluster_id == cluster && !self.shares_member(&addresses(prophet)),
            Err(_) => matches!(answer.status, 401 | 403 | 503),
        }
    }
}
