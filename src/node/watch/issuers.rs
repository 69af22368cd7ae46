//! Detects resume tokens from a history that was discarded by a restore of the whole cluster.
//!
//! A cluster that is restored from copies of its data directories reuses revisions for different writes. The copies
//! were made while all nodes were stopped, so each incarnation of a node lies entirely before or entirely after them. A
//! token therefore records its *issuer*, the incarnation that issued it, and its revisions are trusted only if some
//! node still knows that incarnation.
//!
//! Invariant: an issuer is learned only from this node's data directory or from running nodes, never from a token
//! (test `a_token_outlives_restarts_but_not_a_restore_from_earlier_copies`).

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use matrixkv_base::{
    mutex::lock,
    types::{ClusterId, Incarnation, NodeToken, StoreId},
    wire::{ForwardedRequest, Response},
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Watches;
use crate::error::Error;

/// The bits of a resume token's `cluster` field that hold the cluster id. The remaining bits identify the node
/// incarnation that issued the token. The two share a field because released clients decode and re-encode tokens, so a
/// new field would break them.
const CLUSTER_ID_MASK: u64 = (1 << 24) - 1;
/// Flag bit that is set in every [`TokenIssuer`] and in no cluster id, to tell the two apart.
const TOKEN_ISSUER_MARKER_BIT: u64 = 1 << 63;
/// Maximum number of other nodes' incarnations that a node remembers in order to validate the resume tokens that they
/// issued.
const PEER_ISSUERS_MAX: usize = 4096;
/// Maximum number of attempts to ask an unresponsive store whether it knows the node incarnation that issued a resume
/// token.
const TOKEN_ISSUER_LOOKUP_ATTEMPTS_MAX: usize = 2;
/// Timeout for asking another store whether it knows the node incarnation that issued a resume token. Also the minimum
/// interval between two attempts.
const TOKEN_ISSUER_LOOKUP_TIMEOUT: Duration = Duration::from_millis(800);

/// Identifies the node incarnation that issued a resume token: a hash of the node and its incarnation number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TokenIssuer(pub u64);

impl TokenIssuer {
    pub fn new(node: NodeToken, incarnation: Incarnation) -> TokenIssuer {
        TokenIssuer(
            (xxh3_64_with_seed(&incarnation.0.to_le_bytes(), node.0) | TOKEN_ISSUER_MARKER_BIT) & !CLUSTER_ID_MASK,
        )
    }

    /// Extracts the id of the node incarnation that issued a resume token from the token's `cluster` field, which it
    /// shares with the cluster id. Returns `None` if the field holds only the cluster id. Fails if the token belongs to
    /// a cluster other than `own`.
    pub fn from_token_cluster_field(cluster: u64, own: ClusterId) -> Result<Option<TokenIssuer>, Error> {
        if cluster == own.0 {
            Ok(None)
        } else if cluster & TOKEN_ISSUER_MARKER_BIT == 0 {
            Err(Error::invalid(format!("the token belongs to cluster {cluster}, but this is cluster {}", own.0)))
        } else if cluster & CLUSTER_ID_MASK != own.0 & CLUSTER_ID_MASK {
            Err(Error::invalid(format!("the token belongs to another cluster, but this is cluster {}", own.0)))
        } else {
            Ok(Some(TokenIssuer(cluster & !CLUSTER_ID_MASK)))
        }
    }
}

/// The node incarnations (runs of a node's process) that this node knows of. A watch's resume token names the
/// incarnation that issued it, and is trusted only if some node knows that incarnation. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct TokenIssuerRegistry(Arc<Mutex<KnownTokenIssuers>>);

#[derive(Default)]
struct KnownTokenIssuers {
    /// This node's incarnations (one for each start), as recorded in its data directory. The current one is last.
    own_incarnations: Vec<TokenIssuer>,
    /// The incarnations of other nodes that this node accepts as issuers of resume tokens, oldest first.
    peer_issuers: VecDeque<TokenIssuer>,
}

impl TokenIssuerRegistry {
    pub fn set_own_incarnations(&self, own: Vec<TokenIssuer>) {
        lock(&self.0).own_incarnations = own;
    }

    /// Remembers an incarnation of another node, and evicts the oldest one if the list is full.
    pub fn record_peer(&self, issuer: TokenIssuer) {
        let peers = &mut lock(&self.0).peer_issuers;
        if peers.iter().rev().any(|known| *known == issuer) {
            return;
        }
        if peers.len() == PEER_ISSUERS_MAX {
            peers.pop_front();
        }
        peers.push_back(issuer);
    }
}

impl Watches {
    /// Returns the value of the `cluster` field in the resume tokens that this node issues. It combines the cluster id
    /// with a hash of the node's current incarnation, so that a token from a history that a restore has discarded can
    /// be detected.
    pub(super) fn cluster_id_with_issuer_hash(&self) -> u64 {
        let issuer = *lock(&self.resume_token_issuers.0)
            .own_incarnations
            .last()
            .expect("the data directory lists the current incarnation");
        issuer.0 | (self.router.cluster_id().0 & CLUSTER_ID_MASK)
    }

    /// Returns whether this node knows of `issuer`, the node incarnation that issued a watch's resume token. Does not
    /// ask other nodes.
    pub(crate) fn knows_issuer(&self, issuer: TokenIssuer) -> bool {
        if self
            .router
            .address_book()
            .stores
            .values()
            .any(|store| TokenIssuer::new(store.node, store.incarnation) == issuer)
        {
            return true;
        }
        let known = lock(&self.resume_token_issuers.0);
        known.own_incarnations.contains(&issuer) || known.peer_issuers.contains(&issuer)
    }

    /// Returns whether this node or any reachable store recognises `issuer`, the node incarnation that issued a watch's
    /// resume token.
    pub(super) async fn cluster_knows_token_issuer(&self, issuer: TokenIssuer) -> bool {
        if self.knows_issuer(issuer) {
            return true;
        }
        let mut unanswered: Vec<_> = {
            let address_book = self.router.address_book();
            let stores = address_book.stores.values().filter(|store| !store.state.is_lost_or_removed());
            stores.map(|store| store.id).collect()
        };
        for round in 1..=TOKEN_ISSUER_LOOKUP_ATTEMPTS_MAX {
            let started_at = self.router.env().now();
            let query = |store: StoreId| async move {
                let response = self
                    .router
                    .call_store(store, ForwardedRequest::KnowsWatchTokenIssuer(issuer.0), TOKEN_ISSUER_LOOKUP_TIMEOUT)
                    .await;
                (store, response)
            };
            let mut responses: FuturesUnordered<_> = std::mem::take(&mut unanswered).into_iter().map(query).collect();
            while let Some((store, response)) = responses.next().await {
                match response {
                    Ok(Response::KnowsWatchTokenIssuer(true)) => {
                        self.resume_token_issuers.record_peer(issuer);
                        return true;
                    }
                    Ok(Response::KnowsWatchTokenIssuer(false)) => {}
                    _ => unanswered.push(store),
                }
            }
            // Wait out the rest of the timeout before retrying: a call over a broken link fails immediately, but
            // finding a relay takes time.
            if round < TOKEN_ISSUER_LOOKUP_ATTEMPTS_MAX && !unanswered.is_empty() {
                self.router
                    .env()
                    .sleep(TOKEN_ISSUER_LOOKUP_TIMEOUT.saturating_sub(self.router.env().now().since(started_at)))
                    .await;
            }
        }
        false
    }
}
