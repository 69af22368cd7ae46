//! A keyspace on one node: the handles of its reads and of its writes.

use std::sync::{Arc, Once};

use futures_util::future::select;

use crate::{
    mvcc::{Mirror, Shared},
    write::{Writer, follower},
};

pub(crate) struct Keyspace {
    writer: Arc<Writer>,
    /// Done when this node has begun to [follow](follower::follow) it.
    following: Once,
}

impl Keyspace {
    pub fn new(shared: Arc<Shared>, name: &str) -> Keyspace {
        Keyspace { writer: Arc::new(Writer::new(Arc::new(Mirror::new(shared, name)))), following: Once::new() }
    }

    pub fn mirror(&self) -> &Mirror {
        &self.writer.mirror
    }

    pub fn writer(&self) -> &Arc<Writer> {
        &self.writer
    }

    pub fn is_followed(&self) -> bool {
        self.following.is_completed()
    }

    /// Follows the keyspace from now on, until the node stops.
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
