//! Detects setup mistakes by comparing this node with the hosts in its `peers` setting: some belong to other clusters,
//! one has lost its data directory before the cluster's first write, or a Prophet member is missing from `peers`. Each
//! mistake is reported in the log, `/ready` and the status. None is fixed automatically, because the remedies involve
//! moving data directories aside.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use matrixkv_base::{log, types::NodeToken};
use matrixkv_core::health::MULTIPLE_CLUSTERS_HELP;
use matrixkv_env::Signal;

use super::peer_list;
use crate::{
    context::Context,
    data::data_dir::host_not_in_peers_warning,
    driver::mailbox::ProphetMailbox,
    router::{BootstrapStatus, fetch_members},
    status::PeersInOtherClusters,
};

/// The delay between two polls of the peers while something looks wrong.
const POLL_INTERVAL_WHILE_UNHEALTHY: Duration = Duration::from_secs(1);
/// The delay between two polls of the peers while everything looks fine.
const POLL_INTERVAL_WHILE_HEALTHY: Duration = Duration::from_secs(20);
/// The timeout for fetching Prophet's member list from a peer.
const MEMBER_LIST_FETCH_TIMEOUT: Duration = Duration::from_secs(4);

/// Polls the peers for setup mistakes until the node stops, because a peer may start later or with another data
/// directory.
pub(crate) async fn poll_peers_for_misconfiguration(
    context: Arc<Context>,
    prophet: ProphetMailbox,
    startup_checks_passed: Signal,
) {
    let mut poller = peer_list::PeerPoller::new();
    let mut observations = PeerSetupObservations::default();
    startup_checks_passed.raised().await;
    loop {
        let unlisted = host_not_in_peers_warning(&context.config).filter(|_| prophet.is_open());
        set_warning(&context, "member", unlisted.as_deref());
        // Do not query the peers while an allow-list restricts the addresses that this node may dial. The node may then
        // be running on a copy of a data directory, and must not contact the original cluster.
        let responses = if context.network.allow_list().is_set() { Vec::new() } else { poller.poll(&context).await };
        let is_complete = responses.iter().all(Result::is_ok);
        let own = peer_list::own_bootstrap_status(&context, false);
        let responses: Vec<_> = responses.into_iter().flatten().collect();
        let is_forming = observations.saw_cluster && !responses.iter().chain([&own]).any(|peer| peer.takes_writes);
        let may_be_stuck = is_forming && is_complete && !responses.is_empty();
        let data_dirs = if may_be_stuck { registered_data_dirs(&context).await } else { Vec::new() };
        observations.record_poll(&own, responses, &data_dirs);
        let others = observations.other_clusters(&own);
        if let Some(others) = others.as_ref().filter(|_| others != context.status().peers_in_other_clusters()) {
            log::error!("{}; {MULTIPLE_CLUSTERS_HELP}", others.description);
        }
        let is_healthy = is_complete && others.is_none() && unlisted.is_none() && own.takes_writes;
        context.status().set_peers_in_other_clusters(others);
        set_warning(&context, "founder", observations.stuck_bootstrap_warning(&own).as_deref());
        context.env.sleep(if is_healthy { POLL_INTERVAL_WHILE_HEALTHY } else { POLL_INTERVAL_WHILE_UNHEALTHY }).await;
    }
}

/// Returns the data directories that are registered in the cluster, each as an address and a node token.
async fn registered_data_dirs(context: &Context) -> Vec<(String, NodeToken)> {
    // Query the members directly. The address book has only members that a leader has reported, and a stuck Prophet has
    // no leader.
    let config = &context.config.prophet;
    let own_url = config.prophet_node.then_some(&config.embed_etcd.advertise_client_urls);
    let urls = config.external_etcd.iter().chain(own_url);
    let lists = join_all(urls.map(|url| fetch_members(&context.env, url, MEMBER_LIST_FETCH_TIMEOUT))).await;
    let members = lists.into_iter().flatten().flat_map(|list| list.members);
    let mut data_dirs = Vec::from_iter(members.map(|member| (member.peer_address, member.node)));
    let address_book = context.address_book();
    let stores = address_book.stores.values().filter(|store| !store.state.is_lost_or_removed());
    data_dirs.extend(stores.map(|store| (store.raft_address.clone(), store.node)));
    data_dirs
}

