//! Finds the keys of healthy shards that may lose an acknowledged write in a recovery.
//!
//! A transaction is acknowledged once its primary lock records the commit, and its other keys are written later. If the
//! primary lock's shard loses that record, the keys that are still locked are released with their old values.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use matrixkv_base::{
    types::{ClusterVersion, Instant},
    wire::{DiskReply, DiskRequest, LockPage, Request, Response, StoreInfo},
};
use matrixkv_client::api::recovery::Fate;
use matrixkv_env::Channel;

use super::preview::{KeysAtRiskInRecovery, RecoveryPreview};
use crate::router::Router;

/// Total timeout for reading the locks of all stores. A recovery preview waits for this search, and must respond before
/// `ctl` times out.
const LOCK_SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The limit on the locked keys that are collected from one store. Once a store has reported this many, no further page
/// is requested from it.
const LOCKED_KEYS_PER_STORE_MAX: usize = 10_000;

/// Searches all surviving stores in `preview` for locked keys whose primary lock is in a shard without a quorum.
/// `version` is the cluster version.
pub(super) async fn find_at_risk_keys(
    router: &Router,
    version: ClusterVersion,
    preview: &RecoveryPreview,
) -> KeysAtRiskInRecovery {
    let healthy_shards = preview.range_outcomes.iter().filter(|(.., fate)| *fate == Fate::Kept).count();
    if healthy_shards == 0 || healthy_shards == preview.range_outcomes.len() {
        return KeysAtRiskInRecovery { keys: BTreeSet::new(), is_search_complete: true };
    }
    if version < ClusterVersion::RELEASE_0_2_0 {
        return KeysAtRiskInRecovery::default();
    }
    let deadline = router.env().now() + LOCK_SEARCH_TIMEOUT;
    let found =
        join_all(preview.survivors.iter().map(|store| find_at_risk_keys_on_store(router, store, preview, deadline)))
            .await;
    KeysAtRiskInRecovery {
        is_search_complete: preview.unresponsive_stores.is_empty()
            && found.iter().all(|found| found.is_search_complete),
        keys: found.into_iter().flat_map(|found| found.keys).collect(),
    }
}

async fn find_at_risk_keys_on_store(
    router: &Router,
    store: &StoreInfo,
    preview: &RecoveryPreview,
    deadline: Instant,
) -> KeysAtRiskInRecovery {
    let mut found = KeysAtRiskInRecovery::default();
    let mut from = Bytes::new();
    while found.keys.len() < LOCKED_KEYS_PER_STORE_MAX && router.env().now() < deadline {
        let request = Request::Disk(DiskRequest::ListLocks { from });
        let timeout = deadline.since(router.env().now());
        let response = router.rpc().call(Channel::Client, &store.client_address, request, timeout).await;
        let Ok(Response::Disk(DiskReply::Locks(LockPage { locks, next_key: next }))) = response else { break };
        for (key, owner) in locks {
            if preview.keeps_quorum(&key) && !preview.keeps_quorum(&owner.primary) {
                found.keys.insert(key);
            }
        }
        let Some(next) = next else { return KeysAtRiskInRecovery { is_search_complete: true, ..found } };
        from = next;
    }
    found
}
