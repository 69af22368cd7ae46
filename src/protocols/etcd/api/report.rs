//! Collects statistics about the keyspaces for administrators.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::{join, join_all};
use prost::Message;

use super::{layer::EtcdLayer, meter::KeyspaceSizes};
use crate::format::{
    Error,
    call::{Call, Command, Reply},
    proto::Empty,
    rows::{Head, RowKeyBuilder},
};

const WATCHER_COUNT_QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// The state and statistics of a keyspace at one point in time.
pub struct KeyspaceReport {
    /// The keyspace's name, which is empty for the default keyspace.
    pub name: String,
    /// The keyspace's head (metadata) row, with its current and compacted revisions.
    pub head_row: Head,
    /// The keyspace's size, or `None` if it has not been measured yet.
    pub sizes: Option<KeyspaceSizes>,
    /// The number of watchers, including those of calls that wait for a lock or an election.
    pub watchers: u64,
    /// The name of the node that most recently ran the keyspace's sequencer (the task that orders its writes).
    pub sequencer: Option<String>,
}

impl EtcdLayer {
    /// Returns a report for each keyspace whose head (metadata row) is readable. Watchers are counted on all nodes that
    /// respond.
    pub async fn keyspace_reports(&self) -> Result<Vec<KeyspaceReport>, Error> {
        let mut reports = Vec::new();
        let names = self.shared_resources.keyspace_names().await?;
        if names.is_empty() {
            return Ok(reports);
        }
        let meters = Vec::from_iter(names.iter().map(|name| self.keyspace_size_meter(name)));
        let (sizes, watchers) =
            join(join_all(meters.iter().map(|meter| meter.wait_for_latest())), self.cluster_watcher_counts()).await;
        for (name, sizes) in names.into_iter().zip(sizes) {
            let Ok(head_row) = Head::decode_row(
                self.shared_resources.storage.get(RowKeyBuilder::for_keyspace(&name).head_row_key()).await?.as_ref(),
            ) else {
                continue;
            };
            let watchers = watchers.get(&name).copied().unwrap_or(0);
            let sequencer = self.node_name(head_row.node);
            reports.push(KeyspaceReport { name, head_row, sizes, watchers, sequencer });
        }
        Ok(reports)
    }

    /// Returns a report for each keyspace that this node has cached, without waiting. Only local watchers are counted,
    /// and `sizes` and `sequencer` are set only if this node commits the keyspace's writes.
    pub fn local_report(&self) -> Vec<KeyspaceReport> {
        let mut reports = Vec::new();
        for keyspace in self.all_keyspaces() {
            let Some(head_row) =
                keyspace.cache().cached_head().filter(|_| !keyspace.cache().is_replaced_by_default_keyspace())
            else {
                continue;
            };
            let name = keyspace.cache().keyspace_name.clone();
            let watchers = keyspace.cache().subscriptions().subscription_count() as u64;
            let is_here = keyspace.writer().has_sequencer()
                && head_row.node == self.shared_resources.host.cluster_and_node_id().1;
            let (sizes, sequencer) = if is_here {
                (self.keyspace_size_meter(&name).last_measured_sizes(), self.node_name(head_row.node))
            } else {
                (None, None)
            };
            reports.push(KeyspaceReport { name, head_row, sizes, watchers, sequencer });
        }
        reports
    }

    fn node_name(&self, id: u64) -> Option<String> {
        self.shared_resources.host.nodes().into_iter().find(|node| node.id == id).map(|node| node.name)
    }

    async fn cluster_watcher_counts(&self) -> BTreeMap<String, u64> {
        let host = &self.shared_resources.host;
        let mut all = self.local_watchers();
        let mut others = host.nodes();
        others.retain(|node| node.id != host.cluster_and_node_id().1);
        let call = Call { command: Some(Command::CountWatchers(Empty {})), ..Call::default() }.encode_to_vec();
        let calls = others.iter().map(|node| {
            host.call_node(node.id, call.clone().into(), host.add_round_trip_margin(WATCHER_COUNT_QUERY_TIMEOUT))
        });
        for reply in join_all(calls).await.into_iter().flatten().flat_map(Reply::decode_outcome) {
            reply.watchers.into_iter().for_each(|(name, count)| *all.entry(name).or_default() += count);
        }
        all
    }
}
