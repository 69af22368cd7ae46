//! Bootstrapping with the `peers` key: asks the listed members whether they have a cluster, and decides which of them
//! bootstraps a new one.
//!
//! Invariant: at most one of the nodes that share a list bootstraps a cluster. It is the first host in the list, and
//! only after every other host has responded that it has the same list and no cluster. A missing response never counts,
//! because an unreachable peer may hold all the data (test
//! `only_first_peer_bootstraps_and_only_after_all_respond`, simulator check `Ranges`).

use std::time::Duration;

use futures_util::future::join_all;
use matrixkv_base::config::Config;

use crate::{
    context::Context,
    error::{Error, unavailable},
    router::{BootstrapStatus, fetch_bootstrap_status},
};

/// The initial and the maximum timeout for a peer's response. It covers a DNS lookup and a handshake with a distant
/// node.
pub(super) const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_secs(4);
const RESPONSE_TIMEOUT_MAX: Duration = Duration::from_secs(32);

/// A peer's response, or the reason why it did not respond.
pub(super) type PeerPollResult = Result<BootstrapStatus, Error>;

/// The next step for a Prophet node with an empty data directory.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum BootstrapDecision {
    Join,
    Bootstrap,
    /// The node must wait, for the given reason.
    Wait(String),
}

/// Returns whether `peers` lists any host other than this node's. A list without one cannot reveal an existing cluster,
/// so it is treated as no list.
pub(crate) fn has_other_peers(config: &Config) -> bool {
    config.peers.iter().any(|peer| Some(peer) != config.host.as_ref())
}

/// Returns the bootstrap status that this node reports to its peers. `had_cluster` says whether it has quarantined
/// files, which show that it once belonged to a cluster.
pub(crate) fn own_bootstrap_status(context: &Context, had_cluster: bool) -> BootstrapStatus {
    let Config { host, peers, .. } = &context.config;
    let identity = context.identity.get();
    BootstrapStatus {
        host: host.clone().unwrap_or_default(),
        peers: peers.clone(),
        cluster_id: identity.cluster.0,
        had_cluster,
        takes_writes: !peers.is_empty() && context.status().why_writes_refused().is_none(),
        serves: context.status().why_writes_refused().is_none(),
        node: identity.node.0,
        incarnation: identity.incarnation.0,
    }
}

/// Returns a hint to append to the message of a node that finds no Prophet member, if the node's host is not in
/// `peers`. Such a node runs only a store, so with misspelled hosts no node might run Prophet.
pub(crate) fn not_a_member_hint(config: &Config) -> Option<String> {
    let host = config.host.as_ref().filter(|_| !config.peers.is_empty() && !config.prophet.prophet_node)?;
    Some(format!(
        "; it is a store only, since its host {host} is not among the peers {}. A member's host must be spelled as there",
        config.peers.join(",")
    ))
}

/// Polls the peers for their bootstrap status. The timeout grows between polls, so that a slow peer does not count as
/// unreachable forever.
pub(super) struct PeerPoller {
    timeout: Duration,
}

impl PeerPoller {
    pub fn new() -> PeerPoller {
        PeerPoller { timeout: RESPONSE_TIMEOUT_MIN }
    }

    /// Queries all other peers concurrently.
    pub async fn poll(&mut self, context: &Context) -> Vec<PeerPollResult> {
        let began = context.env.now();
        let timeout = self.timeout;
        let responses = context.config.prophet.external_etcd.iter().map(async |url| {
            let response = fetch_bootstrap_status(&context.env, url, timeout).await;
            response.map_err(|reason| unavailable(format!("{url} does not answer ({reason})")))
        });
        let responses = join_all(responses).await;
        self.adapt_timeout(context.env.now().since(began), &responses);
        responses
    }

    fn adapt_timeout(&mut self, took: Duration, responses: &[PeerPollResult]) {
        if responses.iter().flatten().any(has_cluster) {
            // Reset the timeout to its minimum. One peer that already has a cluster is enough for this node to join, so
            // it should not wait long for a dead peer.
            self.timeout = RESPONSE_TIMEOUT_MIN;
        } else if took >= self.timeout {
            self.timeout = RESPONSE_TIMEOUT_MAX.min(self.timeout * 2);
        }
    }
}

