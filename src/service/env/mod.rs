//! The interface between a node and its environment: network, clock, disk, tasks and random numbers. [`real`]
//! implements [`Env`] with tokio, and the simulator implements it with madsim. No other module knows which one is in
//! use.
//!
//! Invariants:
//! - an envelope may be lost, delayed, duplicated or reordered; [`NetworkEvent`] reports the failures that are detected
//!   (test `a_request_is_delivered_or_dropped_at_most_once`);
//! - time is monotonic within an incarnation, and reaches replicated state only through a leader's log entries
//!   (test `generators_differ_and_time_grows`, check A);
//! - written data are durable after `sync`, and directory entries after `sync_dir` (check D).

mod allow_list;
mod dns_cache;
pub mod failures;
pub mod link;
mod network;
pub mod real;
mod signal;
pub mod stream_network;
mod within;

use std::{future::Future, io, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::mpsc,
};

pub use allow_list::{AllowList, RestrictedNetwork};
pub use dns_cache::DnsCache;
#[doc(hidden)]
pub use matrixkv_base::backoff::Backoff;
#[doc(hidden)]
pub use matrixkv_base::disk::{CORRUPTION_SUFFIX, ReadFault};
pub use matrixkv_base::disk::{Disk, File, Lock, SharedLock, Space};
pub use network::{
    Channel, EnvelopeSender, Identity, LinkFailure, ListenAddress, Network, NetworkEvent, NetworkLimits, NetworkSetup,
    PeerVerdict, ReplyPath, SentWrites, SharedIdentity,
};

pub use signal::{Signal, SignalSender};
pub use within::within;

use crate::types::{Instant, Rng, TraceEvent};

