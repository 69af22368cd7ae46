//! The sending half of a streaming call.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::{backlog::ResponseBacklog, session::Session};
use crate::format::Status;

/// Sends the responses of a streaming call to its client.
pub(crate) struct ResponseSender {
    pub sender: mpsc::Sender<Result<Bytes, Status>>,
    pub session: Arc<Session>,
    pub backlog: Arc<ResponseBacklog>,
}

impl ResponseSender {
    /// Sends a framed response, after waiting for the client to accept the earlier ones.
    pub async fn send(&self, response: Bytes) -> Result<(), Status> {
        let response = self.backlog.track_until_written(response, self.session.cache().host().now());
        let permit = self.sender.reserve().await.map_err(|_| Status::unavailable("the client has disconnected"))?;
        // A stream's login is also checked periodically. Check it before each response too, so that a removed user gets
        // no more data between two periodic checks.
        self.session.require_valid_login()?;
        permit.send(Ok(response));
        Ok(())
    }
}
