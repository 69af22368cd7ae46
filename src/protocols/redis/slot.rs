//! An in-memory copy of one key's value and TTL, on which Redis commands are evaluated. It tracks the net change that
//! the commands make to the key.

use bytes::{Bytes, BytesMut};
use matrixkv_base::wire::{Change, Edit, ObservedKey, Ttl};

/// A reading of the wall clock, against which expiry times are evaluated.
#[derive(Clone, Copy, Debug)]
pub(super) struct WallClockReading {
    /// The Unix time in milliseconds.
    pub unix_millis: u64,
}

/// The expiry that a command sets on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expiry {
    Keep,
    Forever,
    AfterMillis(u64),
    /// The key expires at this Unix time, in milliseconds.
    At(u64),
    /// The expiry time that the command requests is already in the past, so the command deletes the key.
    AlreadyExpired,
}

impl Expiry {
    /// Converts the expiry into a TTL for the store. Returns `None` if it is in the past.
    pub fn ttl(self, clock: WallClockReading) -> Option<Ttl> {
        match self {
            Expiry::Keep => Some(Ttl::Keep),
            Expiry::Forever => Some(Ttl::Forever),
            Expiry::AfterMillis(millis) => Some(Ttl::Millis(millis)),
            Expiry::At(expires_at_ms) if expires_at_ms > clock.unix_millis => {
                let millis = (expires_at_ms - clock.unix_millis).min(Ttl::MILLIS_MAX);
                Some(Ttl::ExpiresAt { millis, expires_at_ms })
            }
            Expiry::At(_) | Expiry::AlreadyExpired => None,
        }
    }

    /// Returns the edit and TTL with which the store applies `edit` with this expiry. If the expiry is in the past,
    /// `Edit::Keep` becomes a delete, and any other edit yields `None`: `WATCH` must notice that the key was written
    /// and then deleted, which a single edit cannot express.
    pub fn to_edit_and_ttl(self, edit: Edit, clock: WallClockReading) -> Option<(Edit, Ttl)> {
        match self.ttl(clock) {
            Some(ttl) => Some((edit, ttl)),
            None => (edit == Edit::Keep).then_some((Edit::Remove, Ttl::Forever)),
        }
    }
}

/// An in-memory copy of a key's value and TTL, which commands modify. `value` is `None` if the key does not exist.
/// Writing the same value again counts as a change, since `WATCH` must notice it.
#[derive(Clone, Debug)]
pub(super) struct WorkingKey {
    value: Option<Bytes>,
    /// The key's TTL, which is never [`Ttl::Keep`].
    ttl: Ttl,
    has_new_value: bool,
    has_new_ttl: bool,
}

impl WorkingKey {
    pub const MISSING: WorkingKey =
        WorkingKey { value: None, ttl: Ttl::Forever, has_new_value: false, has_new_ttl: false };

    pub fn new(observed: &ObservedKey) -> WorkingKey {
        let Some(found) = &observed.found_value else { return WorkingKey::MISSING };
        let ttl = match (found.remaining_ttl_millis, observed.expires_at_ms) {
            (Some(millis), Some(expires_at_ms)) => Ttl::ExpiresAt { millis, expires_at_ms },
            (Some(millis), None) => Ttl::Millis(millis),
            (None, _) => Ttl::Forever,
        };
        WorkingKey { value: Some(found.value.clone()), ttl, ..WorkingKey::MISSING }
    }

    pub fn value(&self) -> Option<&Bytes> {
        self.value.as_ref()
    }

    pub fn exists(&self) -> bool {
        self.value.is_some()
    }

    /// Returns the length of the value in bytes, or zero if the key is missing.
    pub fn value_length(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len)
    }

    /// Returns the length in bytes of the value to be written, or zero if the value is unchanged.
    pub fn value_bytes_to_write(&self) -> usize {
        if self.has_new_value { self.value_length() } else { 0 }
    }

    pub fn ttl(&self) -> Ttl {
        self.ttl
    }

    /// Sets the value and the TTL. A `ttl` of `None` stands for an expiry time in the past, and deletes the key.
    pub fn put(&mut self, value: Bytes, ttl: Option<Ttl>) {
        (self.value, self.has_new_value) = (Some(value), true);
        self.set_ttl_or_delete(ttl);
    }

    /// Sets the TTL of this key, which must exist. A `ttl` of `None` stands for an expiry time in the past, and deletes
    /// the key.
    pub fn set_ttl_or_delete(&mut self, ttl: Option<Ttl>) {
        match ttl {
            Some(Ttl::Keep) => {}
            Some(ttl) => (self.ttl, self.has_new_ttl) = (ttl, true),
            None => drop(self.remove()),
        }
    }

    /// Deletes the key, and returns its previous value.
    pub fn remove(&mut self) -> Option<Bytes> {
        let old = self.value.take()?;
        *self = WorkingKey { has_new_value: true, has_new_ttl: true, ..WorkingKey::MISSING };
        Some(old)
    }

    /// Writes `part` into the value at offset `at`, padding with zeros. Copies the value only if a reply still refers
    /// to its buffer, because a transaction may have thousands of such writes.
    pub fn write_at(&mut self, at: usize, part: &[u8]) {
        let mut new = BytesMut::from(self.value.take().unwrap_or_default());
        new.resize(new.len().max(at + part.len()), 0);
        new[at..at + part.len()].copy_from_slice(part);
        self.put(new.freeze(), Some(Ttl::Keep));
    }

    /// Returns the net change that commands have made to the key since the previous call, or `None` if none has written
    /// it since.
    pub fn take_change(&mut self) -> Option<Change> {
        if !self.has_new_value && !self.has_new_ttl {
            return None;
        }
        let change = self.clone().into_net_change();
        self.has_new_value = false;
        self.has_new_ttl = false;
        change
    }

    /// Returns the net change made by all commands, or `None` if none has written the key.
    pub fn into_net_change(self) -> Option<Change> {
        let ttl = if self.has_new_ttl { self.ttl } else { Ttl::Keep };
        match self.value {
            _ if !self.has_new_value => self.has_new_ttl.then_some(Change::KeepValue(ttl)),
            Some(value) => Some(Change::Put(value, ttl)),
            None => Some(Change::Remove),
        }
    }
}

/// Returns the remaining time of `ttl` in milliseconds, or `None` if it never expires.
pub(super) fn millis_left(ttl: Ttl, clock: WallClockReading) -> Option<u64> {
    match ttl {
        // The expiry is further away than the longest TTL that the store supports, so the stored remaining time is
        // capped. Compute the real one from the absolute expiry.
        Ttl::ExpiresAt { expires_at_ms, .. } if expires_at_ms > clock.unix_millis + Ttl::MILLIS_MAX => {
            Some(expires_at_ms - clock.unix_millis)
        }
        _ => ttl.millis(),
    }
}

/// Returns the expiry of `ttl` as Unix time in milliseconds, or `None` if it never expires.
pub(super) fn expires_at_ms(ttl: Ttl, clock: WallClockReading) -> Option<u64> {
    match ttl {
        Ttl::ExpiresAt { expires_at_ms, .. } => Some(expires_at_ms),
        _ => ttl.millis().map(|millis| clock.unix_millis + millis),
    }
}
