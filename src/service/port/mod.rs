//! The ports of a node. A protocol gets its connections from a [`Port`] and in no other way, so these promises are kept
//! here for all of them. `tests/cluster/ports` has them as a table.
//!
//! - All ports together leave file descriptors to the disk and to other nodes, and take probes when they are full.
//! - A request that has begun and gets no further ends its connection.
//! - A client reads a refusal that comes before its body, and one that has closed its side of an HTTP/1 or Redis
//!   connection, or of a gRPC stream, gets its answers.
//! - No page of another site can read or write through a browser.
//! - A node that shuts down answers the requests in flight.
//! - A node that exits on an error resets no call, since clients would send it again.

mod authority;
mod browsers;
mod connection;
mod cork;
mod frames;
mod guarded;
mod handler;
mod http1;
mod http2;
mod lent;
mod metered;
mod places;
mod protocol;
mod timer;
mod web;

use std::{io, pin::pin, sync::Arc, time::Duration};

use futures_util::future::{Either, select};

use self::places::Places;
pub(crate) use self::{
    browsers::BrowserGuard,
    connection::Connection,
    handler::{AnyHandler, Handler},
    http1::Takeover,
    protocol::Protocol,
};
pub use self::{protocol::DescriptorShares, web::serve_tool};
use crate::{
    config::Limits,
    env::{Env, Listener, Raise, Signal, within},
    log,
    metrics::{Metrics, RedisEvent},
    status::NodeStatus,
};

/// The time for requests in flight when the node stops: a little more than the default of `limits.request-deadline`.
pub(crate) const GRACE: Duration = Duration::from_millis(5500);
/// The pause after a failed accept, for instance without a free file descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The pause before another attempt to bind a port that was closed.
const BIND_PAUSE: Duration = Duration::from_secs(1);
/// The interval at which a stopping port looks whether its connections have ended.
const POLL: Duration = Duration::from_millis(10);

/// All that a port needs of its node.
#[derive(Clone)]
pub(crate) struct PortOwner {
    pub limits: Limits,
    pub status: Arc<NodeStatus>,
    pub metrics: Arc<Metrics>,
    pub browsers: BrowserGuard,
    /// Raised when the ports are to close.
    pub stop: Signal,
}

/// A bound address. Its callers wait in the backlog until it is served.
pub(crate) struct Port<E: Env> {
    env: E,
    protocol: Protocol,
    address: String,
    listener: E::Listener,
}

impl<E: Env> Port<E> {
    pub async fn open(env: &E, protocol: Protocol, address: &str) -> io::Result<Port<E>> {
        let listener = protocol.listen(env, address).await?;
        Ok(Port { env: env.clone(), protocol, address: address.to_owned(), listener })
    }

    /// The address as it was given.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Runs `serve` for each connection until the node stops, and then lets them answer within [`GRACE`].
    pub async fn serve<F>(self, owner: &PortOwner, serve: impl Fn(Connection<E>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Port { env, protocol, address, mut listener } = self;
        let PortOwner { limits, status, metrics, stop, .. } = owner;
        let all_max = protocol.own_limit().unwrap_or(limits.connections_max);
        let places = Places::new(all_max, limits.connections_per_client_max, protocol.spare_connections());
        loop {
            let closing = Raise::new();
            let accepting = async {
                loop {
                    let Ok((stream, from)) = listener.accept().await else {
                        env.sleep(ACCEPT_PAUSE).await;
                        continue;
                    };
                    let Some((counted, evicted)) = places.take(&from) else { continue };
                    let served = serve(Connection::new(env.clone(), stream, from, limits, closing.signal(), evicted));
                    env.spawn("connection", async move {
                        served.await;
                        drop(counted);
                    });
                }
            };
            let is_stopping = tokio::select! {
                biased;
                () = stop.raised() => true,
                () = status.until_cut_off(true), if protocol.closes_when_cut_off() => false,
                () = accepting => unreachable!("it accepts until the port closes"),
            };
            // The listener goes first: a client whose connection ends must not get another one here.
            drop(listener);
            closing.raise();
            if is_stopping {
                break;
            }
            let _closed = status.close_port();
            metrics.redis(RedisEvent::PortClosed);
            log::warn!("no shard answers this node, so its Redis port is closed until one does; see `ctl status`");
            listener = match select(pin!(stop.raised()), pin!(reopen(&env, protocol, &address, status))).await {
                Either::Left(_) => break,
                Either::Right((listener, _)) => listener,
            };
            log::info!("the Redis port is open again");
        }
        let drained = async {
            while !places.are_free() {
                env.sleep(POLL).await;
            }
        };
        within(&env, GRACE, drained).await;
    }
}

/// Binds `address` again, once the node is no longer cut off.
async fn reopen<E: Env>(env: &E, protocol: Protocol, address: &str, status: &NodeStatus) -> E::Listener {
    loop {
        status.until_cut_off(false).await;
        match protocol.listen(env, address).await {
            Ok(listener) => return listener,
            Err(error) => {
                log::error!(%error, "the Redis port cannot be opened again; free its address");
            }
        }
        env.sleep(BIND_PAUSE).await;
    }
}
