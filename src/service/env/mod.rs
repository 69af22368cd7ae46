//! The interface between a node and the world: network, clock, disk, tasks and random numbers. [`real`] implements
//! [`Env`] with tokio; the simulator implements it with madsim. No other module knows which one is in use.
//!
//! Invariants:
//! - an envelope may be lost, late, duplicated or reordered; [`NetworkEvent`] reports what the network knows
//!   (test `a_request_is_delivered_or_dropped_at_most_once`);
//! - time is monotonic within an incarnation, and reaches replicated state only through a leader's log entries
//!   (test `generators_differ_and_time_grows`, check A);
//! - written data are durable after `sync`, names of files after `sync_dir` (check D).

mod allow_list;
pub mod failures;
pub mod link;
mod names;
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

pub use allow_list::{AllowList, Restricted};
#[doc(hidden)]
pub use matrixkv_base::backoff::Backoff;
#[doc(hidden)]
pub use matrixkv_base::disk::{DAMAGED, ReadFault};
pub use matrixkv_base::disk::{Disk, File, Lock, SharedLock, Space};
pub use names::Names;
pub use network::{
    Channel, Identity, LinkFailure, Listen, Network, NetworkEvent, NetworkLimits, NetworkSetup, PeerVerdict, Sender,
    SentWrites, SharedIdentity, Via,
};

pub use signal::{Raise, Signal};
pub use within::within;

use crate::types::{Fact, Instant, Rng};

/// The world of a node.
pub trait Env: Clone + Send + Sync + 'static {
    /// Envelopes between nodes.
    type Network: Network;
    /// Folders and files.
    type Disk: Disk;
    /// A byte stream, for HTTP and for the link.
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;
    /// Accepts byte streams.
    type Listener: Listener<Stream = Self::Stream>;

    /// Whether [`Self::observe`] has a use for the facts of each request.
    const OBSERVES: bool = true;

    /// Whether the sites of faults at inner calls are compiled. Only the simulator has them.
    #[doc(hidden)]
    const BUGGIFY: bool = false;

    /// Lets the other tasks run that are ready, so that the caller finds all their output at once.
    fn let_others_run(&self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// Resolves when a CPU would have done `work`. A real node has spent that time already.
    fn compute(&self, _work: Work) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// The monotonic clock of this node. It goes on while the process is frozen or the machine sleeps.
    fn now(&self) -> Instant;

    /// The time since 1970 by the wall clock. Clients give times by it, and TTLs measure stops by it. It may step, and
    /// no read or election depends on it.
    fn unix_time(&self) -> Duration;

    /// Resolves after `duration`.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send + 'static;

    /// Runs `task` until it ends or the node dies. `name` is for logs.
    fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static);

    /// As [`Self::spawn`], for a task that runs on although all others hang in a system call.
    fn spawn_apart(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn(name, task);
    }

    /// A new generator of random numbers.
    fn rng(&self) -> Rng;

    /// The disk of this node.
    fn disk(&self) -> &Self::Disk;

    /// Accepts byte streams at `address` (`host:port`).
    fn listen(&self, address: &str) -> impl Future<Output = io::Result<Self::Listener>> + Send;

    /// As [`Self::listen`], for other nodes alone where the world can tell them from clients.
    #[allow(clippy::disallowed_methods, reason = "it is the default of a world that knows no protocols")]
    fn listen_to_nodes(&self, address: &str) -> impl Future<Output = io::Result<Self::Listener>> + Send {
        self.listen(address)
    }

    /// As [`Self::listen`], for clients of Redis. A caller that the world refuses gets the reason in their protocol.
    #[allow(clippy::disallowed_methods, reason = "it is the default of a world that knows no protocols")]
    fn listen_to_redis(&self, address: &str) -> impl Future<Output = io::Result<Self::Listener>> + Send {
        self.listen(address)
    }

    /// As [`Self::listen`], for clients of etcd, which may speak HTTP/2.
    #[allow(clippy::disallowed_methods, reason = "it is the default of a world that knows no protocols")]
    fn listen_to_etcd(&self, address: &str) -> impl Future<Output = io::Result<Self::Listener>> + Send {
        self.listen(address)
    }

    /// As [`Self::listen`], without TLS and for every address, whatever the other ports demand.
    #[allow(clippy::disallowed_methods, reason = "it is the default of a world that knows no protocols")]
    fn listen_without_tls(&self, address: &str) -> impl Future<Output = io::Result<Self::Listener>> + Send {
        self.listen(address)
    }

    /// The common name in the verified certificate of the caller, once a byte was read from `stream`.
    fn certified_name(_stream: &Self::Stream) -> Option<String> {
        None
    }

    /// Whether the streams of [`Self::listen`] and [`Self::connect`] are encrypted.
    fn has_tls(&self) -> bool {
        false
    }

    /// Whether this caller is another container in a network of the container that this node runs in.
    fn is_container(&self, _caller: &str) -> bool {
        false
    }

    /// A sentence about the callers that the ports have lately refused for their addresses.
    fn recent_refusals(&self) -> Option<String> {
        None
    }

    /// Whether the IP address of this caller is in a subnet of this machine, and is not that of a gateway.
    fn is_neighbour(&self, _caller: &str) -> bool {
        false
    }

    /// Opens a byte stream to `address` (`host:port`). The name is resolved each time, since containers move.
    fn connect(&self, address: &str) -> impl Future<Output = io::Result<Self::Stream>> + Send;

    /// Whether a connect to `address` still waits for a name server.
    fn awaits_name(&self, _address: &str) -> bool {
        false
    }

    /// Starts the network of a node. Fails if an address of `setup` cannot be bound, and names it.
    fn network(
        &self,
        setup: NetworkSetup,
    ) -> impl Future<Output = io::Result<(Self::Network, mpsc::Receiver<NetworkEvent>)>> + Send;

    /// Bytes of this process in RAM; zero if that is not known.
    fn memory(&self) -> u64 {
        0
    }

    /// The number of tasks that can run at the same moment.
    fn workers(&self) -> usize {
        usize::MAX
    }

    /// The CPU time that the calling thread has used; zero if that is not known. Only metrics may depend on it.
    fn thread_cpu_time(&self) -> Duration {
        Duration::ZERO
    }

    /// The CPU time that all threads of this process have used, likewise.
    fn process_cpu_time(&self) -> Duration {
        Duration::ZERO
    }

    /// The earliest end of a certificate in this node's chain, as time since 1970. `None` without TLS.
    fn certificate_end(&self) -> Option<Duration> {
        None
    }

    /// Takes a fact of a state machine. Only the simulator uses it.
    fn observe(&self, _fact: &Fact) {}
}

/// The size of a turn of a state machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// Requests and messages that it has taken.
    pub inputs: u64,
    /// Bytes of those inputs, and of the rows that it writes.
    pub bytes: u64,
    /// Rows that it has read in scans.
    pub rows_scanned: u64,
}

/// Accepts byte streams.
pub trait Listener: Send + 'static {
    /// An accepted stream.
    type Stream;

    /// The next stream, and its sender's host for logs.
    fn accept(&mut self) -> impl Future<Output = io::Result<(Self::Stream, String)>> + Send;
}
