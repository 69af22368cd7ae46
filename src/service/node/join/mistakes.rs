//! The mistakes of a start that show only beside the `peers`: they have founded other clusters, one of them has lost
//! its data folder before the first write, or the list has lost a member. Each is named in the log, `/ready` and the
//! status, and none is mended here, since the remedies move data away.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;

use super::peer_list;
use crate::{
    env::{Env, Signal},
    health::JOIN_CLUSTERS,
    log,
    node::{context::Context, data::folder::unlisted_member, driver::mailbox::ProphetMailbox},
    router::{Standing, fetch_members},
    status::OtherClusters,
    types::NodeToken,
};

/// The pause between two rounds of questions: while something is in doubt, and otherwise.
const PAUSE: Duration = Duration::from_secs(1);
const CALM_PAUSE: Duration = Duration::from_secs(20);
/// The time for a peer to list the members of Prophet.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(4);

/// Asks the peers again and again, since a peer may be started later or with another folder.
pub(in crate::node) async fn watch_peers<E: Env>(
    context: Arc<Context<E>>,
    prophet: ProphetMailbox<E>,
    may_start: Signal,
) {
    let (mut rounds, mut heard) = (peer_list::Rounds::new(), Heard::default());
    may_start.raised().await;
    loop {
        let unlisted = unlisted_member(&context.config).filter(|_| prophet.is_open());
        doubt(&context, "member", unlisted.as_deref());
        // A copy of a cluster calls only the nodes that were copied with it.
        let answers = if context.network.allowed().is_set() { Vec::new() } else { rounds.ask(&context).await };
        let is_complete = answers.iter().all(Result::is_ok);
        let own = peer_list::standing(&context, false);
        let answers: Vec<_> = answers.into_iter().flatten().collect();
        let is_forming = heard.was_founded && !answers.iter().chain([&own]).any(|peer| peer.takes_writes);
        let may_be_stuck = is_forming && is_complete && !answers.is_empty();
        let folders = if may_be_stuck { known_folders(&context).await } else { Vec::new() };
        heard.add(&own, answers, &folders);
        let others = heard.other_clusters(&own);
        if let Some(others) = others.as_ref().filter(|_| others != context.status().other_clusters()) {
            log::error!("{}; {JOIN_CLUSTERS}", others.what);
        }
        let is_calm = is_complete && others.is_none() && unlisted.is_none() && own.takes_writes;
        context.status().set_other_clusters(others);
        doubt(&context, "founder", heard.stuck_founding(&own).as_deref());
        context.env.sleep(if is_calm { CALM_PAUSE } else { PAUSE }).await;
    }
}

/// The data folders that the cluster has registered, each with an address of its node.
async fn known_folders<E: Env>(context: &Context<E>) -> Vec<(String, NodeToken)> {
    // The address book has only the members that a leader has named, and a stuck Prophet has no leader.
    let config = &context.config.prophet;
    let own_url = config.prophet_node.then_some(&config.embed_etcd.advertise_client_urls);
    let urls = config.external_etcd.iter().chain(own_url);
    let lists = join_all(urls.map(|url| fetch_members(&context.env, url, MEMBERS_TIMEOUT))).await;
    let members = lists.into_iter().flatten().flat_map(|list| list.members);
    let mut folders = Vec::from_iter(members.map(|member| (member.peer_address, member.node)));
    let book = context.address_book();
    let stores = book.stores.values().filter(|store| !store.state.is_gone());
    folders.extend(stores.map(|store| (store.raft_address.clone(), store.node)));
    folders
}

/// Whether the cluster knows the host of `peer` with another data folder than the one that has answered.
fn has_other_folder(peer: &Standing, folders: &[(String, NodeToken)]) -> bool {
    let is_at_peer = |address: &str| {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        host.trim_matches(['[', ']']) == peer.host.trim_matches(['[', ']'])
    };
    folders.iter().any(|(address, folder)| is_at_peer(address) && folder.0 != peer.node)
}

/// Records or withdraws a doubt, and logs a new one.
pub(in crate::node) fn doubt<E: Env>(context: &Context<E>, topic: &'static str, doubt: Option<&str>) {
    if context.status().doubt(topic, doubt)
        && let Some(doubt) = doubt
    {
        log::warn!("{doubt}");
    }
}

/// The knowledge of the peers.
#[derive(Default)]
struct Heard {
    /// The last answer of each. A peer of another cluster stays one while it is silent.
    last: BTreeMap<String, Standing>,
    /// Whether a node was known to have a cluster before the last round.
    was_founded: bool,
    /// A peer that has lost its data folder before any peer took writes.
    lost: Option<String>,
}

