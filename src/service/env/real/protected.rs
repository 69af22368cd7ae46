//! Protected mode: the ports of a node without certificates take callers from loopback and private addresses only.
//!
//! The listener itself refuses the others, so none of their bytes reach a parser, and they count against no limit of
//! connections. A caller gets the reason in the protocol of the port.

use std::{io::Write, net::IpAddr, time::Duration};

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

/// Whether `address` is a loopback, private (RFC 1918, RFC 4193) or link-local one.
pub(super) fn is_private(address: IpAddr) -> bool {
    // A socket that is bound to `[::]` sees callers of IPv4 as `::ffff:a.b.c.d`.
    match address.to_canonical() {
        IpAddr::V4(address) => address.is_loopback() || address.is_private() || address.is_link_local(),
        IpAddr::V6(address) => address.is_loopback() || address.is_unique_local() || address.is_unicast_link_local(),
    }
}

/// Sends the reason to the caller at `from`, and closes the connection. Returns at once.
pub(super) fn refuse(mut stream: TcpStream, from: IpAddr, protocol: Protocol) {
    let reason = format!(
        "this node is in protected mode: it takes connections from loopback and private addresses only, and {} is \
         neither. Nothing was done. To admit other addresses, give the node certificates (docs/security.md), or set \
         insecure = true in [security]",
        from.to_canonical()
    );
    log::warn!("a connection is refused: {reason}");
    let refusal = protocol.refusal(&reason);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_private_ranges_end_where_the_standards_say() {
        let private = "127.0.0.1 127.255.255.255 10.0.0.0 10.255.255.255 172.16.0.0 172.31.255.255 192.168.0.1 \
                       169.254.0.1 ::1 fc00::1 fdff::1 fe80::1 febf::1 ::ffff:127.0.0.1 ::ffff:10.1.2.3";
        let public = "9.255.255.255 11.0.0.0 172.15.255.255 172.32.0.0 192.169.0.1 100.64.0.1 203.0.113.7 0.0.0.0 :: \
                      2001:db8::1 fbff::1 fe00::1 fec0::1 ::ffff:203.0.113.7 ::10.1.2.3 64:ff9b::10.1.2.3 2002:a01:203::";
        for (addresses, expected) in [(private, true), (public, false)] {
            for address in addresses.split(' ') {
                assert_eq!(is_private(address.parse().unwrap()), expected, "{address}");
            }
        }
    }
}
