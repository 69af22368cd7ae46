//! The traits for the parts of a [`Platform`](crate::Platform). [`real`](super::real) implements them with tokio, and
//! the simulator with madsim. [`Network`](super::Network) is defined next to the platform, and [`Disk`](super::Disk) in
//! `matrixkv-base`, since the engine needs it too.

use std::{io, time::Duration};

use futures_util::future::BoxFuture;
use matrixkv_base::{
    types::{Instant, Rng, TraceEvent},
    wire::Body,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::mpsc,
};

use super::{NetworkEvent, SharedNodeIdentity};

/// A future without a result, such as a background task or a timer.
pub type Task = BoxFuture<'static, ()>;

/// A pending network operation.
pub type IoFuture<'a, T> = BoxFuture<'a, io::Result<T>>;

/// The clocks and timers of a node.
pub trait Clock: Send + Sync {
    /// Reads the monotonic clock. It keeps running while the process is frozen or the machine is suspended.
    fn now(&self) -> Instant;

    /// Reads the wall clock, as the time since the Unix epoch. Clients specify expiry times by it, and TTLs use it to
    /// measure outages. It may jump, so no read or election depends on it.
    fn unix_time(&self) -> Duration;

    /// Returns a future that resolves after `duration`.
    fn sleep(&self, duration: Duration) -> Task;
}

/// Selects the thread on which a blocking job runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockingPool {
    /// The job gets a thread to itself. Used for jobs that may sync a file or take a long time.
    General,
    /// A bounded pool for many short reads, in which a job may wait behind other reads.
    Reads,
    /// The job runs directly on the caller's thread. Used for short jobs that do not sync to disk, for which waking
    /// another thread would take longer than the job itself.
    Inline,
}

/// A measure of the resources that a process has used. Only metrics and the memory limit may depend on its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessUsageMetric {
    /// The bytes of the process that are in RAM.
    ResidentBytes,
    /// The CPU time of the calling thread, in nanoseconds.
    ThreadCpuNanos,
    /// The CPU time of all threads of the process, in nanoseconds.
    ProcessCpuNanos,
}

/// Runs the tasks and blocking jobs of a node, and is its source of randomness.
pub trait Executor: Send + Sync {
    /// Runs `task` until it ends or the node dies. `name` appears in logs.
    fn spawn(&self, name: &'static str, task: Task);

    /// Spawns a task that keeps running even if all other tasks are stuck in system calls.
    fn spawn_isolated(&self, name: &'static str, task: Task) {
        self.spawn(name, task);
    }

    /// Runs a task that makes blocking calls between its awaits, on a thread of its own.
    fn spawn_thread(&self, name: &'static str, task: Task) {
        self.spawn(name, task);
    }

    /// Runs a blocking `job` without stalling other tasks. The returned future resolves after the job has run.
    fn run_blocking(&self, pool: BlockingPool, job: Box<dyn FnOnce() + Send>) -> Task;

    /// Lets the other ready tasks run first, so that the caller can process all of their output in one batch.
    fn yield_now(&self) -> Task;

    /// Creates a new random number generator.
    fn rng(&self) -> Rng;

    /// Returns the number of tasks that can run in parallel.
    fn parallelism(&self) -> usize {
        usize::MAX
    }

    /// Returns how much of `resource` has been used, or zero if that is not known.
    fn resource_usage(&self, _resource: ProcessUsageMetric) -> u64 {
        0
    }
}

/// What a listening port serves. This decides whether it uses TLS, which callers it admits, and in which protocol it
/// tells a caller why it is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortKind {
    /// A port for HTTP/1 clients.
    Http,
    /// Redis clients.
    Redis,
    /// etcd clients, which may speak HTTP/2.
    Etcd,
    /// Other nodes of the cluster.
    Peers,
    /// Health probes and metrics. This port has no TLS and admits every address, whatever the other ports require.
    Monitor,
}

/// Accepts byte streams at one address.
pub trait Listener: Send {
    /// Waits for the next stream. Also returns the caller's host, for logs.
    fn accept(&mut self) -> IoFuture<'_, (Box<dyn ByteStream>, String)>;
}

/// A connection to a client or to another node.
pub trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send {
    /// Returns the common name in the caller's verified certificate. It is known once a byte has been read.
    fn certified_name(&self) -> Option<String> {
        None
    }
}

/// The amount of work in one ready cycle of a state machine, for which the simulator charges virtual CPU time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuWorkAmount {
    /// The number of requests and messages processed.
    pub processed_message_count: u64,
    /// The size in bytes of the state machine's inputs, plus that of the write batch that it produced.
    pub processed_bytes: u64,
    /// The number of rows read by scans.
    pub rows_scanned: u64,
}

/// The hooks through which the simulator observes a node and injects faults into it. A real node has none.
pub trait Simulator: Send + Sync {
    /// Records a trace event of a state machine, for the invariant checks.
    fn observe(&self, event: &TraceEvent);

    /// Returns a future that resolves when a CPU would have finished `work`.
    fn simulate_cpu_work(&self, work: CpuWorkAmount) -> BoxFuture<'_, ()>;

    /// Notifies the simulator that the node is sending the message `body` to `address`. Called before the transport
    /// queues the message.
    fn on_send(&self, address: &str, body: &Body);

    /// Returns the events that a node receives in place of `events`, with some messages lost, delayed or duplicated.
    fn intercept(
        &self,
        identity: SharedNodeIdentity,
        events: mpsc::Receiver<NetworkEvent>,
    ) -> mpsc::Receiver<NetworkEvent>;
}
