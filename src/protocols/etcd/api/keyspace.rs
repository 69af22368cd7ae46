//! A node's handle to one keyspace, for both reads and writes.

use std::sync::{Arc, Once};

use futures_util::future::select;

use crate::{
    mvcc::{KeyspaceMirror, Shared},
    write::{Writer, follower},
};

/// A node's handle to one keyspace: its cache for reads, its write path, and its background task.
pub(crate) struct Keyspace {
    writer: Arc<Writer>,
    /// Ensures that the background task which [follows](follower::follow) the keyspace is started only once.
    following: Once,
}

impl Keyspace {
    pub fn new(shared: Arc<Shared>, name: &str) -> Keyspace {
        Keyspace { writer: Arc::new(Writer::new(Arc::new(KeyspaceMirror::new(shared, name)))), following: Once::new() }
    }

    pub fn mirror(&self) -> &KeyspaceMirror {
        &self.writer.mirror
    }

    pub fn writer(&self) -> &Arc<Writer> {
        &self.writer
    }

    pub fn is_followed(&self) -> bool {
        self.following.is_completed()
    }

    /// Starts the background task that follows the keyspace until the node stops, unless it is already running.
    pub fn follow(&self) {
        self.following.call_once(|| {
            let writer = self.writer.clone();
            let follow = async move {
                select(Box::pin(follower::follow(writer.clone())), writer.host().stopped()).await;
            };
            self.writer.host().spawn("follow an etcd keyspace", Box::pin(follow));
        });
    }
}
