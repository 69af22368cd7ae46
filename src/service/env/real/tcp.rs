//! TCP. The kernel gives up a connection after some seconds if the other side went silent (a cut cable, a paused
//! machine, a dropped container). Otherwise a connection could outlive a long partition, and carry its next heartbeat
//! minutes after the network healed.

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
    filter::{self, CallerFilter, Protocol},
    links::{Links, UNACKNOWLEDGED_MAX},
    stream::{RealStream, Tcp},
    tls::{Callers, Tls},
};
use crate::env::Listener;

/// An idle connection is probed after this time, and at this interval.
const PROBE_AFTER: Duration = Duration::from_secs(3);
const PROBE_EVERY: Duration = Duration::from_secs(1);
const PROBES: u32 = 3;

/// The kernel counts a full window as silence too, and a client may pause while it reads a long answer.
const CLIENT_PAUSE_MAX: Duration = Duration::from_secs(60);

/// Connections that wait to be accepted.
const BACKLOG: u32 = 128;

/// A bound TCP socket.
#[derive(Debug)]
pub struct RealListener {
    socket: TcpListener,
    protocol: Protocol,
    tls: Option<Tls>,
    filter: Option<Arc<dyn CallerFilter>>,
}

impl RealListener {
    pub(super) async fn bind(
        address: &str,
        protocol: Protocol,
        tls: Option<Tls>,
        filter: Option<Arc<dyn CallerFilter>>,
    ) -> io::Result<Self> {
        if tls.as_ref().is_some_and(|tls| !tls.can_serve()) {
            return Err(io::Error::other(format!("cannot listen on {address}: this process has no certificate")));
        }
        let bound = bind_socket(address).await.and_then(|socket| socket.listen(BACKLOG));
        let socket = bound.map_err(|error| named(&format!("cannot listen on {address}"), error))?;
        Ok(Self { socket, protocol, tls, filter })
    }

    /// The next connection that the filter admits.
    async fn admit(&self) -> io::Result<(TcpStream, SocketAddr)> {
        loop {
            let (stream, from) = self.socket.accept().await?;
            let Some(filter) = &self.filter else { return Ok((stream, from)) };
            // A socket that is bound to `[::]` sees IPv4 addresses as `::ffff:a.b.c.d`.
            let local = stream.local_addr()?.ip().to_canonical();
            match filter.check(from.ip().to_canonical(), local, self.protocol == Protocol::Link) {
                Ok(()) => return Ok((stream, from)),
                Err(reason) => filter::refuse(stream, &reason, self.protocol),
            }
        }
    }

    /// The address that it is bound to.
    pub fn local_address(&self) -> io::Result<String> {
        self.socket.local_addr().map(|address| address.to_string())
    }
}

impl Listener for RealListener {
    type Stream = RealStream;

    async fn accept(&mut self) -> io::Result<(RealStream, String)> {
        let (stream, from) = self.admit().await?;
        let callers = match self.protocol {
            Protocol::Link => Callers::Nodes,
            Protocol::Etcd => Callers::Http2Clients,
            Protocol::Http | Protocol::Redis => Callers::Clients,
        };
        prepare(&stream, callers);
        // The port differs for each connection, and the log folds only equal lines.
        let (tcp, from) = (Tcp::new(stream, None), from.ip().to_canonical().to_string());
        Ok(match &self.tls {
            Some(tls) => (RealStream::accepted(tls.accept(callers, tcp)), from),
            None => (RealStream::plain(tcp), from),
        })
    }
}

/// A socket at the first address of `address` that can be bound. It does not listen yet.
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

/// `[::]` stands for all interfaces, with each version of IP that the system has.
fn bind_one(address: SocketAddr) -> io::Result<TcpSocket> {
    let is_any = address.ip() == Ipv6Addr::UNSPECIFIED;
    let created = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
    let socket = match created {
        Err(error) if is_any && lacks_ipv6(&error) => return bind_one((Ipv4Addr::UNSPECIFIED, address.port()).into()),
        created => created?,
    };
    if is_any {
        // The default is the system's `bindv6only`.
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Whether the kernel has no IPv6, or a sandbox forbids it.
fn lacks_ipv6(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::AFNOSUPPORT | Errno::PROTONOSUPPORT | Errno::ACCESS | Errno::PERM)
    )
}

/// Connects to `address`, which resolves to `sockets`, over `links` and with `tls` if there are any.
pub(super) async fn connect(
    address: &str,
    sockets: impl Future<Output = io::Result<Vec<SocketAddr>>>,
    links: Option<&Links>,
    tls: Option<&Tls>,
) -> io::Result<RealStream> {
    let opened = async {
        let link = match links {
            Some(links) => Some(links.open(address).await?),
            None => None,
        };
        let stream = TcpStream::connect(&sockets.await?[..]).await?;
        prepare(&stream, Callers::Nodes);
        let tcp = Tcp::new(stream, link);
        Ok(match tls {
            Some(tls) => RealStream::dialled(tls.connect(address, tcp).await?),
            None => RealStream::plain(tcp),
        })
    };
    opened.await.map_err(|error| named(&format!("cannot connect to {address}"), error))
}

/// Sets the options that the system takes. A sandbox may refuse any of them, and the connection is then only slower, or
/// its loss is noticed later. A stream that broke already refuses them too, and its reader will notice.
fn prepare(stream: &TcpStream, callers: Callers) {
    let _ = stream.set_nodelay(true);
    let _ = sockopt::set_socket_keepalive(stream, true);
    let _ = sockopt::set_tcp_keepidle(stream, PROBE_AFTER);
    let _ = sockopt::set_tcp_keepintvl(stream, PROBE_EVERY);
    let _ = sockopt::set_tcp_keepcnt(stream, PROBES);
    let silence_max = if callers == Callers::Nodes { UNACKNOWLEDGED_MAX } else { CLIENT_PAUSE_MAX };
    let _ = super::os::limit_unacknowledged(stream.as_fd(), silence_max);
}

fn named(what: &str, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{what}: {error}"))
}
