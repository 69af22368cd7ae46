//! A key while commands work on it, and the change that they have made.

use bytes::{Bytes, BytesMut};

use crate::wire::{Change, Edit, Seen, Ttl};

/// The wall clock of this node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    /// Milliseconds since 1970.
    pub unix: u64,
}

/// The TTL of a key after a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expiry {
    Keep,
    Forever,
    Millis(u64),
    /// It ends at this Unix time in milliseconds.
    At(u64),
    /// It is over already, so the key is removed.
    Over,
}

impl Expiry {
    /// The TTL that the store gets; `None` if it is over.
    pub fn ttl(self, clock: Clock) -> Option<Ttl> {
        match self {
            Expiry::Keep => Some(Ttl::Keep),
            Expiry::Forever => Some(Ttl::Forever),
            Expiry::Millis(millis) => Some(Ttl::Millis(millis)),
            Expiry::At(unix_end) if unix_end > clock.unix => {
                let millis = (unix_end - clock.unix).min(Ttl::MILLIS_MAX);
                Some(Ttl::Until { millis, unix_end })
            }
            Expiry::At(_) | Expiry::Over => None,
        }
    }

    /// How the store writes `edit` with this expiry. A TTL that is over removes the key. `None` if that key would be
    /// new: a single edit cannot let it come and go, which `WATCH` must notice.
    pub fn of(self, edit: Edit, clock: Clock) -> Option<(Edit, Ttl)> {
        match self.ttl(clock) {
            Some(ttl) => Some((edit, ttl)),
            None => (edit == Edit::Keep).then_some((Edit::Remove, Ttl::Forever)),
        }
    }
}

/// A key, which may be missing. A write counts also if it leaves the same value: `WATCH` must notice it.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    value: Option<Bytes>,
    /// The key's TTL, which is never [`Ttl::Keep`].
    ttl: Ttl,
    has_new_value: bool,
    has_new_ttl: bool,
}

impl Slot {
    pub const MISSING: Slot = Slot { value: None, ttl: Ttl::Forever, has_new_value: false, has_new_ttl: false };

    pub fn new(seen: &Seen) -> Slot {
        let Some(found) = &seen.found else { return Slot::MISSING };
        let ttl = match (found.millis_left, seen.unix_end) {
            (Some(millis), Some(unix_end)) => Ttl::Until { millis, unix_end },
            (Some(millis), None) => Ttl::Millis(millis),
            (None, _) => Ttl::Forever,
        };
        Slot { value: Some(found.value.clone()), ttl, ..Slot::MISSING }
    }

    pub fn value(&self) -> Option<&Bytes> {
        self.value.as_ref()
    }

    pub fn is_there(&self) -> bool {
        self.value.is_some()
    }

    /// The bytes of its value.
    pub fn length(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len)
    }

    /// The bytes of the value that its change has.
    pub fn written_bytes(&self) -> usize {
        if self.has_new_value { self.length() } else { 0 }
    }

    pub fn ttl(&self) -> Ttl {
        self.ttl
    }

    /// Writes a value. If `ttl` is `None`, the TTL is over and the key is removed.
    pub fn put(&mut self, value: Bytes, ttl: Option<Ttl>) {
        (self.value, self.has_new_value) = (Some(value), true);
        self.expire(ttl);
    }

    /// Changes the TTL of a key that is there. If `ttl` is `None`, the TTL is over and the key is removed.
    pub fn expire(&mut self, ttl: Option<Ttl>) {
        match ttl {
            Some(Ttl::Keep) => {}
            Some(ttl) => (self.ttl, self.has_new_ttl) = (ttl, true),
            None => drop(self.remove()),
        }
    }

    /// Gives the value that it had.
    pub fn remove(&mut self) -> Option<Bytes> {
        let old = self.value.take()?;
        *self = Slot { has_new_value: true, has_new_ttl: true, ..Slot::MISSING };
        Some(old)
    }

    /// Writes `part` into the value. Unless a reply has the value too, that happens in place: a transaction may have
    /// thousands of such commands.
    pub fn write_at(&mut self, at: usize, part: &[u8]) {
        let mut new = BytesMut::from(self.value.take().unwrap_or_default());
        new.resize(new.len().max(at + part.len()), 0);
        new[at..at + part.len()].copy_from_slice(part);
        self.put(new.freeze(), Some(Ttl::Keep));
    }

    /// The effect of the commands since the last call, if one has written.
    pub fn take_change(&mut self) -> Option<Change> {
        if !self.has_new_value && !self.has_new_ttl {
            return None;
        }
        let change = self.clone().change();
        self.has_new_value = false;
        self.has_new_ttl = false;
        change
    }

    /// The effect of all commands, if one has written.
    pub fn change(self) -> Option<Change> {
        let ttl = if self.has_new_ttl { self.ttl } else { Ttl::Keep };
        match self.value {
            _ if !self.has_new_value => self.has_new_ttl.then_some(Change::Keep(ttl)),
            Some(value) => Some(Change::Put(value, ttl)),
            None => Some(Change::Remove),
        }
    }
}

/// The milliseconds that a TTL has left, if it has an end.
pub(super) fn millis_left(ttl: Ttl, clock: Clock) -> Option<u64> {
    match ttl {
        // The store counts no further than its longest TTL.
        Ttl::Until { unix_end, .. } if unix_end > clock.unix + Ttl::MILLIS_MAX => Some(unix_end - clock.unix),
        _ => ttl.millis(),
    }
}

/// The Unix time in milliseconds at which a TTL ends, if it does.
pub(super) fn unix_end(ttl: Ttl, clock: Clock) -> Option<u64> {
    match ttl {
        Ttl::Until { unix_end, .. } => Some(unix_end),
        _ => ttl.millis().map(|millis| clock.unix + millis),
    }
}