fn has_cluster(peer: &BootstrapStatus) -> bool {
    peer.cluster_id != 0
}

/// Decides whether the member `host` of `peers` joins a cluster, bootstraps a new one or waits, given the other peers'
/// `responses`.
pub(super) fn decide_bootstrap(host: &str, peers: &[String], responses: &[PeerPollResult]) -> BootstrapDecision {
    if responses.iter().flatten().any(has_cluster) {
        return BootstrapDecision::Join;
    }
    let wait = |reason: String| {
        BootstrapDecision::Wait(format!("a cluster is founded once all peers say that they have none; {reason}"))
    };
    let silent: Vec<_> =
        responses.iter().filter_map(|response| response.as_ref().err()).map(Error::to_string).collect();
    if !silent.is_empty() {
        return wait(silent.join(", and "));
    }
    let statuses: Vec<_> = responses.iter().flatten().collect();
    if let Some(peer) = statuses.iter().find(|peer| peer.peers != peers) {
        return wait(format!("{:?} has the peers {:?}, and this node has {peers:?}", peer.host, peer.peers));
    }
    if let Some(peer) = statuses.iter().find(|peer| peer.had_cluster) {
        return wait(format!("{} has set the damaged files of one aside, see docs/disasters.md", peer.host));
    }
    // Check that every host has responded itself, because a stale DNS name may resolve to another peer or to this node.
    let has_not_responded = |peer: &&String| *peer != host && statuses.iter().all(|status| status.host != **peer);
    if let Some(peer) = peers.iter().find(has_not_responded) {
        return wait(format!("another node answers at the address of {peer}"));
    }
    if peers[0] == host {
        BootstrapDecision::Bootstrap
    } else {
        BootstrapDecision::Wait(format!("{} is about to found the cluster", peers[0]))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn peers() -> Vec<String> {
        ["a", "b", "c"].map(String::from).to_vec()
    }

    fn status_without_cluster(host: &str) -> BootstrapStatus {
        BootstrapStatus {
            host: host.into(),
            peers: peers(),
            cluster_id: 0,
            had_cluster: false,
            takes_writes: false,
            serves: false,
            node: 0,
            incarnation: 0,
        }
    }

    #[test]
    fn the_timeout_grows_while_peers_miss_it_and_none_has_a_cluster() {
        let mut poller = PeerPoller::new();
        let silent = || Err(unavailable("no answer in time"));
        poller.adapt_timeout(Duration::from_millis(1), &[Err(unavailable("connection refused"))]);
        assert_eq!(poller.timeout, RESPONSE_TIMEOUT_MIN);
        for seconds in [8, 16, 32, 32] {
            poller.adapt_timeout(poller.timeout, &[silent()]);
            assert_eq!(poller.timeout.as_secs(), seconds);
        }
        poller.adapt_timeout(
            poller.timeout,
            &[silent(), Ok(BootstrapStatus { cluster_id: 7, ..status_without_cluster("c") })],
        );
        assert_eq!(poller.timeout, RESPONSE_TIMEOUT_MIN);
    }

    #[test]
    fn only_first_peer_bootstraps_and_only_after_all_respond() {
        let peers = peers();
        let of_first = |last: PeerPollResult| decide_bootstrap("a", &peers, &[Ok(status_without_cluster("b")), last]);
        assert_eq!(of_first(Ok(status_without_cluster("c"))), BootstrapDecision::Bootstrap);
        assert_eq!(
            of_first(Ok(BootstrapStatus { cluster_id: 7, ..status_without_cluster("c") })),
            BootstrapDecision::Join
        );
        for (last, cause) in [
            (Err(unavailable("c is silent")), "c is silent"),
            (Ok(BootstrapStatus { peers: peers[1..].to_vec(), ..status_without_cluster("c") }), "has the peers"),
            (Ok(BootstrapStatus { had_cluster: true, ..status_without_cluster("c") }), "damaged files"),
            (Ok(status_without_cluster("b")), "the address of c"),
        ] {
            assert_matches!(of_first(last), BootstrapDecision::Wait(reason) if reason.contains(cause), "{cause}");
        }
        assert_matches!(
            decide_bootstrap("b", &peers, &[Ok(status_without_cluster("a")), Ok(status_without_cluster("c"))]),
            BootstrapDecision::Wait(_)
        );
    }
}
