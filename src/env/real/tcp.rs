//! TCP listeners and connections. Sockets are configured so that the kernel closes a connection within seconds if the
//! peer becomes unresponsive (an unplugged cable, a paused machine, a removed container). Otherwise a connection could
//! survive a long partition, and deliver its next heartbeat only minutes after the network has healed.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::AsFd,
    sync::Arc,
    time::Duration,
};

use rustix::{io::Errno, net::sockopt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, lookup_host};

use super::{
    filter::{self, CallerFilter, UntrustedCaller},
    stream::RealStream,
    tls::{CallerKind, Tls},
};
use crate::{ByteStream, IoFuture, Listener, PortKind};

/// How long a connection is idle before TCP keep-alive probes start.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(3);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_PROBES: u32 = 3;

/// How long data sent to a node may stay unacknowledged, or unread, before the kernel closes the connection.
const ACK_TIMEOUT: Duration = Duration::from_secs(6);

/// How long data sent to a client may stay unacknowledged. It is generous because the kernel also counts a full receive
/// window, and a client may pause while reading a long response.
const CLIENT_ACK_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum number of connections waiting to be accepted.
const BACKLOG: u32 = 128;

/// A TCP listener with optional TLS and source address filtering.
#[derive(Debug)]
pub struct RealListener {
    socket: TcpListener,
    port_kind: PortKind,
    tls: Option<Tls>,
    filter: Option<Arc<dyn CallerFilter>>,
}

impl RealListener {
    pub(super) async fn bind(
        address: &str,
        port_kind: PortKind,
        tls: Option<Tls>,
        filter: Option<Arc<dyn CallerFilter>>,
    ) -> io::Result<Self> {
        if tls.as_ref().is_some_and(|tls| !tls.can_serve()) {
            return Err(io::Error::other(format!("cannot listen on {address}: this process has no certificate")));
        }
        let bound = bind_socket(address).await.and_then(|socket| socket.listen(BACKLOG));
        let socket = bound.map_err(|error| with_context(&format!("cannot listen on {address}"), error))?;
        Ok(Self { socket, port_kind, tls, filter })
    }

    /// Accepts connections until one passes the filter, and returns it.
    async fn accept_allowed(&self) -> io::Result<(TcpStream, SocketAddr)> {
        loop {
            let (stream, from) = self.socket.accept().await?;
            let Some(filter) = &self.filter else { return Ok((stream, from)) };
            // A socket that is bound to `[::]` sees IPv4 addresses as `::ffff:a.b.c.d`.
            let local = stream.local_addr()?.ip().to_canonical();
            match filter.check(from.ip().to_canonical(), local, self.port_kind == PortKind::Peers) {
                Ok(()) => return Ok((stream, from)),
                Err(UntrustedCaller(reason)) => filter::refuse(stream, &reason, self.port_kind),
            }
        }
    }

    /// Returns the local address that the listener is bound to.
    #[cfg(test)]
    pub fn local_address(&self) -> io::Result<String> {
        self.socket.local_addr().map(|address| address.to_string())
    }
}

impl Listener for RealListener {
    fn accept(&mut self) -> IoFuture<'_, (Box<dyn ByteStream>, String)> {
        Box::pin(async {
            let (stream, from) = self.accept_allowed().await?;
            let callers = match self.port_kind {
                PortKind::Peers => CallerKind::Nodes,
                PortKind::Etcd => CallerKind::Http2Clients,
                PortKind::Http | PortKind::Monitor | PortKind::Redis => CallerKind::Clients,
            };
            set_socket_options(&stream, callers);
            // Leave the source port out of the client's address, which appears in log lines. The port differs for each
            // connection, and the log deduplicates only identical lines.
            let from = from.ip().to_canonical().to_string();
            let stream = match &self.tls {
                Some(tls) => RealStream::from_tls_accept(tls.accept(callers, stream)),
                None => RealStream::plain(stream),
            };
            Ok((Box::new(stream) as _, from))
        })
    }
}

/// Resolves `address`, and binds a socket to the first result that works. The socket is not listening yet.
pub async fn bind_socket(address: &str) -> io::Result<TcpSocket> {
    let mut outcome = Err(io::Error::other("the name has no address"));
    for candidate in lookup_host(address).await? {
        outcome = bind_one(candidate);
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

/// Binds a socket to `address`. `[::]` means all interfaces, with every IP version that the system supports.
fn bind_one(address: SocketAddr) -> io::Result<TcpSocket> {
    let is_any = address.ip() == Ipv6Addr::UNSPECIFIED;
    let created = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
    let socket = match created {
        Err(error) if is_any && lacks_ipv6(&error) => return bind_one((Ipv4Addr::UNSPECIFIED, address.port()).into()),
        created => created?,
    };
    if is_any {
        // Accept IPv4 explicitly, since the default depends on the system's `bindv6only` setting.
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Returns whether `error` means that the kernel lacks IPv6 or a sandbox forbids it.
fn lacks_ipv6(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::AFNOSUPPORT | Errno::PROTONOSUPPORT | Errno::ACCESS | Errno::PERM)
    )
}

/// Connects to `address`, which resolves to `sockets`. Performs a TLS handshake if `tls` is set.
pub(super) async fn connect(
    address: &str,
    sockets: impl Future<Output = io::Result<Vec<SocketAddr>>>,
    tls: Option<&Tls>,
) -> io::Result<RealStream> {
    let opened = async {
        let stream = TcpStream::connect(&sockets.await?[..]).await?;
        set_socket_options(&stream, CallerKind::Nodes);
        Ok(match tls {
            Some(tls) => RealStream::dialled(tls.connect(address, stream).await?),
            None => RealStream::plain(stream),
        })
    };
    opened.await.map_err(|error| with_context(&format!("cannot connect to {address}"), error))
}

/// Sets `TCP_NODELAY`, keep-alive and timeout options, ignoring errors. If a sandbox rejects an option, the connection
/// is only slower, or its loss is detected later. If the stream is already broken, its reader will notice.
fn set_socket_options(stream: &TcpStream, callers: CallerKind) {
    let _ = stream.set_nodelay(true);
    let _ = sockopt::set_socket_keepalive(stream, true);
    let _ = sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE);
    let _ = sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL);
    let _ = sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES);
    let ack_timeout = if callers == CallerKind::Nodes { ACK_TIMEOUT } else { CLIENT_ACK_TIMEOUT };
    let _ = super::os::set_ack_timeout(stream.as_fd(), ack_timeout);
}

fn with_context(what: &str, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{what}: {error}"))
}
