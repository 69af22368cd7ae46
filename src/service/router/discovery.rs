//! Prophet's members, as its client URL gives them.

use std::time::Duration;

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    client::http::{Answer, Connection, reason},
    config::host_port,
    env::{Env, within},
    types::{ClusterId, NodeToken, ReplicaId},
    wire::MemberInfo,
};

/// Prophet's members; empty before this node belongs to a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "DiscoveryJson", from = "DiscoveryJson")]
pub struct Discovery {
    /// The cluster.
    pub cluster: ClusterId,
    /// The leading member; none if it is not known.
    pub leader: ReplicaId,
    /// All members.
    pub members: Vec<MemberInfo>,
}

impl Discovery {
    /// Whether the leading member runs on `node`.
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

/// The answer of a member of Prophet to `GET /founding`. Unlike [`Discovery`] it is right from the node's first moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Standing {
    /// Its key `host`; empty if it has none.
    pub host: String,
    /// Its key `peers`.
    pub peers: Vec<String>,
    /// Its cluster; 0 if it has none.
    pub cluster_id: u64,
    /// Whether it has set the damaged files of a cluster aside.
    pub had_cluster: bool,
    /// Whether it has `peers`, and takes writes.
    pub takes_writes: bool,
    /// Whether it serves keys, with or without `peers`.
    #[serde(default)]
    pub serves: bool,
    /// Its data folder.
    pub node: u64,
    /// Its incarnation.
    pub incarnation: u64,
}

/// Asks the member at `url` (`http://host:port`) for all members.
pub async fn fetch_members<E: Env>(env: &E, url: &str, timeout: Duration) -> Result<Discovery, String> {
    parse(&get(env, url, "/members", timeout).await?)
}

/// Asks the member at `url` for its standing.
pub(crate) async fn fetch_standing<E: Env>(env: &E, url: &str, timeout: Duration) -> Result<Standing, String> {
    parse(&get(env, url, "/founding", timeout).await?)
}

async fn get<E: Env>(env: &E, url: &str, path: &str, timeout: Duration) -> Result<Answer, String> {
    let address = host_port(url).map_err(|error| error.to_string())?;
    let asking = async {
        let mut connection = Connection::open(env, &address).await?;
        connection.request("GET", path, &[]).await
    };
    within(env, timeout, asking).await.ok_or("no answer in time")?.map_err(|error| error.to_string())
}

fn parse<T: DeserializeOwned>(answer: &Answer) -> Result<T, String> {
    if answer.status != 200 {
        return Err(format!("{:.400}", reason(answer.status, &answer.body).escape_debug().to_string()));
    }
    serde_json::from_slice(&answer.body).map_err(|error| error.to_string())
}

impl From<Discovery> for DiscoveryJson {
    fn from(Discovery { cluster, leader, members }: Discovery) -> DiscoveryJson {
        let members = members.into_iter().map(MemberJson::from).collect();
        DiscoveryJson { cluster_id: cluster.0, leader: leader.0, members }
    }
}

impl From<DiscoveryJson> for Discovery {
    fn from(DiscoveryJson { cluster_id, leader, members }: DiscoveryJson) -> Discovery {
        let members = members.into_iter().map(MemberInfo::from).collect();
        Discovery { cluster: ClusterId(cluster_id), leader: ReplicaId(leader), members }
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
