//! The hook through which the simulator substitutes its network when a user's program calls `Client::new`. No other
//! part of [`RealEnv`](super::RealEnv) needs a hook: the simulator drives the program's tokio runtime, and replaces the
//! C library's clock and random numbers.

use std::{cell::RefCell, sync::Arc};

use crate::{ByteStream, IoFuture};

thread_local! {
    static SIMULATED_NETWORK: RefCell<Option<Arc<dyn SimulatedNetwork>>> = const { RefCell::new(None) };
}

/// A simulated network that replaces TCP and TLS for outbound connections.
pub trait SimulatedNetwork: Send + Sync {
    /// Opens a byte stream to `address` (`host:port`).
    fn connect<'a>(&'a self, address: &'a str) -> IoFuture<'a, Box<dyn ByteStream>>;
}

/// Runs `work`. Every `RealEnv` that `work` creates on this thread connects through `network` for its whole lifetime.
pub fn with_network<T>(network: Arc<dyn SimulatedNetwork>, work: impl FnOnce() -> T) -> T {
    let outer = SIMULATED_NETWORK.replace(Some(network));
    let result = work();
    SIMULATED_NETWORK.set(outer);
    result
}

/// Returns the network of the enclosing [`with_network`] call, if there is one.
pub(super) fn current_network() -> Option<Arc<dyn SimulatedNetwork>> {
    SIMULATED_NETWORK.with_borrow(Clone::clone)
}
