//! Counts the memory of requests and answers.

use bytes::Bytes;

use super::{Host, Permit, Pool};
use crate::format::{Cause, Error};

/// Bytes that grow with a request or an answer, and count in a pool until this is dropped.
pub(crate) struct Budget<'a> {
    host: &'a dyn Host,
    pool: Pool,
    bytes: usize,
    bytes_max: usize,
    taken: usize,
    permits: Vec<Permit<'static>>,
}

impl<'a> Budget<'a> {
    /// Fewer bytes need not be counted: their call needs more memory.
    pub const UNCOUNTED: usize = 4 << 10;

    pub fn new(host: &'a dyn Host, pool: Pool, bytes_max: usize) -> Budget<'a> {
        Budget { host, pool, bytes: 0, bytes_max, taken: Self::UNCOUNTED, permits: Vec::new() }
    }

    pub fn take(&mut self, bytes: usize) -> Result<(), Error> {
        self.bytes += bytes;
        if self.bytes > self.bytes_max {
            let why = format_args!("the answer has more than {} bytes (limits.memory-max)", self.bytes_max);
            return Err(Error::exhausted(format_args!("{why}; ask for fewer keys, or for no values")));
        }
        if self.bytes > self.taken {
            // Steps of an eighth keep the permits few.
            let more = (self.bytes + self.bytes / 8).min(self.bytes_max) - self.taken;
            self.permits.push(self.host.memory(self.pool, more).ok_or(Cause::NoMemory)?);
            self.taken += more;
        }
        Ok(())
    }

    /// The bytes count until these are dropped.
    pub fn into_permits(self) -> Vec<Permit<'static>> {
        self.permits
    }

    /// Later calls of [`Self::take`] may use these bytes again.
    pub fn give_back(&mut self, bytes: usize) {
        self.bytes -= bytes;
    }
}

/// `bytes`, which keep `permit` until they are written and dropped.
pub(crate) fn holding(bytes: Bytes, permit: Permit<'static>) -> Bytes {
    struct Held(Bytes, #[expect(dead_code, reason = "it is kept for its drop")] Permit<'static>);
    impl AsRef<[u8]> for Held {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }
    Bytes::from_owner(Held(bytes, permit))
}
