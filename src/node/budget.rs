//! The pools of memory and permits that a node's clients share. Each pool has its own limit, so that clients that
//! exhaust one do not affect the others.

use std::sync::Arc;

use matrixkv_base::{config::Limits, gauge::gauge, invariant::invariant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::{Cause, Error};

/// Responses smaller than this many bytes are not charged to a memory pool, since their connection already takes more
/// memory. Requests up to this size may fall back on `ClientResourcePools::short_request_reserve_bytes` when the main
/// request pool is exhausted.
pub const CHARGED_RESPONSE_BYTES_MIN: u64 = 4 << 10;
/// Maximum size of one page of a scan or an export, in bytes.
pub const PAGE_BYTES_MAX: u32 = matrixkv_client::api::export::BYTES_MAX;
/// The reserve for short requests is the size of the pool for request bodies, divided by this number.
const SHORT_REQUEST_POOL_DIVISOR: usize = 16;
/// Maximum number of open web consoles. Each one queries the whole cluster every second.
const OPEN_WEB_CONSOLES_MAX: usize = 64;
/// A node's resource pools for client requests. Watches have separate pools.
pub struct ClientResourcePools {
    /// Bytes of request bodies, held until the requests are in the raft log.
    pub request_body_bytes: PermitPool,
    /// A reserve of extra bytes for short request bodies, used when large ones have exhausted `request_body_bytes`.
    pub short_request_reserve_bytes: PermitPool,
    /// Bytes of responses, held until their clients have read them.
    pub response_bytes: PermitPool,
    /// Bytes that are queued until the client has read earlier responses: Redis pipelines and etcd watch events.
    pub queued_response_bytes: PermitPool,
    /// Bytes of monitoring responses, such as `/status`. A separate pool, so that slow readers of values cannot starve
    /// monitoring.
    pub status_response_bytes: PermitPool,
    /// Limits how many scan or export pages are read at the same time. Each page takes one permit.
    pub page_read_permits: PermitPool,
    /// One permit for each open event stream of the web console.
    pub console_stream_permits: PermitPool,
}

impl ClientResourcePools {
    pub(crate) fn new(limits: &Limits) -> ClientResourcePools {
        let bodies = limits.request_bodies_bytes_max();
        ClientResourcePools {
            request_body_bytes: PermitPool::new("bytes of requests", bodies),
            short_request_reserve_bytes: PermitPool::new(
                "bytes of short requests",
                bodies / SHORT_REQUEST_POOL_DIVISOR,
            ),
            response_bytes: PermitPool::new("bytes of answers", bodies),
            queued_response_bytes: PermitPool::new("bytes of pipelines", limits.redis_pipelines_bytes_max()),
            status_response_bytes: PermitPool::new("bytes of views", bodies / 2),
            page_read_permits: PermitPool::new("pages of scans", (bodies / PAGE_BYTES_MAX as usize).max(1)),
            console_stream_permits: PermitPool::new("consoles", OPEN_WEB_CONSOLES_MAX),
        }
    }
}

/// A fixed number of bytes or permits. Clones share the same pool.
#[derive(Clone)]
pub struct PermitPool {
    free_permits: Arc<Semaphore>,
    capacity: usize,
}

/// Bytes or permits reserved from a [`PermitPool`]. Dropping the reservation releases them.
#[derive(Default)]
pub struct Reservation(Option<OwnedSemaphorePermit>);

/// The error when a pool has too little free capacity.
#[derive(Debug, thiserror::Error)]
#[error("the node has no memory for more requests now (limits.memory-max)")]
pub struct PoolExhausted;

impl From<PoolExhausted> for Error {
    fn from(exhausted: PoolExhausted) -> Error {
        Error::new(Cause::MemoryPoolExhausted, exhausted.to_string())
    }
}

/// Creates a semaphore, and registers a leak check that all its permits are free when the node is idle.
pub fn semaphore(name: &'static str, permits: usize) -> Arc<Semaphore> {
    let semaphore = Arc::new(Semaphore::new(permits));
    gauge(name, &semaphore, move |semaphore| semaphore.available_permits().abs_diff(permits));
    semaphore
}

impl PermitPool {
    /// Creates a pool with `size` units. `name` describes the resource in leak reports.
    pub fn new(name: &'static str, size: usize) -> PermitPool {
        // Cap the size, because tokio can acquire at most `u32::MAX` permits in one call.
        let size = size.min(u32::MAX as usize);
        PermitPool { free_permits: semaphore(name, size), capacity: size }
    }

    /// Returns the pool's capacity, in bytes or permits, including the reserved part.
    pub fn size(&self) -> usize {
        self.capacity
    }

    /// Returns whether the pool's whole capacity (in bytes or permits) is reserved.
    pub fn is_exhausted(&self) -> bool {
        self.free_permits.available_permits() == 0
    }

    /// Returns whether half of the pool would stay free after taking `count`. Callers that want memory only as an
    /// optimization check this first, to leave room for those that need it.
    pub fn would_stay_half_free(&self, count: usize) -> bool {
        self.free_permits.available_permits() >= count + self.capacity / 2
    }

    /// Returns whether a quarter of the pool's capacity would stay free after reserving `count` more units. Also true
    /// if nothing is reserved at the moment.
    pub fn would_stay_quarter_free(&self, count: usize) -> bool {
        self.free_permits.available_permits() >= self.capacity.min(count + self.capacity / 4)
    }

    /// Reserves `count` units without waiting.
    pub fn try_reserve(&self, count: usize) -> Result<Reservation, PoolExhausted> {
        let count = u32::try_from(count).map_err(|_| PoolExhausted)?;
        self.free_permits
            .clone()
            .try_acquire_many_owned(count)
            .map(|permit| Reservation(Some(permit)))
            .map_err(|_| PoolExhausted)
    }

    /// Reserves `count` units without waiting, capped at the pool's size. An oversized request thus succeeds if the
    /// pool is unused.
    pub fn try_reserve_capped(&self, count: usize) -> Result<Reservation, PoolExhausted> {
        self.try_reserve(count.min(self.capacity))
    }

    /// Waits until `count` units are free and reserves them. `count` is capped at the pool's size.
    pub async fn reserve(&self, count: usize) -> Reservation {
        let permit = self.free_permits.clone().acquire_many_owned(count.min(self.capacity) as u32);
        Reservation(Some(permit.await.expect("the semaphore is never closed")))
    }

    /// Grows or shrinks `reservation` to `count` units, capped at the pool's size. On error, `reservation` is
    /// unchanged.
    pub fn resize(&self, reservation: &mut Reservation, count: usize) -> Result<(), PoolExhausted> {
        let before = reservation.reserved_units();
        let after = count.min(self.capacity);
        if after > before {
            match (&mut reservation.0, self.try_reserve(after - before)?.0) {
                (Some(permit), Some(more)) => permit.merge(more),
                (permit, more) => *permit = more,
            }
        } else if after < before {
            reservation.0 = reservation.0.take().and_then(|mut permit| permit.split(after));
        }
        invariant!(
            reservation.reserved_units() == after,
            "reservation of {before} was resized to {}, expected {after}",
            reservation.reserved_units()
        );
        Ok(())
    }
}

impl Reservation {
    /// Returns the number of reserved units.
    pub fn reserved_units(&self) -> usize {
        self.0.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }
}
