//! The state machines of MatrixKV and their storage. They are plain values: time is an argument, and this crate has no
//! runtime and no network to call. Programs depend on the crate `matrixkv`, which exports the stable API.
//!
//! # Example: a put on three stores
//!
//! A [`store::Store`] holds all replicas of one node. Its caller, the *driver*, repeats a *ready cycle*: it passes
//! inputs to `step`, lets `ready` fill one write batch for all shards, commits that batch, and calls `advance`. Here a
//! client puts the key `k`, whose shard has its leader on store A and followers on B and C.
//!
//! ```text
//! A:     step(request) -> ready: append entry -> send appends -> commit, sync
//! B, C:  step(append)  -> ready: append entry -> commit, sync -> send acknowledgement
//! A:     step(ack)     -> ready: apply entry  -> send reply   -> commit, no sync
//! ```
//!
//! 1. **Propose.** A's driver calls [`store::Store::step`] with an `Input::Request`, whose [`store::Ticket`] identifies
//!    the sender. The store checks the request's epoch and key against the shard's descriptor. `propose_write` then
//!    wraps the write in a [`shard::Command`] and queues it with [`Group::propose`](crate::raft::Group::propose).
//! 2. **Append.** The driver calls [`store::Store::ready`] with an empty [`engine::Batch`]. The shard's raft group
//!    packs its queued commands into a log entry, and adds the entry to the batch. The appends for B and C are returned
//!    in `send_before_commit` of the [`store::StoreReady`], so all three disks can write in parallel.
//! 3. **Commit the batch.** [`engine::Engine::commit_to_memory`] adds the batch to the write-ahead log and the
//!    memtable, and [`store::Store::advance_with_unsynced_batch`] ends the ready cycle. The store keeps working while
//!    [`engine::Engine::sync`] runs. A counts itself towards the quorum only after [`store::Store::on_batch_synced`]. A
//!    batch that cannot be staged, such as one with a vote, takes [`engine::Engine::commit`] and
//!    [`store::Store::advance`] instead.
//! 4. **Replicate.** B and C pass the append to `step`, and write the entry in a ready cycle of their own. Their
//!    acknowledgements are in `send_after_commit`, which the driver holds back until the batch is durable.
//! 5. **Apply.** A passes the acknowledgements to `step`. Once two of the three stores have the entry, it is committed,
//!    and the next `ready` applies its command to the [`shard::KvMachine`]. The machine checks the epoch again, since a
//!    split may precede the write in the log. It then raises the shard's revision, and writes the row of `k` into the
//!    batch with that revision as its version.
//! 6. **Reply.** In the same `ready`, `handle_proposal_outcome` turns the machine's [`shard::Reply`] into a
//!    `Send::Reply` for the ticket. The reply does not wait for this batch, and the batch needs no sync: after a crash,
//!    the entry is applied again from the log.
//!
//! B and C apply the entry when they learn the new commit index. A later flush moves the row from the memtable to redb.
//! The put never involves [`prophet`](mod@prophet), the scheduler that decides where replicas live and when shards
//! merge.

pub mod data_dir_lifecycle;
pub mod engine;
pub mod fencing;
pub mod health;
pub mod migrate;
pub mod prophet;
pub mod raft;
mod rejection;
pub mod restore;
pub mod shard;
pub mod store;

// `disk` is re-exported as `env`, because the disk is the only part of the environment that the state machines use.
pub use matrixkv_base::{
    config, disk as env, invariant, log, planted, probe, read_trace, stored, tagged, tagged_fields, text, threshold,
    types, wire,
};
pub use rejection::Rejection;
