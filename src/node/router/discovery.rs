//! Discovers Prophet's members over HTTP, through a member's client URL.

use std::time::Duration;

use matrixkv_base::{
    config::host_port_from_url,
    types::{ClusterId, NodeToken, ReplicaId},
    wire::MemberInfo,
};
use matrixkv_client::http::{Answer, Connection, format_error_response};
use matrixkv_env::{Platform, within};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::error::{Error, unavailable};

/// Prophet's membership, as returned by `GET /members`. Empty until the responding node belongs to a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "DiscoveryJson", from = "DiscoveryJson")]
pub struct DiscoveredMembers {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The member that leads Prophet, or `ReplicaId::NONE` if unknown.
    pub leader: ReplicaId,
    /// All members of Prophet.
    pub members: Vec<MemberInfo>,
}

impl DiscoveredMembers {
    /// Returns whether Prophet's leader runs on `node`.
    pub(crate) fn is_led_by(&self, node: NodeToken) -> bool {
        self.members.iter().any(|member| member.id == self.leader && member.node == node)
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct DiscoveryJson {
    cluster_id: u64,
    leader: u64,
    members: Vec<MemberJson>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct MemberJson {
    id: u64,
    node: u64,
    name: String,
    peer_address: String,
    client_url: String,
    rpc_address: String,
    voter: bool,
}

/// A Prophet member's bootstrap status, as returned by `GET /founding`. Unlike [`DiscoveredMembers`], it is accurate as
/// soon as the node starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct BootstrapStatus {
    /// The node's `host` configuration key, or empty if unset.
    pub host: String,
    /// The node's `peers` configuration key.
    pub peers: Vec<String>,
    /// The id of the node's cluster, or 0 if it has none.
    pub cluster_id: u64,
    /// Whether the node has quarantined corrupt files, and so has belonged to a cluster before.
    pub had_cluster: bool,
    /// Whether the node accepts client writes. Always false unless the node was configured with a `peers` list for
    /// bootstrapping the cluster.
    pub takes_writes: bool,
    /// Whether the node serves client requests for keys, with or without a configured `peers` list.
    #[serde(default)]
    pub serves: bool,
    /// The token that identifies the node's data directory.
    pub node: u64,
    /// The node's incarnation, which changes with each start.
    pub incarnation: u64,
}

/// Fetches Prophet's membership from the member at `url` (`http://host:port`).
pub async fn fetch_members(env: &Platform, url: &str, timeout: Duration) -> Result<DiscoveredMembers, Error> {
    parse_json_response(&http_get(env, url, "/members", timeout).await?)
}

/// Fetches the bootstrap status of the Prophet member at `url`.
pub(crate) async fn fetch_bootstrap_status(
    env: &Platform,
    url: &str,
    timeout: Duration,
) -> Result<BootstrapStatus, Error> {
    parse_json_response(&http_get(env, url, "/founding", timeout).await?)
}

async fn http_get(env: &Platform, url: &str, path: &str, timeout: Duration) -> Result<Answer, Error> {
    let address = host_port_from_url(url).map_err(|error| unavailable(error.to_string()))?;
    let request = async {
        let mut connection = Connection::open(env, &address).await?;
        connection.request("GET", path, &[]).await
    };
    within(env, timeout, request)
        .await
        .ok_or_else(|| unavailable("no answer in time"))?
        .map_err(|error| unavailable(error.to_string()))
}

fn parse_json_response<T: DeserializeOwned>(response: &Answer) -> Result<T, Error> {
    if response.status != 200 {
        return Err(unavailable(format!(
            "{:.400}",
            format_error_response(response.status, &response.body).escape_debug().to_string()
        )));
    }
    serde_json::from_slice(&response.body).map_err(|error| unavailable(error.to_string()))
}

impl From<DiscoveredMembers> for DiscoveryJson {
    fn from(DiscoveredMembers { cluster, leader, members }: DiscoveredMembers) -> DiscoveryJson {
        let members = members.into_iter().map(MemberJson::from).collect();
        DiscoveryJson { cluster_id: cluster.0, leader: leader.0, members }
    }
}

impl From<DiscoveryJson> for DiscoveredMembers {
    fn from(DiscoveryJson { cluster_id, leader, members }: DiscoveryJson) -> DiscoveredMembers {
        let members = members.into_iter().map(MemberInfo::from).collect();
        DiscoveredMembers { cluster: ClusterId(cluster_id), leader: ReplicaId(leader), members }
    }
}

impl From<MemberInfo> for MemberJson {
    fn from(member: MemberInfo) -> MemberJson {
        let MemberInfo { id, node, name, peer_address, client_url, rpc_address, voter } = member;
        MemberJson { id: id.0, node: node.0, name, peer_address, client_url, rpc_address, voter }
    }
}

impl From<MemberJson> for MemberInfo {
    fn from(member: MemberJson) -> MemberInfo {
        let MemberJson { id, node, name, peer_address, client_url, rpc_address, voter } = member;
        MemberInfo { id: ReplicaId(id), node: NodeToken(node), name, peer_address, client_url, rpc_address, voter }
    }
}
