//! The interface between a node and the outside world. All code reaches the clock, tasks, network and disk through one
//! [`Platform`], whose parts are small traits. [`real`] implements them with tokio, and the simulator with madsim. No
//! other module knows which one is in use.
//!
//! # Example: node A sends its first request to node B
//!
//! ```text
//! A:  Transport::send -> send queue -> dial task -> Network::connect -> hello, then envelope
//! B:  accept task -> Link (decodes and checks) -> NetworkEvent::Message -> Transport::reply
//! ```
//!
//! 1. **Start.** Each node gets a [`Platform`], from [`real::RealEnv`] in a server. It passes the platform to
//!    [`Transport::start`], which listens at the node's addresses and returns a channel of [`NetworkEvent`]s.
//! 2. **Queue.** A calls [`Transport::send`] with [`Channel::Client`], B's address and the request. The call never
//!    blocks. It puts the request into a bounded queue for that channel and address, and spawns a task that drains it.
//! 3. **Connect.** The task opens a [`ByteStream`] with [`Platform::connect`]. In a server, that resolves B's host name
//!    through the [`DnsCache`] and opens a TCP connection, with TLS if it is configured.
//! 4. **Shake hands.** A sends a [`link::Hello`] with its [`Identity`], and B answers with its own. Each side rejects a
//!    peer that belongs to another cluster or speaks an unknown protocol version.
//! 5. **Send.** A wraps the request in an *envelope*, which adds a sequence number and the *incarnations* (start
//!    counts) of both nodes. It writes the envelope as one frame with a length and a checksum.
//! 6. **Receive.** B feeds the bytes to a [`link::Link`], a state machine without I/O. The link verifies the checksum,
//!    and that the envelope matches A's hello. B then receives a [`NetworkEvent::Message`] with a [`ReplyPath`].
//! 7. **Respond.** B passes that path to [`Transport::reply`], so the response returns on the same connection.
//!
//! If A cannot connect, it receives [`NetworkEvent::DroppedBeforeSending`], and knows that the request had no effect.
//! If the connection breaks after step 5, A receives [`NetworkEvent::PeerLost`], and the request may have arrived.
//!
//! Invariants:
//! - an envelope may be lost, delayed, duplicated or reordered; [`NetworkEvent`] reports the failures that are detected
//!   (test `a_request_is_delivered_or_dropped_at_most_once`);
//! - time is monotonic within one run of a node, and reaches replicated state only through a leader's log entries (test
//!   `rngs_differ_and_clock_advances`, simulator check `Applied`);
//! - written data are durable after `sync`, and directory entries after `sync_dir` (simulator check `Durable`).

mod allow_list;
mod dns_cache;
pub mod failures;
pub mod link;
mod network;
mod platform;
pub mod real;
mod signal;
mod traits;
pub mod transport;
mod within;

pub use allow_list::AllowList;
pub use dns_cache::DnsCache;
#[doc(hidden)]
pub use matrixkv_base::backoff::Backoff;
#[doc(hidden)]
pub use matrixkv_base::disk::{CORRUPTION_MESSAGE_SUFFIX, ReadFault};
pub use matrixkv_base::disk::{Disk, DiskSpaceStats, File, Lock, SharedLock};
pub use network::{
    Channel, EnvelopeSender, Identity, LinkFailure, ListenAddress, NetworkEvent, NetworkLimits, NetworkSetup,
    PeerIdentityMatch, ReplyPath, SentWriteRequests, SharedNodeIdentity,
};
pub use platform::{Env, Network, Platform, PlatformParts};
pub use signal::{Signal, SignalSender};
pub use traits::{
    BlockingPool, ByteStream, Clock, CpuWorkAmount, Executor, IoFuture, Listener, PortKind, ProcessUsageMetric,
    Simulator, Task,
};
pub use transport::Transport;
pub use within::within;