/// Returns whether `peer_data_dir_versions`, the cluster's registered data directories, lists one on the host of `peer`
/// other than the one that `peer` is using.
fn host_has_other_data_dir(peer: &BootstrapStatus, data_dirs: &[(String, NodeToken)]) -> bool {
    let is_at_peer = |address: &str| {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        host.trim_matches(['[', ']']) == peer.host.trim_matches(['[', ']'])
    };
    data_dirs.iter().any(|(address, token)| is_at_peer(address) && token.0 != peer.node)
}

/// Sets or clears the configuration warning for `topic` in the node's status, and logs a new warning.
pub(crate) fn set_warning(context: &Context, topic: &'static str, warning: Option<&str>) {
    if context.status().set_startup_warning(topic, warning)
        && let Some(warning) = warning
    {
        log::warn!("{warning}");
    }
}

/// What this node has learned by polling the nodes in its `peers` setting, in order to detect setup mistakes such as a
/// peer that belongs to another cluster.
#[derive(Default)]
struct PeerSetupObservations {
    /// The last response of each peer, by host. It is kept while the peer is unreachable, so a peer that belongs to
    /// another cluster is still reported.
    bootstrap_status_by_host: BTreeMap<String, BootstrapStatus>,
    /// Whether this node or any peer belonged to a cluster in the previous poll.
    saw_cluster: bool,
    /// The host of a peer that lost its data directory before any peer accepted writes.
    host_that_lost_data_dir: Option<String>,
}

impl PeerSetupObservations {
    /// Records the `responses` from one poll of the hosts in the `peers` setting. `own` is this node's own status after
    /// the poll, and `peer_data_dir_versions` identifies the data directory with which each node has registered in the
    /// cluster.
    fn record_poll(
        &mut self,
        own: &BootstrapStatus,
        mut responses: Vec<BootstrapStatus>,
        data_dirs: &[(String, NodeToken)],
    ) {
        // Ignore unexpected hosts, because a stale DNS name may resolve to any node.
        responses.retain(|peer| own.peers.contains(&peer.host) && peer.host != own.host);
        let all: Vec<_> = responses.iter().chain([own]).collect();
        let has_all = own.peers.iter().all(|host| all.iter().any(|peer| peer.host == *host && peer.peers == own.peers));
        // Check whether the first host in `peers`, which bootstraps the cluster, reports that it has no cluster. That
        // is normal just before it bootstraps. It means that the host has lost its data directory only if some node
        // already reported a cluster in the previous poll.
        let is_empty = responses.iter().any(|peer| peer.host == own.peers[0] && peer.cluster_id == 0)
            || own.host == own.peers[0] && own.cluster_id == 0;
        if all.iter().any(|peer| peer.takes_writes || peer.had_cluster) {
            self.host_that_lost_data_dir = None;
        } else if has_all && is_empty && self.saw_cluster {
            self.host_that_lost_data_dir = Some(own.peers[0].clone());
        } else if has_all && self.host_that_lost_data_dir.is_none() {
            // Check whether a peer runs with a different data directory than the one that the cluster has registered
            // for it. The peer's own status cannot show that: without a cluster it may simply not have joined yet, and
            // it may have joined and lost its data directory between two polls.
            self.host_that_lost_data_dir =
                all.iter().find(|peer| host_has_other_data_dir(peer, data_dirs)).map(|peer| peer.host.clone());
        }
        self.saw_cluster = all.iter().any(|peer| peer.cluster_id != 0);
        self.bootstrap_status_by_host.extend(responses.into_iter().map(|peer| (peer.host.clone(), peer)));
    }

