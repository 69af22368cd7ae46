//! The listening ports of a node. Every protocol gets its connections from a [`Port`], so the following guarantees are
//! implemented once for all of them. `tests/cluster/ports` checks each guarantee for each protocol.
//!
//! - All ports together leave enough file descriptors for the disk and for other nodes, and still accept health probes
//!   when they are full.
//! - A request that stalls halfway closes its connection.
//! - A client can read a rejection that is sent before its body was consumed. A client that half-closes an HTTP/1
//!   connection, a Redis connection or a gRPC stream still receives its responses.
//! - A web page from another site cannot read or write through a browser.
//! - A node that shuts down responds to the requests in flight.
//! - A node that exits on an error does not reset gRPC calls, because clients would retry them.

mod authority;
mod browsers;
mod connection;
mod cork;
mod frames;
mod guarded;
mod handler;
mod http1;
mod http2;
mod limiter;
mod metered;
mod port_type;
mod shared_body;
mod timer;
mod web;

use std::{io, pin::pin, sync::Arc, time::Duration};

use futures_util::future::{Either, select};
use matrixkv_base::{config::Limits, log};
use matrixkv_env::{Listener, Platform, Signal, SignalSender, within};

pub(crate) use self::browsers::CrossSiteRequestGuard;
use self::limiter::ConnectionLimiter;
pub use self::{
    connection::Connection,
    handler::{DynHandler, Handler},
    http1::ConnectionTakeover,
    port_type::{FileDescriptorLimits, PortType},
};
use crate::{
    metrics::{Metrics, RedisMetricEvent},
    status::NodeStatus,
};

/// How long requests in flight may take to finish at shutdown. Slightly more than the default
/// `limits.request-deadline`.
pub(crate) const SHUTDOWN_GRACE: Duration = Duration::from_millis(5500);
/// Delay after a failed accept, for example when no file descriptor is free.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Delay between attempts to bind a closed port again.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval at which a stopping port checks whether all its connections have finished.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The configuration and shared state that a port needs from its node.
#[derive(Clone)]
pub struct PortContext {
    /// The limits on connections and requests.
    pub limits: Limits,
    /// The node's current state, such as whether it is stopping.
    pub status: Arc<NodeStatus>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) browser_guard: CrossSiteRequestGuard,
    /// Raised when the node shuts down and its ports must close.
    pub stop: Signal,
}

/// A bound listening socket. Clients wait in the accept backlog until the port is served.
pub struct Port {
    env: Platform,
    port_type: PortType,
    address: String,
    listener: Box<dyn Listener>,
}

impl Port {
    pub(crate) async fn open(env: &Platform, port_type: PortType, address: &str) -> io::Result<Port> {
        let listener = port_type.listen(env, address).await?;
        Ok(Port { env: env.clone(), port_type, address: address.to_owned(), listener })
    }

    /// Returns the port's listen address as it was configured.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Spawns `serve` for each accepted connection until the node stops, and then waits up to [`SHUTDOWN_GRACE`] for
    /// the connections to finish.
    pub async fn serve<F>(self, context: &PortContext, serve: impl Fn(Connection) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Port { env, port_type, address, mut listener } = self;
        let PortContext { limits, status, metrics, stop, .. } = context;
        let total_max = port_type.fixed_connection_limit().unwrap_or(limits.connections_max);
        let limiter =
            ConnectionLimiter::new(total_max, limits.connections_per_client_max, port_type.spare_connections_max());
        loop {
            let closing = SignalSender::new();
            let accepting = async {
                loop {
                    let Ok((stream, from)) = listener.accept().await else {
                        env.sleep(ACCEPT_RETRY_DELAY).await;
                        continue;
                    };
                    let Some((permit, evicted)) = limiter.admit(&from) else { continue };
                    let served = serve(Connection::new(env.clone(), stream, from, limits, closing.signal(), evicted));
                    env.spawn("connection", async move {
                        served.await;
                        drop(permit);
                    });
                }
            };
            let is_stopping = tokio::select! {
                biased;
                () = stop.raised() => true,
                () = status.wait_for_isolation_state(true), if port_type.closes_when_isolated() => false,
                () = accepting => unreachable!("the accept loop never returns"),
            };
            // Close the listener before the connections, so that a disconnected client cannot reconnect to this node.
            drop(listener);
            closing.raise();
            if is_stopping {
                break;
            }
            let _closed = status.mark_port_closed_by_outage();
            metrics.record_redis_event(RedisMetricEvent::PortClosed);
            log::warn!("closed the Redis port until this node can reach a shard again; see `ctl status`");
            listener = match select(
                pin!(stop.raised()),
                pin!(rebind_after_isolation(&env, port_type, &address, status)),
            )
            .await
            {
                Either::Left(_) => break,
                Either::Right((listener, _)) => listener,
            };
            log::info!("reopened the Redis port");
        }
        let drained = async {
            while !limiter.is_idle() {
                env.sleep(DRAIN_POLL_INTERVAL).await;
            }
        };
        within(&env, SHUTDOWN_GRACE, drained).await;
    }
}

/// Waits until the node is no longer isolated, and then binds `address` again.
async fn rebind_after_isolation(
    env: &Platform,
    port_type: PortType,
    address: &str,
    status: &NodeStatus,
) -> Box<dyn Listener> {
    loop {
        status.wait_for_isolation_state(false).await;
        match port_type.listen(env, address).await {
            Ok(listener) => return listener,
            Err(error) => {
                log::error!(%error, "failed to reopen the Redis port; free its address");
            }
        }
        env.sleep(BIND_RETRY_DELAY).await;
    }
}
