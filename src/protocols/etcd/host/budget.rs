//! Accounts for the memory of requests and responses.

use bytes::Bytes;

use super::{Host, MemoryPoolKind, Permit};
use crate::format::{Error, ErrorCause};

/// Tracks the growing size of a request or response, and charges it to a memory pool until the budget is dropped.
pub(crate) struct MemoryBudget<'a> {
    host: &'a dyn Host,
    pool: MemoryPoolKind,
    used_bytes: usize,
    bytes_max: usize,
    reserved_bytes: usize,
    memory_permits: Vec<Permit<'static>>,
}

impl<'a> MemoryBudget<'a> {
    /// The number of bytes that a call may use without reserving them from the memory pool. Such a small amount is less
    /// than the fixed overhead of the call itself.
    pub const BYTES_ALLOWED_WITHOUT_RESERVATION: usize = 4 << 10;

    pub fn new(host: &'a dyn Host, pool: MemoryPoolKind, bytes_max: usize) -> MemoryBudget<'a> {
        MemoryBudget {
            host,
            pool,
            used_bytes: 0,
            bytes_max,
            reserved_bytes: Self::BYTES_ALLOWED_WITHOUT_RESERVATION,
            memory_permits: Vec::new(),
        }
    }

    /// Charges `bytes` more. Fails if the total exceeds the budget's limit, or if the pool is exhausted.
    pub fn charge(&mut self, bytes: usize) -> Result<(), Error> {
        self.used_bytes += bytes;
        if self.used_bytes > self.bytes_max {
            let reason = format_args!("the response exceeds {} bytes (limits.memory-max)", self.bytes_max);
            return Err(Error::exhausted(format_args!("{reason}; request fewer keys, or keys without values")));
        }
        if self.used_bytes > self.reserved_bytes {
            // Reserve an eighth more memory than is needed now, so that a growing response needs only a few separate
            // reservations.
            let more = (self.used_bytes + self.used_bytes / 8).min(self.bytes_max) - self.reserved_bytes;
            self.memory_permits.push(self.host.reserve_memory(self.pool, more).ok_or(ErrorCause::NoMemory)?);
            self.reserved_bytes += more;
        }
        Ok(())
    }

    /// Returns the permits, which keep the memory charged until they are dropped.
    pub fn into_permits(self) -> Vec<Permit<'static>> {
        self.memory_permits
    }

    /// Makes `bytes` of this budget available again to later calls of [`Self::charge`]. The bytes are not returned to
    /// the shared memory pool from which the budget took them.
    pub fn release(&mut self, bytes: usize) {
        self.used_bytes -= bytes;
    }
}

/// Attaches `permit` to `bytes`, so that the permit is held until the bytes have been sent and dropped.
pub(crate) fn attach_permit(bytes: Bytes, permit: Permit<'static>) -> Bytes {
    struct BytesWithPermit(
        Bytes,
        #[expect(dead_code, reason = "the permit is held only to be released on drop")] Permit<'static>,
    );
    impl AsRef<[u8]> for BytesWithPermit {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }
    Bytes::from_owner(BytesWithPermit(bytes, permit))
}