    fn other_clusters(&self, own: &BootstrapStatus) -> Option<PeersInOtherClusters> {
        // Ignore all peers while this node belongs to no cluster (`cluster_id` is zero). Its Prophet client already
        // reports why it has not joined one.
        let is_other = |peer: &&BootstrapStatus| own.cluster_id != 0 && ![0, own.cluster_id].contains(&peer.cluster_id);
        let hosts: Vec<_> =
            self.bootstrap_status_by_host.values().filter(is_other).map(|peer| peer.host.as_str()).collect();
        (!hosts.is_empty()).then(|| PeersInOtherClusters {
            description: format!(
                "peers belong to another cluster than this node, and have other data: {}",
                hosts.join(", ")
            ),
            contain_most_configured_peers: 2 * hosts.len() > own.peers.len(),
        })
    }

    fn stuck_bootstrap_warning(&self, own: &BootstrapStatus) -> Option<String> {
        let host = self.host_that_lost_data_dir.as_ref()?;
        let entered = if *host == own.peers[0] { "founded" } else { "joined" };
        Some(format!(
            "{host} has {entered} this cluster, and lost its data folder before any peer took writes. If this lasts, \
             stop all nodes, move all their data folders away, and start them again"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status_of(host: &str, cluster_id: u64) -> BootstrapStatus {
        let peers = ["a", "b", "c"].map(String::from).to_vec();
        BootstrapStatus {
            host: host.into(),
            peers,
            cluster_id,
            had_cluster: false,
            takes_writes: false,
            serves: false,
            node: 0,
            incarnation: 0,
        }
    }

    #[test]
    fn not_ready_only_if_most_peers_are_in_other_clusters() {
        let mut observations = PeerSetupObservations::default();
        let own = status_of("a", 1);
        let mut are_most = |responses| {
            observations.record_poll(&own, responses, &[]);
            observations.other_clusters(&own).map(|others| others.contain_most_configured_peers)
        };
        assert_eq!(are_most(vec![status_of("b", 0), status_of("stranger", 9)]), None);
        assert_eq!(are_most(vec![status_of("b", 1), status_of("c", 3)]), Some(false));
        assert_eq!(are_most(vec![status_of("b", 2)]), Some(true), "a silent peer keeps its cluster");
        assert_eq!(are_most(vec![status_of("b", 0), status_of("c", 1)]), None);
    }

    #[test]
    fn peer_is_lost_only_if_another_data_dir_is_registered() {
        let mut observations = PeerSetupObservations::default();
        let own = status_of("a", 1);
        let mut is_lost = |responses| {
            observations.record_poll(&own, responses, &[("b:8081".into(), NodeToken(7))]);
            observations.stuck_bootstrap_warning(&own).is_some()
        };
        let with_data_dir = |node| BootstrapStatus { node, ..status_of("b", 0) };
        assert!(!is_lost(vec![with_data_dir(7), status_of("c", 0)]), "it is joining");
        assert!(!is_lost(vec![with_data_dir(8)]), "the silent peer may take writes");
        assert!(is_lost(vec![with_data_dir(8), status_of("c", 0)]));
        assert!(!is_lost(vec![with_data_dir(8), BootstrapStatus { takes_writes: true, ..status_of("c", 1) }]));
    }

    #[test]
    fn lost_bootstrap_node_is_reported_only_if_no_peer_accepts_writes() {
        let mut observations = PeerSetupObservations::default();
        let own = status_of("b", 1);
        let mut is_lost = |responses| {
            observations.record_poll(&own, responses, &[]);
            observations.stuck_bootstrap_warning(&own).is_some()
        };
        assert!(!is_lost(vec![status_of("a", 0), status_of("c", 0)]), "it may have founded after its answer");
        assert!(!is_lost(vec![status_of("a", 0)]), "the silent peer may take writes");
        assert!(is_lost(vec![status_of("a", 0), status_of("c", 0)]));
        assert!(is_lost(vec![status_of("a", 1), status_of("c", 1)]), "the first shard may be lost with it");
        assert!(!is_lost(vec![status_of("a", 0), BootstrapStatus { takes_writes: true, ..status_of("c", 1) }]));
    }
}
