//! The types that all MatrixKV crates share: ids, messages, configuration and the disk interface. Applications should
//! depend on the crate `matrixkv` instead, which exports the stable API.
//!
//! # Example: the messages of one write
//!
//! Node A has to put the value `1` under the key `k`, whose shard is led by node B. Other crates send and execute the
//! request, but everything that they exchange is defined here:
//!
//! ```text
//! A to B:  Envelope > Body::Request  > Request::Data  > DataRequest > Op::Write > Write
//! B to A:  Envelope > Body::Response > Response::Data > DataReply   > OpResult::Written
//! ```
//!
//! 1. **Describe the write.** [`wire::Write::unconditional`] combines the key with [`wire::Edit::Put`]. Other writes
//!    add a condition, a TTL, or a [`wire::WriteId`] that deduplicates retries.
//! 2. **Address it.** A has cached a [`types::ShardRoute`], which holds the leader and the descriptor
//!    ([`types::Shard`]) of the shard whose range contains `k`. A copies the shard's id and its [`types::Epoch`] into a
//!    [`wire::DataRequest`]. The epoch is the version of the shard's range and membership, so B can detect that the
//!    route is stale.
//! 3. **Wrap it.** The [`wire::Body`] carries a [`types::CallId`], which the response repeats. The [`wire::Envelope`]
//!    identifies the sender, and specifies the receiver's [`types::Incarnation`], a number that changes with each start
//!    of a node. A request that is delayed across a restart of B is therefore never proposed.
//! 4. **Encode it.** The encoding is the byte [`wire::ENCODING_VERSION`] followed by postcard, which identifies fields
//!    and variants by position. The previous release must be able to decode it, so enums grow only at their end, and
//!    structs only by [`tagged`](mod@tagged) fields. [`wire::encoding`] selects the shortest format that can express
//!    the write.
//! 5. **Decode it.** B calls [`wire::decode`], which returns an error for malformed bytes. B then replicates and
//!    applies the write, and persists it through the traits of [`disk`](mod@disk).
//! 6. **Respond.** The [`wire::DataReply`] states one of three outcomes. `Done` carries the result, here a
//!    [`wire::WriteResult`]. `Refused` means that the write had no effect. `OutcomeUnknown` means that it may have
//!    taken effect, for example because B lost its leadership after proposing it.
//! 7. **Retry, if that is safe.** Suppose that the shard has split in the meantime. The [`wire::Refusal`] then has the
//!    cause [`wire::RefusalCause::StaleEpoch`], which contains newer routes, and A returns to step 2. Retries that have
//!    to wait take their delays from a [`backoff::Backoff`]. [`types::WriteAttemptHistory`] remembers whether any
//!    attempt had an unknown outcome, so that a later rejection is never reported as "did not happen".
//!
//! The modules `probe`, `invariant`, `buggify`, `planted`, `threshold`, `gauge` and `read_trace` let the simulator
//! observe and disturb the code that handles such a request.

pub mod backoff;
pub mod buggify;
pub mod config;
pub mod disk;
pub mod gauge;
pub mod invariant;
pub mod log;
pub mod mutex;
pub mod planted;
pub mod probe;
pub mod read_trace;
pub mod stored;
pub mod tagged;
pub mod text;
pub mod threshold;
pub mod types;
pub mod wire;
