//! Recognizes tokens from a history that a restore of the whole cluster has discarded.
//!
//! A cluster that starts from copies of its folders issues the same revisions again, for other writes. The copies were
//! made while all nodes were stopped, so each run of a node lies entirely before them or entirely after them. A token
//! therefore names the run that issued it, and its revisions count only if some node still knows of that run.
//!
//! Invariant: a run is known only from this node's folder or from running nodes, never from a token
//! (test `a_token_outlives_restarts_but_not_a_restore_from_earlier_copies`).

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Watches;
use crate::{
    env::Env,
    mutex::lock,
    types::{ClusterId, Incarnation, NodeToken, StoreId},
    wire::{Forwarded, Response},
};

/// The bits of a token's `cluster` that keep the cluster's id when it also names an issuer. Released clients decode and
/// encode tokens themselves, so a new field would break them.
const CLUSTER_BITS: u64 = (1 << 24) - 1;
/// Set in each issuer, and in no id of a cluster.
const HAS_ISSUER: u64 = 1 << 63;
/// Runs of other nodes that a node remembers.
const HEARD_MAX: usize = 4096;
/// How often a silent store is asked for an issuer, and the time for each round.
const ROUNDS: usize = 2;
const ROUND: Duration = Duration::from_millis(800);

/// A hash of one run of a node, from its start to its exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Issuer(pub u64);

impl Issuer {
    pub fn of(node: NodeToken, incarnation: Incarnation) -> Issuer {
        Issuer((xxh3_64_with_seed(&incarnation.0.to_le_bytes(), node.0) | HAS_ISSUER) & !CLUSTER_BITS)
    }

    /// The issuer in the `cluster` of a token; `None` if the token names none.
    /// Refuses the token of another cluster than `own`.
    pub fn in_token(cluster: u64, own: ClusterId) -> Result<Option<Issuer>, String> {
        if cluster == own.0 {
            Ok(None)
        } else if cluster & HAS_ISSUER == 0 {
            Err(format!("the token is of cluster {cluster}, and this is cluster {}", own.0))
        } else if cluster & CLUSTER_BITS != own.0 & CLUSTER_BITS {
            Err(format!("the token is of another cluster, and this is cluster {}", own.0))
        } else {
            Ok(Some(Issuer(cluster & !CLUSTER_BITS)))
        }
    }
}

/// The runs that this node knows of. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Issuers(Arc<Mutex<Known>>);

#[derive(Default)]
struct Known {
    /// The runs that this node's folder lists, the present one last.
    own: Vec<Issuer>,
    /// Runs of other nodes, the latest last.
    heard: VecDeque<Issuer>,
}

impl Issuers {
    pub fn set_own(&self, own: Vec<Issuer>) {
        lock(&self.0).own = own;
    }

    pub fn hear(&self, issuer: Issuer) {
        let heard = &mut lock(&self.0).heard;
        if heard.iter().rev().any(|known| *known == issuer) {
            return;
        }
        if heard.len() == HEARD_MAX {
            heard.pop_front();
        }
        heard.push_back(issuer);
    }
}

impl<E: Env> Watches<E> {
    /// The `cluster` of the tokens that this node issues.
    pub(super) fn cluster_with_issuer(&self) -> u64 {
        let issuer = *lock(&self.issuers.0).own.last().expect("the folder lists this run");
        issuer.0 | (self.router.cluster().0 & CLUSTER_BITS)
    }

    /// Whether this node knows of the run `issuer`.
    pub(crate) fn knows_issuer(&self, issuer: Issuer) -> bool {
        if self.router.address_book().stores.values().any(|store| Issuer::of(store.node, store.incarnation) == issuer) {
            return true;
        }
        let known = lock(&self.issuers.0);
        known.own.contains(&issuer) || known.heard.contains(&issuer)
    }

    /// Whether any node that answers knows of the run `issuer`.
    pub(super) async fn find_issuer(&self, issuer: Issuer) -> bool {
        if self.knows_issuer(issuer) {
            return true;
        }
        let mut silent: Vec<_> = {
            let address_book = self.router.address_book();
            let stores = address_book.stores.values().filter(|store| !store.state.is_gone());
            stores.map(|store| store.id).collect()
        };
        for round in 1..=ROUNDS {
            let began = self.router.env().now();
            let ask = |store: StoreId| async move {
                let answer = self.router.call_store(store, Forwarded::KnowsIssuer(issuer.0), ROUND).await;
                (store, answer)
            };
            let mut answers: FuturesUnordered<_> = std::mem::take(&mut silent).into_iter().map(ask).collect();
            while let Some((store, answer)) = answers.next().await {
                match answer {
                    Ok(Response::KnowsIssuer(true)) => {
                        self.issuers.hear(issuer);
                        return true;
                    }
                    Ok(Response::KnowsIssuer(false)) => {}
                    _ => silent.push(store),
                }
            }
            // A call over a broken link fails at once, and the search for a detour takes time.
            if round < ROUNDS && !silent.is_empty() {
                self.router.env().sleep(ROUND.saturating_sub(self.router.env().now().since(began))).await;
            }
        }
        false
    }
}
