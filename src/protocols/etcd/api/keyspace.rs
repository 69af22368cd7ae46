//! A node's handle to one keyspace, for both reads and writes.

use std::sync::{Arc, Once};

use futures_util::future::select;

use crate::{
    mvcc::{KeyspaceCache, ResourcesSharedByKeyspaces},
    write::{KeyspaceWriter, follower},
};

/// A node's handle to one keyspace: its cache for reads, its write path, and its background task.
pub(crate) struct Keyspace {
    writer: Arc<KeyspaceWriter>,
    /// Ensures that the [background task](follower::follow) which keeps the keyspace's cache fresh and its leases
    /// expiring is started only once.
    refresh_task_started: Once,
}

impl Keyspace {
    pub fn new(shared: Arc<ResourcesSharedByKeyspaces>, name: &str) -> Keyspace {
        Keyspace {
            writer: Arc::new(KeyspaceWriter::new(Arc::new(KeyspaceCache::new(shared, name)))),
            refresh_task_started: Once::new(),
        }
    }

    pub fn cache(&self) -> &KeyspaceCache {
        &self.writer.cache
    }

    pub fn writer(&self) -> &Arc<KeyspaceWriter> {
        &self.writer
    }

    pub fn is_refresh_task_started(&self) -> bool {
        self.refresh_task_started.is_completed()
    }

    /// Starts the background task that keeps the keyspace's cache fresh and its leases expiring, unless it is already
    /// running. The task runs until the node stops.
    pub fn start_refresh_task(&self) {
        self.refresh_task_started.call_once(|| {
            let writer = self.writer.clone();
            let follow = async move {
                select(Box::pin(follower::track_sequencer_and_head(writer.clone())), writer.host().stopped()).await;
            };
            self.writer.host().spawn("follow an etcd keyspace", Box::pin(follow));
        });
    }
}
