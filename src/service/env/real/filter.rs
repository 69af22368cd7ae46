//! The ports of a node without TLS admit callers by their addresses.
//!
//! The listener itself refuses a caller, so none of its bytes reach a parser, and it counts against no limit of
//! connections. The caller gets the reason in the protocol of the port.

use std::{fmt, io::Write, net::IpAddr, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy, sink},
    net::TcpStream,
    sync::Semaphore,
    time::timeout,
};

use crate::{api::ErrorCode, env::link::put_refusal, log};

/// The time for a refused caller to send its first bytes, and again to read the reason and close the connection.
const PATIENCE: Duration = Duration::from_secs(1);
/// Bytes of a refused caller that are read and dropped.
const DROPPED_BYTES_MAX: u64 = 4 << 20;
/// Refused callers that this process waits for at once. Each holds a file descriptor.
static WAITING: Semaphore = Semaphore::const_new(16);

/// The protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Http,
    Redis,
    Etcd,
    Link,
}

/// Decides which addresses may connect. All addresses are in canonical form.
pub trait CallerFilter: fmt::Debug + Send + Sync {
    /// Refuses a `caller` that may not connect to this node's address `local`. The error is the reason for the caller.
    fn check(&self, caller: IpAddr, local: IpAddr, is_peer_port: bool) -> Result<(), String>;

    /// Whether `caller` is in a network of the container that this node runs in, and is not the host of that network.
    fn is_container(&self, caller: IpAddr) -> bool;

    /// A sentence about the callers that were refused lately, for `ctl status`.
    fn recent_refusals(&self) -> Option<String>;
}

/// Sends the reason to the caller, and closes the connection. Returns at once.
pub(super) fn refuse(mut stream: TcpStream, reason: &str, protocol: Protocol) {
    log::warn!("a connection is refused: {reason}");
    let refusal = protocol.refusal(reason);
    let Ok(permit) = WAITING.try_acquire() else {
        // The socket does not block, and its empty buffer takes the whole refusal.
        let _ = stream.into_std().and_then(|mut stream| stream.write_all(&refusal));
        return;
    };
    tokio::spawn(async move {
        // Clients of HTTP drop an answer that comes before their request.
        let _ = timeout(PATIENCE, stream.read(&mut [0])).await;
        let farewell = async {
            stream.write_all(&refusal).await?;
            stream.shutdown().await?;
            // Closing a socket with unread bytes resets it, and the reset could overtake the reason.
            copy(&mut stream.take(DROPPED_BYTES_MAX), &mut sink()).await
        };
        let _ = timeout(PATIENCE, farewell).await;
        drop(permit);
    });
}

impl Protocol {
    fn refusal(self, reason: &str) -> Vec<u8> {
        match self {
            Protocol::Http | Protocol::Etcd => {
                let body = serde_json::json!({ "error": reason, "code": ErrorCode::Denied }).to_string();
                let headers = "content-type: application/json\r\ncache-control: no-store\r\nconnection: close";
                format!("HTTP/1.1 403 Forbidden\r\n{headers}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).into()
            }
            // The protected mode of Redis has this code too.
            Protocol::Redis => format!("-DENIED {reason}\r\n").into(),
            Protocol::Link => {
                let mut frame = Vec::new();
                put_refusal(&mut frame, reason);
                frame
            }
        }
    }
}
