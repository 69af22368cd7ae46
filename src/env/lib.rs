//! The interface between a node and the outside world. All code reaches the clock, tasks, network and disk through one
//! [`Platform`], whose parts are small traits. [`real`] implements them with tokio, and the simulator with madsim. No
//! other module knows which one is in use.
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
pub use matrixkv_base::disk::{CORRUPTION_SUFFIX, ReadFault};
pub use matrixkv_base::disk::{Disk, File, Lock, SharedLock, Space};
pub use network::{
    Channel, EnvelopeSender, Identity, LinkFailure, ListenAddress, NetworkEvent, NetworkLimits, NetworkSetup,
    PeerVerdict, ReplyPath, SentWrites, SharedIdentity,
};
pub use platform::{Env, Network, Platform, PlatformParts};
pub use signal::{Signal, SignalSender};
pub use traits::{
    BlockingPool, ByteStream, Clock, CpuWork, Executor, IoFuture, Listener, PortKind, Resource, Simulator, Task,
};
pub use transport::Transport;
pub use within::within;
