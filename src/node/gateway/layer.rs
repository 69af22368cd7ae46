//! Gateway methods that only the etcd layer uses, and the statistics of its keyspaces.

use bytes::Bytes;
use matrixkv_base::wire::{Program, ProgramResult};
use matrixkv_client::api::keyspaces::Keyspace;

use super::{Gateway, key_and_size::RequestKeyAndSize};
use crate::{error::Error, txn::FastPathSizeLimit};

impl Gateway {
    /// Returns the statistics of all etcd keyspaces in the cluster.
    pub(super) async fn all_keyspaces(&self) -> Result<Vec<Keyspace>, Error> {
        let Some(keyspaces) = self.router.keyspaces() else { return Ok(Vec::new()) };
        keyspaces.cluster_wide_report().await
    }

    /// Waits until the keyspaces are repaired after a restore, see [`crate::Keyspaces::wait_for_post_restore_repair`].
    pub(super) async fn wait_for_post_restore_repair(&self) -> Result<(), Error> {
        let Some(keyspaces) = self.router.keyspaces() else { return Ok(()) };
        keyspaces.wait_for_post_restore_repair().await
    }

    /// Returns this node's own statistics about the etcd keyspaces, without querying other nodes.
    pub(super) fn local_keyspaces(&self) -> Vec<Keyspace> {
        self.router.keyspaces().map(|keyspaces| keyspaces.local_stats()).unwrap_or_default()
    }

    /// Runs a transaction on the etcd layer's rows. This internal request skips the client checks, because the layer
    /// enforces limits itself. `may_use_reserve` lets it write to a nearly full disk, using up to half of
    /// `limits.disk-reserve`.
    pub async fn transact_for_etcd(&self, program: Program, may_use_reserve: bool) -> Result<ProgramResult, Error> {
        self.router.require_store_registered()?;
        let txn = self.transactions.prepare(program, None, FastPathSizeLimit::WholeRaftEntry, |_, _| Ok(()))?;
        if may_use_reserve {
            Box::pin(self.transactions.run_with_disk_reserve(&txn)).await
        } else {
            self.transactions.run(&txn).await
        }
    }

    /// Runs `request` and records its metrics, for a protocol whose response is already encoded. `key` is the request's
    /// first key, and `bytes` its size.
    pub fn measure_encoded_request(
        &self,
        kind: &'static str,
        key: Bytes,
        bytes: usize,
        request: impl Future<Output = Result<Bytes, Error>>,
    ) -> impl Future<Output = Result<Bytes, Error>> {
        self.run_with_key_metrics(kind, RequestKeyAndSize(key, bytes), Bytes::len, request)
    }

    /// Updates the watch metrics: `watchers` is the change in the number of watchers, and `events` the number of events
    /// sent.
    pub fn record_watch_metrics(&self, watchers: i64, events: u64) {
        self.metrics.adjust_watcher_count(watchers);
        self.metrics.record_watch_events(events, 0);
    }
}
