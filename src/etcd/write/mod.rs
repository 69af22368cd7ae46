//! The writes of a keyspace. One node, its sequencer, evaluates and commits them, applies its log, and keeps the timers of
//! its leases. Each node has a [`Writer`], whose [`life`] says whether the sequencer runs there.

mod applier;
mod commit;
mod fence;
pub mod follower;
pub mod forward;
pub mod handover;
mod jobs;
mod leases;
mod lessor;
mod life;
mod outbox;
mod progress;
mod proposal;
pub mod routing;
mod sequencer;
mod trimmer;
mod writer;

pub(crate) use self::writer::Writer;
