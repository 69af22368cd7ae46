//! The mistakes of a start that show only beside the `peers`: they have founded other clusters, the founder has lost
//! its data folder before the first write, or the list has lost a member. Each is named in the log, `/ready` and the
//! status, and none is mended here, since the remedies move data away.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::peer_list;
use crate::{
    env::{Env, Signal},
    health::JOIN_CLUSTERS,
    log,
    node::{context::Context, data::folder::unlisted_member, driver::mailbox::ProphetMailbox},
    router::Standing,
    status::OtherClusters,
};

/// The pause between two rounds of questions: while something is in doubt, and otherwise.
const PAUSE: Duration = Duration::from_secs(1);
const CALM_PAUSE: Duration = Duration::from_secs(20);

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
        heard.add(&own, answers.into_iter().flatten().flatten().collect());
        let others = heard.other_clusters(&own);
        if let Some(others) = others.as_ref().filter(|_| others != context.status().other_clusters()) {
            log::error!("{}; {JOIN_CLUSTERS}", others.what);
        }
        let is_calm = is_complete && others.is_none() && unlisted.is_none() && own.takes_writes;
        context.status().set_other_clusters(others);
        doubt(&context, "founder", heard.lost_founder(&own).as_deref());
        context.env.sleep(if is_calm { CALM_PAUSE } else { PAUSE }).await;
    }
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
    is_founder_lost: bool,
}

impl Heard {
    /// Takes the `answers` of one round, after which this node had the standing `own`.
    fn add(&mut self, own: &Standing, mut answers: Vec<Standing>) {
        // An outdated name may lead to any node.
        answers.retain(|peer| own.peers.contains(&peer.host) && peer.host != own.host);
        let all: Vec<_> = answers.iter().chain([own]).collect();
        let has_all = own.peers.iter().all(|host| all.iter().any(|peer| peer.host == *host && peer.peers == own.peers));
        // The founder's answer may be older than the others of its round, so those of an earlier round count.
        let is_empty = answers.iter().any(|peer| peer.host == own.peers[0] && peer.cluster_id == 0)
            || own.host == own.peers[0] && own.cluster_id == 0;
        self.is_founder_lost |= has_all && is_empty && self.was_founded;
        self.is_founder_lost &= !all.iter().any(|peer| peer.takes_writes || peer.had_cluster);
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

    fn lost_founder(&self, own: &Standing) -> Option<String> {
        self.is_founder_lost.then(|| {
            format!(
                "{} has founded this cluster, and lost its data folder before any peer took writes. If this lasts, stop \
                 all nodes, move all their data folders away, and start them again",
                own.peers[0]
            )
        })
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
            node: 0,
            incarnation: 0,
        }
    }

    #[test]
    fn only_a_node_beside_a_majority_of_other_clusters_is_not_ready() {
        let (mut heard, own) = (Heard::default(), standing("a", 1));
        let mut are_most = |answers| {
            heard.add(&own, answers);
            heard.other_clusters(&own).map(|others| others.are_most)
        };
        assert_eq!(are_most(vec![standing("b", 0), standing("stranger", 9)]), None);
        assert_eq!(are_most(vec![standing("b", 1), standing("c", 3)]), Some(false));
        assert_eq!(are_most(vec![standing("b", 2)]), Some(true), "a silent peer keeps its cluster");
        assert_eq!(are_most(vec![standing("b", 0), standing("c", 1)]), None);
    }

    #[test]
    fn a_founder_is_lost_only_if_no_peer_takes_writes() {
        let (mut heard, own) = (Heard::default(), standing("b", 1));
        let mut is_lost = |answers| {
            heard.add(&own, answers);
            heard.lost_founder(&own).is_some()
        };
        assert!(!is_lost(vec![standing("a", 0), standing("c", 0)]), "it may have founded after its answer");
        assert!(!is_lost(vec![standing("a", 0)]), "the silent peer may take writes");
        assert!(is_lost(vec![standing("a", 0), standing("c", 0)]));
        assert!(is_lost(vec![standing("a", 1), standing("c", 1)]), "the first shard may be lost with it");
        assert!(!is_lost(vec![standing("a", 0), Standing { takes_writes: true, ..standing("c", 1) }]));
    }
}
