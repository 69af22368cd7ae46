//! A key while commands work on it, and the change that they have made.

use bytes::{Bytes, BytesMut};

use crate::wire::{Change, Edit, Lifetime, Seen};

/// The wall clock of this node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    /// Milliseconds since 1970.
    pub unix: u64,
    /// Whether the cluster knows [`Lifetime::Until`].
    pub keeps_ends: bool,
}

/// The lifetime of a key after a command.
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
    /// The lifetime that the store gets; `None` if it is over.
    pub fn lifetime(self, clock: Clock) -> Option<Lifetime> {
        match self {
            Expiry::Keep => Some(Lifetime::Keep),
            Expiry::Forever => Some(Lifetime::Forever),
            Expiry::Millis(millis) => Some(Lifetime::Millis(millis)),
            Expiry::At(unix_end) if unix_end > clock.unix => {
                let millis = (unix_end - clock.unix).min(Lifetime::MILLIS_MAX);
                Some(if clock.keeps_ends { Lifetime::Until { millis, unix_end } } else { Lifetime::Millis(millis) })
            }
            Expiry::At(_) | Expiry::Over => None,
        }
    }

    /// How the store writes `edit` with it. A lifetime that is over removes the key. `None` if that key would be new:
    /// a single edit cannot let it come and go, which `WATCH` must notice.
    pub fn of(self, edit: Edit, clock: Clock) -> Option<(Edit, Lifetime)> {
        match self.lifetime(clock) {
            Some(lifetime) => Some((edit, lifetime)),
            None => (edit == Edit::Keep).then_some((Edit::Remove, Lifetime::Forever)),
        }
    }
}

/// A key, which may be missing. A write counts also if it leaves the same value: `WATCH` must notice it.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    value: Option<Bytes>,
    /// Never [`Lifetime::Keep`].
    lifetime: Lifetime,
    has_new_value: bool,
    has_new_lifetime: bool,
}

impl Slot {
    pub const MISSING: Slot =
        Slot { value: None, lifetime: Lifetime::Forever, has_new_value: false, has_new_lifetime: false };

    pub fn new(seen: &Seen) -> Slot {
        let Some(found) = &seen.found else { return Slot::MISSING };
        let lifetime = match (found.millis_left, seen.unix_end) {
            (Some(millis), Some(unix_end)) => Lifetime::Until { millis, unix_end },
            (Some(millis), None) => Lifetime::Millis(millis),
            (None, _) => Lifetime::Forever,
        };
        Slot { value: Some(found.value.clone()), lifetime, ..Slot::MISSING }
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

    pub fn lifetime(&self) -> Lifetime {
        self.lifetime
    }

    /// Writes a value. Without a lifetime the key is removed.
    pub fn put(&mut self, value: Bytes, lifetime: Option<Lifetime>) {
        (self.value, self.has_new_value) = (Some(value), true);
        self.expire(lifetime);
    }

    /// Changes the lifetime of a key that is there. Without a lifetime the key is removed.
    pub fn expire(&mut self, lifetime: Option<Lifetime>) {
        match lifetime {
            Some(Lifetime::Keep) => {}
            Some(lifetime) => (self.lifetime, self.has_new_lifetime) = (lifetime, true),
            None => drop(self.remove()),
        }
    }

    /// Gives the value that it had.
    pub fn remove(&mut self) -> Option<Bytes> {
        let old = self.value.take()?;
        *self = Slot { has_new_value: true, has_new_lifetime: true, ..Slot::MISSING };
        Some(old)
    }

    /// Writes `part` into the value. Unless a reply has the value too, that happens in place: a transaction may have
    /// thousands of such commands.
    pub fn write_at(&mut self, at: usize, part: &[u8]) {
        let mut new = BytesMut::from(self.value.take().unwrap_or_default());
        new.resize(new.len().max(at + part.len()), 0);
        new[at..at + part.len()].copy_from_slice(part);
        self.put(new.freeze(), Some(Lifetime::Keep));
    }

    /// The effect of all commands, if one has written.
    pub fn change(self) -> Option<Change> {
        let lifetime = if self.has_new_lifetime { self.lifetime } else { Lifetime::Keep };
        match self.value {
            _ if !self.has_new_value => self.has_new_lifetime.then_some(Change::Keep(lifetime)),
            Some(value) => Some(Change::Put(value, lifetime)),
            None => Some(Change::Remove),
        }
    }
}

/// The milliseconds that a lifetime has left, if it has an end.
pub(super) fn millis_left(lifetime: Lifetime, clock: Clock) -> Option<u64> {
    match lifetime {
        // The store counts no further than its longest lifetime.
        Lifetime::Until { unix_end, .. } if unix_end > clock.unix + Lifetime::MILLIS_MAX => Some(unix_end - clock.unix),
        _ => lifetime.millis(),
    }
}

/// The Unix time in milliseconds at which a lifetime ends, if it does.
pub(super) fn unix_end(lifetime: Lifetime, clock: Clock) -> Option<u64> {
    match lifetime {
        Lifetime::Until { unix_end, .. } => Some(unix_end),
        _ => lifetime.millis().map(|millis| clock.unix + millis),
    }
}