/// A node's access to the clock, tasks, disk, network and random numbers. The node is generic over this trait, so that
/// the same code runs in the server and in the deterministic simulator.
pub trait Env: Clone + Send + Sync + 'static {
    /// The transport for messages between nodes.
    type Network: Network;
    /// The file system.
    type Disk: Disk;
    /// A byte stream, used for both client connections and connections between nodes.
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;
    /// A listening socket that accepts byte streams.
    type Listener: Listener<Stream = Self::Stream>;

    /// Whether [`Self::observe`] consumes trace events. If false, the node skips building the per-request events.
    const OBSERVES: bool = true;

    /// Whether `buggify!` fault injection sites are compiled in. Only the simulator enables them.
    #[doc(hidden)]
    const BUGGIFY: bool = false;

    /// Yields to the other runnable tasks, so that the caller can then process their output in one batch.
    fn let_others_run(&self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// Simulates the CPU time that `work` takes. Returns immediately on a real node, which has already spent that time.
    fn compute(&self, _work: CpuWork) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// Returns the time on this node's monotonic clock. The clock keeps running while the process is frozen or the
    /// machine is suspended.
    fn now(&self) -> Instant;

    /// Returns the wall-clock time since the Unix epoch. It is used for absolute times from clients, and to count
    /// downtime against TTLs. The wall clock may jump, so no read or election depends on it.
    fn unix_time(&self) -> Duration;

    /// Resolves after `duration`.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send + 'static;

    /// Spawns `task`, which runs until it completes or the node dies. `name` identifies the task in logs.
    fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static);

    /// Spawns a task that must keep running even if all other tasks are blocked in system calls, such as a watchdog.
    fn spawn_apart(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn(name, task);
    }

    /// Returns a new random number generator.
    fn rng(&self) -> Rng;

    /// Returns this node's disk.
    fn disk(&self) -> &Self::Disk;

    /// Listens for connections at `address` (`host:port`).
    fn listen(&self, address: &str) -> impl Future<Output = io::Result<Self::Listener>> + Send;

    /// Listens for connections from other nodes. Clients are rejected if the environment can tell them apart from
    /// nodes.
    #[allow(clippy::disallowed_methods, reason = "it is the default of a world that knows no protocols")]
    fn listen_to_nodes(&self, address: &str) -> impl Future<Output = io::Result<Self::Listener>> + Send {
        self.listen(address)
    }

    /// Listens for Redis clients. If the environment rejects a client, it sends the reason as a Redis error.
    #[allow(clippy::disallowed_methods, reason = "it is the default of a world that knows no protocols")]
    fn listen_to_redis(&self, address: &str) -> impl Future<Output = io::Result<Self::Listener>> + Send {
        self.listen(address)
    }

    /// Listens for etcd clients, which may use HTTP/2.
    #[allow(clippy::disallowed_methods, reason = "it is the default of a world that knows no protocols")]
    fn listen_to_etcd(&self, address: &str) -> impl Future<Output = io::Result<Self::Listener>> + Send {
        self.listen(address)
    }

    /// Listens without TLS and without filtering by source address, however the other ports are configured.
    #[allow(clippy::disallowed_methods, reason = "it is the default of a world that knows no protocols")]
    fn listen_without_tls(&self, address: &str) -> impl Future<Output = io::Result<Self::Listener>> + Send {
        self.listen(address)
    }

    /// Returns the common name in the client's verified certificate. Available only after the first byte has been read
    /// from `stream`.
    fn certified_name(_stream: &Self::Stream) -> Option<String> {
        None
    }

    /// Whether the streams of [`Self::listen`] and [`Self::connect`] are encrypted.
    fn has_tls(&self) -> bool {
        false
    }

    /// Returns whether the IP address `caller` belongs to another container on one of the networks of this node's
    /// container.
    fn is_container(&self, _caller: &str) -> bool {
        false
    }

    /// Returns a message that describes the connections recently rejected because of their source address, if any.
    fn recent_refusals(&self) -> Option<String> {
        None
    }

    /// Returns whether the IP address `caller` is in one of this machine's subnets and is not a gateway.
    fn is_neighbour(&self, _caller: &str) -> bool {
        false
    }

    /// Connects to `address` (`host:port`). The host name is resolved on every call, since the IP addresses of
    /// containers change.
    fn connect(&self, address: &str) -> impl Future<Output = io::Result<Self::Stream>> + Send;

    /// Returns whether a connection attempt to `address` is still waiting for a DNS response.
    fn awaits_name(&self, _address: &str) -> bool {
        false
    }

    /// Starts the node's network, and returns it with the receiver of its events. If an address in `setup` cannot be
    /// bound, fails with an error that includes the address.
    fn network(
        &self,
        setup: NetworkSetup,
    ) -> impl Future<Output = io::Result<(Self::Network, mpsc::Receiver<NetworkEvent>)>> + Send;

    /// Returns the resident memory of this process in bytes, or zero if it is unknown.
    fn memory(&self) -> u64 {
        0
    }

    /// Returns the number of tasks that can run in parallel.
    fn workers(&self) -> usize {
        usize::MAX
    }

    /// Returns the CPU time used by the calling thread, or zero if it is unknown. Only metrics may depend on the
    /// result.
    fn thread_cpu_time(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns the CPU time used by the whole process, or zero if it is unknown. Only metrics may depend on the result.
    fn process_cpu_time(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns the earliest expiry in this node's certificate chain, as time since the Unix epoch. Returns `None`
    /// without TLS.
    fn certificate_end(&self) -> Option<Duration> {
        None
    }

    /// Receives a trace event from a state machine. Only the simulator uses these events.
    fn observe(&self, _fact: &TraceEvent) {}
}

/// The amount of work done in one turn of a state machine, from which the simulator derives CPU time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuWork {
    /// The number of requests and messages processed.
    pub inputs: u64,
    /// The total size in bytes of the inputs and of the rows written.
    pub bytes: u64,
    /// The number of rows read by scans.
    pub rows_scanned: u64,
}

/// A listening socket that accepts byte streams.
pub trait Listener: Send + 'static {
    /// An accepted stream.
    type Stream;

    /// Waits for the next connection. Returns the stream, and the remote host for logging.
    fn accept(&mut self) -> impl Future<Output = io::Result<(Self::Stream, String)>> + Send;
}
