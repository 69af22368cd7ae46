//! The socket interface through which a node's code uses simulated byte streams.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use matrixkv::env::{ByteStream, IoFuture, Listener};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::mpsc,
};

use super::{
    Net,
    address::{name, resolve},
    fabric::{Fabric, Socket},
};

/// The initial timeout of a connection attempt, which doubles each time, and the maximum number of attempts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const CONNECT_ATTEMPTS_MAX: u32 = 7;

/// One end of a byte stream. Dropping it closes it.
pub struct SimStream {
    net: Net,
    end: (u64, usize),
}

impl AsyncRead for SimStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.net.with(|fabric, _| fabric.poll_read(self.end, out, cx.waker()))
    }
}

impl AsyncWrite for SimStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.net.with(|fabric, now| fabric.poll_write(now, self.end, bytes, cx.waker()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.net.with(|fabric, now| fabric.shut_down(now, self.end));
        Poll::Ready(Ok(()))
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        self.net.with(|fabric, now| fabric.close_end(now, self.end));
    }
}

/// A listening socket. Dropping it frees the address.
pub struct SimListener {
    net: Net,
    socket: (usize, u16),
    number: u64,
    accepted: mpsc::UnboundedReceiver<SimStream>,
}

impl ByteStream for SimStream {}

impl Listener for SimListener {
    fn accept(&mut self) -> IoFuture<'_, (Box<dyn ByteStream>, String)> {
        Box::pin(async {
            match self.accepted.recv().await {
                Some(stream) => {
                    let from = self.net.with(|fabric, _| fabric.other_node(stream.end));
                    Ok((Box::new(stream) as _, from.map_or_else(|| "a disconnected peer".into(), name)))
                }
                // The process is being killed.
                None => std::future::pending().await,
            }
        })
    }
}

impl Drop for SimListener {
    fn drop(&mut self) {
        self.net.with(|fabric, _| fabric.unbind_streams(self.socket, self.number));
    }
}

impl Net {
    /// Listens on `address` of `node`.
    pub(crate) fn listen(&self, node: usize, address: &str) -> io::Result<SimListener> {
        let (accepted_in, accepted) = mpsc::unbounded_channel();
        let number = self.with(|fabric, _| fabric.id());
        let socket =
            self.with(|fabric, _| fabric.bind(node, address, Socket { listener: number, accepted: accepted_in }))?;
        Ok(SimListener { net: self.clone(), socket, number, accepted })
    }

    /// Opens a byte stream from `node` to `address`. `found` is the result of the DNS lookup for its host, if there was
    /// one.
    pub(crate) async fn connect(
        &self,
        node: usize,
        address: &str,
        found: Option<io::Result<Option<usize>>>,
    ) -> io::Result<SimStream> {
        let named = |error: io::Error| io::Error::new(error.kind(), format!("cannot connect to {address}: {error}"));
        let (to, port) = resolve(node, address).map_err(named)?;
        let to = found.unwrap_or(Ok(Some(to))).map_err(named)?;
        for attempt in 0..CONNECT_ATTEMPTS_MAX {
            let Some((to, (there, back))) = to.zip(to.and_then(|to| self.with(|fabric, _| fabric.handshake(node, to))))
            else {
                self.delay(CONNECT_TIMEOUT * (1 << attempt)).await;
                continue;
            };
            self.delay(there).await;
            let opened = self.open(node, to, port).map_err(named);
            self.delay(back).await;
            return opened;
        }
        Err(named(io::ErrorKind::TimedOut.into()))
    }

    fn open(&self, node: usize, to: usize, port: u16) -> io::Result<SimStream> {
        let (connection, accepted) = self.with(|fabric, now| match fabric.sockets.get(&(to, port)) {
            Some(Socket { accepted, .. }) => {
                let accepted = accepted.clone();
                Ok((fabric.open_connection(now, node, to), accepted))
            }
            _ => Err(io::Error::from(io::ErrorKind::ConnectionRefused)),
        })?;
        let end = |end| SimStream { net: self.clone(), end: (connection, end) };
        // Send outside the lock: if the listener is gone, the stream is dropped here, and its destructor takes the
        // lock.
        drop(accepted.send(end(1)));
        Ok(end(0))
    }
}

impl Fabric {
    /// Draws the latency of a handshake in each direction. Returns `None` if it is lost or either machine is off.
    fn handshake(&mut self, from: usize, to: usize) -> Option<(Duration, Duration)> {
        use super::policy::Fate::Arrives;
        if self.is_off(to) || self.is_off(from) {
            return None;
        }
        match (self.links.fate((from, to)), self.links.fate((to, from))) {
            (Arrives { after: there, .. }, Arrives { after: back, .. }) => Some((there, back)),
            _ => None,
        }
    }

    /// Binds `socket` to an address of `node`.
    fn bind(&mut self, node: usize, address: &str, socket: Socket) -> io::Result<(usize, u16)> {
        let refuse = |kind: io::ErrorKind| io::Error::new(kind, format!("cannot listen on {address}: {kind}"));
        let place = resolve(node, address).map_err(|error| refuse(error.kind()))?;
        if place.0 != node {
            return Err(refuse(io::ErrorKind::AddrNotAvailable));
        }
        if self.sockets.contains_key(&place) {
            return Err(refuse(io::ErrorKind::AddrInUse));
        }
        self.sockets.insert(place, socket);
        Ok(place)
    }

    fn unbind_streams(&mut self, place: (usize, u16), number: u64) {
        if matches!(self.sockets.get(&place), Some(Socket { listener, .. }) if *listener == number) {
            self.sockets.remove(&place);
        }
    }
}
