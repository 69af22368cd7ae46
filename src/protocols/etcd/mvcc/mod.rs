//! Reads a keyspace at a revision, and evaluates transactions against it. A [`KeyspaceCache`] caches the head (metadata
//! row) and the latest log rows. A [`KeyspaceView`] combines the per-key rows with the events in the log to get each
//! key's state at one revision. An [`UncommittedKeyspace`] adds uncommitted changes on top.

mod applied_history;
mod batch;
mod cache;
mod cached_state;
mod counts;
mod draft;
mod keyspace_cache;
mod leased;
mod log;
mod overlay;
mod page;
mod prefetch;
pub mod range;
mod read_queues;
pub mod restore;
mod shared;
mod stored;
mod subscriptions;
pub mod txn;
mod view;

pub(crate) use self::{
    batch::LogBatch,
    draft::UncommittedKeyspace,
    keyspace_cache::KeyspaceCache,
    leased::LeasedKeys,
    page::PageReadMode,
    prefetch::prefetch,
    shared::ResourcesSharedByKeyspaces,
    subscriptions::{EventListener, Subscription},
    view::{KeyspaceView, SequencerProgressObserver},
};