impl Heard {
    /// Takes the `answers` of one round, after which this node had the standing `own` and knew these `folders`.
    fn add(&mut self, own: &Standing, mut answers: Vec<Standing>, folders: &[(String, NodeToken)]) {
        // An outdated name may lead to any node.
        answers.retain(|peer| own.peers.contains(&peer.host) && peer.host != own.host);
        let all: Vec<_> = answers.iter().chain([own]).collect();
        let has_all = own.peers.iter().all(|host| all.iter().any(|peer| peer.host == *host && peer.peers == own.peers));
        // The founder's answer may be older than the others of its round, so those of an earlier round count.
        let is_empty = answers.iter().any(|peer| peer.host == own.peers[0] && peer.cluster_id == 0)
            || own.host == own.peers[0] && own.cluster_id == 0;
        if all.iter().any(|peer| peer.takes_writes || peer.had_cluster) {
            self.lost = None;
        } else if has_all && is_empty && self.was_founded {
            self.lost = Some(own.peers[0].clone());
        } else if has_all && self.lost.is_none() {
            // Any other peer without a cluster may just not have joined yet, and its first folder may have come and
            // gone between two rounds.
            self.lost = all.iter().find(|peer| has_other_folder(peer, folders)).map(|peer| peer.host.clone());
        }
        self.was_founded = all.iter().any(|peer| peer.cluster_id != 0);
        self.last.extend(answers.into_iter().map(|peer| (peer.host.clone(), peer)));
    }

    fn other_clusters(&self, own: &Standing) -> Option<OtherClusters> {
        // A node without a cluster is told by Prophet's client why it joins none.
        let is_other = |peer: &&Standing| own.cluster_id != 0 && ![0, own.cluster_id].contains(&peer.cluster_id);
        let hosts: Vec<_> = self.last.values().filter(is_other).map(|peer| peer.host.as_str()).collect();
        (!hosts.is_empty()).then(|| OtherClusters {
            what: format!("peers belong to another cluster than this node, and have other data: {}", hosts.join(", ")),
            are_most: 2 * hosts.len() > own.peers.len(),
        })
    }

    fn stuck_founding(&self, own: &Standing) -> Option<String> {
        let host = self.lost.as_ref()?;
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

    fn standing(host: &str, cluster_id: u64) -> Standing {
        let peers = ["a", "b", "c"].map(String::from).to_vec();
        Standing {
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
    fn only_a_node_beside_a_majority_of_other_clusters_is_not_ready() {
        let (mut heard, own) = (Heard::default(), standing("a", 1));
        let mut are_most = |answers| {
            heard.add(&own, answers, &[]);
            heard.other_clusters(&own).map(|others| others.are_most)
        };
        assert_eq!(are_most(vec![standing("b", 0), standing("stranger", 9)]), None);
        assert_eq!(are_most(vec![standing("b", 1), standing("c", 3)]), Some(false));
        assert_eq!(are_most(vec![standing("b", 2)]), Some(true), "a silent peer keeps its cluster");
        assert_eq!(are_most(vec![standing("b", 0), standing("c", 1)]), None);
    }

    #[test]
    fn another_peer_is_lost_only_if_the_cluster_knows_another_folder_of_it() {
        let mut heard = Heard::default();
        let own = standing("a", 1);
        let mut is_lost = |answers| {
            heard.add(&own, answers, &[("b:8081".into(), NodeToken(7))]);
            heard.stuck_founding(&own).is_some()
        };
        let with_folder = |node| Standing { node, ..standing("b", 0) };
        assert!(!is_lost(vec![with_folder(7), standing("c", 0)]), "it is joining");
        assert!(!is_lost(vec![with_folder(8)]), "the silent peer may take writes");
        assert!(is_lost(vec![with_folder(8), standing("c", 0)]));
        assert!(!is_lost(vec![with_folder(8), Standing { takes_writes: true, ..standing("c", 1) }]));
    }

    #[test]
    fn a_founder_is_lost_only_if_no_peer_takes_writes() {
        let (mut heard, own) = (Heard::default(), standing("b", 1));
        let mut is_lost = |answers| {
            heard.add(&own, answers, &[]);
            heard.stuck_founding(&own).is_some()
        };
        assert!(!is_lost(vec![standing("a", 0), standing("c", 0)]), "it may have founded after its answer");
        assert!(!is_lost(vec![standing("a", 0)]), "the silent peer may take writes");
        assert!(is_lost(vec![standing("a", 0), standing("c", 0)]));
        assert!(is_lost(vec![standing("a", 1), standing("c", 1)]), "the first shard may be lost with it");
        assert!(!is_lost(vec![standing("a", 0), Standing { takes_writes: true, ..standing("c", 1) }]));
    }
}
