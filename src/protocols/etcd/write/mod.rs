//! The write path of a keyspace. One node runs the keyspace's *sequencer*, which evaluates and commits writes, applies
//! the log, and keeps the lease timers. Every node has a [`KeyspaceWriter`], whose [`lifecycle`] tracks whether the
//! sequencer runs there.

mod applier;
mod commit;
mod fence;
pub mod follower;
pub mod forward;
mod guarded;
pub mod handover;
mod jobs;
mod leases;
mod lessor;
mod lifecycle;
mod outbox;
mod progress;
mod proposal;
pub mod routing;
mod sequencer;
mod trimmer;
mod writer;

pub(crate) use self::writer::KeyspaceWriter;
