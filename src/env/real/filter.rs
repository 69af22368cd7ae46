//! Filters inbound connections by source address, on nodes that run without TLS.
//!
//! The listener itself rejects the connection, so none of its bytes reach a parser, and it does not count against any
//! connection limit. The client receives the reason in the port's protocol.

use std::{fmt, io::Write, net::IpAddr, time::Duration};

use matrixkv_base::log;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy, sink},
    net::TcpStream,
    sync::Semaphore,
    time::timeout,
};

use crate::{PortKind, link::put_refusal};

/// How long to wait for a rejected client's first bytes, and then again for it to read the reason and disconnect.
const DRAIN_BEFORE_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of bytes that are read and discarded from a rejected client.
const DRAIN_BEFORE_CLOSE_BYTES_MAX: u64 = 4 << 20;
/// Limits how many rejected connections this process keeps open at a time, since each holds a file descriptor.
static DRAIN_BEFORE_CLOSE_PERMITS: Semaphore = Semaphore::const_new(16);

/// A connection is refused because of its source address. Holds the message that is sent to the caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UntrustedCaller(pub String);

/// Decides which IP addresses may connect. All addresses passed to it are in canonical form.
pub trait CallerFilter: fmt::Debug + Send + Sync {
    /// Checks whether `caller` may connect to this node's address `local`.
    fn check(&self, caller: IpAddr, local: IpAddr, is_peer_port: bool) -> Result<(), UntrustedCaller>;

    /// Returns whether the address `caller` probably belongs to another container: it is on one of the networks to
    /// which this node's container is attached, and is not the host machine's address on that network.
    fn is_from_another_container(&self, caller: IpAddr) -> bool;

    /// Returns a message for `ctl status` that describes the recently rejected connections, if any.
    fn recent_refusals(&self) -> Option<String>;
}

/// Sends `reason` to the client and closes the connection, without blocking the caller.
pub(super) fn refuse(mut stream: TcpStream, reason: &str, port_kind: PortKind) {
    log::warn!("a connection is refused: {reason}");
    let refusal = port_kind.encode_refusal(reason);
    let Ok(permit) = DRAIN_BEFORE_CLOSE_PERMITS.try_acquire() else {
        // Too many rejected connections are still open, so write the reason and close without waiting. The socket is
        // non-blocking, and the whole refusal fits into its empty send buffer.
        let _ = stream.into_std().and_then(|mut stream| stream.write_all(&refusal));
        return;
    };
    tokio::spawn(async move {
        // Wait for the request first, since HTTP clients discard a response that arrives before they have sent it.
        let _ = timeout(DRAIN_BEFORE_CLOSE_TIMEOUT, stream.read(&mut [0])).await;
        let send_and_drain = async {
            stream.write_all(&refusal).await?;
            stream.shutdown().await?;
            // Drain the socket. Closing it with unread data sends a TCP reset, which could make the client lose the
            // refusal.
            copy(&mut stream.take(DRAIN_BEFORE_CLOSE_BYTES_MAX), &mut sink()).await
        };
        let _ = timeout(DRAIN_BEFORE_CLOSE_TIMEOUT, send_and_drain).await;
        drop(permit);
    });
}

impl PortKind {
    fn encode_refusal(self, reason: &str) -> Vec<u8> {
        match self {
            PortKind::Http | PortKind::Monitor | PortKind::Etcd => {
                let body = serde_json::json!({ "error": reason, "code": "denied" }).to_string();
                let headers = "content-type: application/json\r\ncache-control: no-store\r\nconnection: close";
                format!("HTTP/1.1 403 Forbidden\r\n{headers}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).into()
            }
            // Redis uses the same error code in its protected mode.
            PortKind::Redis => format!("-DENIED {reason}\r\n").into(),
            PortKind::Peers => {
                let mut frame = Vec::new();
                put_refusal(&mut frame, reason);
                frame
            }
        }
    }
}
