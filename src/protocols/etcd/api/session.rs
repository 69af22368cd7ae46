//! A session pairs the authenticated sender of a request with its keyspace.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{keyspace::Keyspace, peer::Caller};
use crate::{
    format::{Status, proto::ResponseHeader, rows::Head},
    mvcc::KeyspaceCache,
};

pub(crate) struct Session {
    pub caller: Box<dyn Caller>,
    pub keyspace: Arc<Keyspace>,
    /// The maximum time that a read waits for memory.
    pub memory_wait_timeout: Duration,
}

impl Session {
    pub fn cache(&self) -> &KeyspaceCache {
        self.keyspace.cache()
    }

    pub fn header(&self, revision: i64) -> Option<ResponseHeader> {
        self.cache().shared_resources.header(revision)
    }

    /// Fails if the session's user has been removed or changed, or has been given another keyspace. Streams must then
    /// end.
    pub fn require_valid_login(&self) -> Result<(), Status> {
        if self.cache().is_replaced_by_default_keyspace() {
            return Err(KeyspaceCache::keyspace_replaced_error().into());
        }
        if self.caller.is_still_valid() { Ok(()) } else { Err(Status::INVALID_TOKEN) }
    }

    /// Counts a request of the given `kind` in the metrics like [`Self::read_head_and_record_metrics`], but skips the
    /// read of the keyspace's head (metadata) row. Use it when one such read has already served a batch of requests.
    /// `key` is used only for statistics such as `ctl top`. Fails if the node is not serving keys, in which case the
    /// request must be rejected.
    pub async fn record_request_metrics(&self, kind: &'static str, key: &Bytes) -> Result<(), Status> {
        self.caller.run_with_metrics(kind, key.clone(), key.len(), Box::pin(async { Ok(Bytes::new()) })).await.map(drop)
    }

    /// Reads the keyspace's head row linearizably, and records that read in the metrics as a request of the given
    /// `kind`.
    pub async fn read_head_and_record_metrics(&self, kind: &'static str, key: &Bytes) -> Result<Head, Status> {
        let mut head = None;
        let sync = async {
            head = Some(self.cache().read_linearizable_head().await?);
            Ok(Bytes::new())
        };
        self.caller.run_with_metrics(kind, key.clone(), key.len(), Box::pin(sync)).await?;
        Ok(head.expect("a successful read sets the head"))
    }
}
