//! How a shard recognises the retry of a write: by an `Idempotency-Key`, or by a number in a client session.

use std::{fmt, num::NonZeroU64};

use bytes::Bytes;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{Error, SeqAccess, Visitor},
};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::encode;

/// Released commands and rows have an id as 16 bytes without a tag. This value in their place announces a session.
const SESSION_FOLLOWS: [u8; 16] = [0xff; 16];
/// This one announces an id that [keeps results](WriteId::keeping_results).
const KEEPS_RESULTS: [u8; 16] = [0xfe; 16];
/// This one announces the `Idempotency-Key` [of a user](WriteId::of_user).
const USER_FOLLOWS: [u8; 16] = [0xfd; 16];
/// This one announces an `Idempotency-Key` that [may spill](WriteId::spilling).
const MAY_SPILL: [u8; 16] = [0xfc; 16];
/// The hash of [`WriteId::SPILL_MARK`].
const SPILLED: [u8; 16] = [0xfb; 16];

/// Stands between a key and the number of its bucket. The zeros keep other keys from sorting between the two, also
/// tuples whose next part is a small binary number. No shard can be split among such keys.
const BUCKET_INFIX: &[u8] = b"\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0!ids.";
/// The hexadecimal digits of that number.
const BUCKET_DIGITS: usize = 3;

/// The id of a write and its retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteId {
    /// Of the request, and of the name or number that its client gave it.
    hash: [u8; 16],
    scope: Scope,
    keeps_results: bool,
    may_spill: bool,
}

/// Whose retries an id recognises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    /// An `Idempotency-Key` without a user.
    Anyone,
    /// An `Idempotency-Key` of the user whose name has this hash.
    User(u64),
    Session(Sequence),
}

/// The place of a write in a client session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sequence {
    /// A hash of the user's name. No user can reach the sessions of another one.
    pub user: u64,
    /// A hash of the session's name.
    pub session: NonZeroU64,
    /// Grows with each write of the session, and acknowledges all lower numbers.
    pub number: u64,
}

impl Sequence {
    /// The write `number` in the session that `user` calls `session`.
    pub fn new(user: &str, session: &[u8], number: u64) -> Sequence {
        let session = NonZeroU64::new(xxh3_64(session)).unwrap_or(NonZeroU64::MIN);
        Sequence { user: xxh3_64(user.as_bytes()), session, number }
    }

    /// The same write, through a node that knows no users or asks for no tokens.
    pub fn anonymous(self) -> Sequence {
        Sequence { user: xxh3_64(b""), ..self }
    }
}

impl WriteId {
    /// No write has this id. It stands among those of a key while its buckets may have some.
    pub const SPILL_MARK: WriteId = WriteId::plain(SPILLED, Scope::Anyone);
    /// The key of a bucket is so many bytes longer than the key that it belongs to.
    pub const BUCKET_BYTES: usize = BUCKET_INFIX.len() + BUCKET_DIGITS;

    const fn plain(hash: [u8; 16], scope: Scope) -> WriteId {
        WriteId { hash, scope, keeps_results: false, may_spill: false }
    }

    /// The id with this hash, which the written key remembers.
    pub(super) fn named(hash: [u8; 16]) -> WriteId {
        let is_reserved = matches!(hash, SESSION_FOLLOWS | KEEPS_RESULTS | USER_FOLLOWS | MAY_SPILL | SPILLED);
        WriteId::plain(if is_reserved { [0; 16] } else { hash }, Scope::Anyone)
    }

    /// This `Idempotency-Key` as that of `user`, since [`crate::types::ClusterVersion::USER_WRITE_IDS`]. The id of a
    /// session has its user already. The hash stays, so that [`Self::is_same_write`] finds a try without a user.
    pub fn of_user(self, user: &str) -> WriteId {
        match self.scope {
            Scope::Anyone => WriteId { scope: Scope::User(xxh3_64(user.as_bytes())), ..self },
            Scope::User(_) | Scope::Session(_) => self,
        }
    }

    /// The hash of the name that [`Self::of_user`] has got.
    pub fn user_of_key(self) -> Option<u64> {
        if let Scope::User(user) = self.scope { Some(user) } else { None }
    }

    /// Whether two ids with an `Idempotency-Key` are tries of one write. A try has no user if its node asks for no
    /// tokens, or has not heard of the first user or of the cluster's version yet. It then counts as any user's.
    pub fn is_same_write(self, other: WriteId) -> bool {
        self.hash == other.hash && self.user_of_key().zip(other.user_of_key()).is_none_or(|(own, other)| own == other)
    }

    /// The id of `request` at its place in a session, which the shard remembers.
    pub fn in_session(sequence: Sequence, request: &impl Serialize) -> WriteId {
        // Two nodes may disagree about the user of one client, and its retry must have the same hash.
        let hash = xxh3_128(&encode(&(sequence.anonymous(), request))).to_be_bytes();
        WriteId::plain(hash, Scope::Session(sequence))
    }

    /// This id, with or without the order to keep the results of its [`super::TxnOp::Run`]. The coordinator gives that
    /// order, since a store that has just started does not know the cluster's version.
    pub fn keeping_results(self, keeps_results: bool) -> WriteId {
        WriteId { keeps_results, ..self }
    }

    /// Whether it has that order.
    pub fn keeps_results(self) -> bool {
        self.keeps_results
    }

    /// This id, with or without the leave to keep it in a [bucket](Self::bucket). A node gives that leave since
    /// [`crate::types::ClusterVersion::ID_BUCKETS`]. The id of a session needs none.
    pub fn spilling(self, may_spill: bool) -> WriteId {
        WriteId { may_spill: may_spill && self.is_kept_in_row(), ..self }
    }

    /// Whether it has that leave.
    pub fn may_spill(self) -> bool {
        self.may_spill
    }

    /// The private key whose row remembers this write of `key`, if `key` is too busy for that. All tries have the same.
    pub fn bucket(self, key: &[u8]) -> Bytes {
        let number = u16::from_be_bytes([self.hash[0], self.hash[1]]) >> 4;
        [key, BUCKET_INFIX, format!("{number:03x}").as_bytes()].concat().into()
    }

    /// The last of all [buckets](Self::bucket) of `key`.
    pub fn last_bucket(key: &[u8]) -> Bytes {
        WriteId::named([u8::MAX; 16]).bucket(key)
    }

    /// The keys that a shard boundary at `position` would part from some of their buckets, the shortest first.
    #[doc(hidden)]
    pub fn parted_by(position: &[u8]) -> impl Iterator<Item = &[u8]> {
        let last = WriteId::last_bucket(&[]);
        (0..position.len()).filter(move |end| position[*end..] <= *last).map(|end| &position[..end])
    }

    /// Whether `key` has the form of a [bucket](Self::bucket).
    pub fn is_bucket(key: &[u8]) -> bool {
        key.len().checked_sub(BUCKET_DIGITS).is_some_and(|end| key[..end].ends_with(BUCKET_INFIX))
    }

    /// Its hash, which differs for any other write of the same key.
    pub fn bytes(self) -> [u8; 16] {
        self.hash
    }

    /// Its place in a session; `None` for an `Idempotency-Key`.
    pub fn sequence(self) -> Option<Sequence> {
        if let Scope::Session(sequence) = self.scope { Some(sequence) } else { None }
    }

    /// Whether the row of the written key remembers it, so that even a deletion leaves a row.
    pub fn is_kept_in_row(self) -> bool {
        self.sequence().is_none()
    }
}

impl Serialize for WriteId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.scope {
            _ if self.may_spill => {
                (MAY_SPILL, (self.hash, self.user_of_key(), self.keeps_results)).serialize(serializer)
            }
            Scope::User(user) => (USER_FOLLOWS, (self.hash, user, self.keeps_results)).serialize(serializer),
            _ if self.keeps_results => (KEEPS_RESULTS, (self.hash, self.sequence())).serialize(serializer),
            Scope::Anyone => self.hash.serialize(serializer),
            Scope::Session(sequence) => (SESSION_FOLLOWS, (self.hash, sequence)).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for WriteId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<WriteId, D::Error> {
        // postcard writes no length for a tuple, so the second element may be absent.
        deserializer.deserialize_tuple(2, AnyForm)
    }
}

struct AnyForm;

impl<'de> Visitor<'de> for AnyForm {
    type Value = WriteId;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the id of a write")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<WriteId, A::Error> {
        let hash = fields.next_element()?.ok_or_else(|| Error::missing_field("hash"))?;
        let missing = || Error::missing_field("sequence");
        Ok(match hash {
            SESSION_FOLLOWS => {
                let (hash, sequence) = fields.next_element()?.ok_or_else(missing)?;
                WriteId::plain(hash, Scope::Session(sequence))
            }
            KEEPS_RESULTS => {
                let (hash, sequence): (_, Option<Sequence>) = fields.next_element()?.ok_or_else(missing)?;
                WriteId::plain(hash, sequence.map_or(Scope::Anyone, Scope::Session)).keeping_results(true)
            }
            USER_FOLLOWS => {
                let (hash, user, keeps_results) = fields.next_element()?.ok_or_else(missing)?;
                WriteId::plain(hash, Scope::User(user)).keeping_results(keeps_results)
            }
            MAY_SPILL => {
                let (hash, user, keeps_results): (_, Option<u64>, _) = fields.next_element()?.ok_or_else(missing)?;
                WriteId { hash, scope: user.map_or(Scope::Anyone, Scope::User), keeps_results, may_spill: true }
            }
            _ => WriteId::plain(hash, Scope::Anyone),
        })
    }
}

/// A shard has refused a number of a session, because it may have executed that number before.
///
/// The refusal travels between nodes as the text of an invalid request, as all releases send
/// it. [`Self::parse`] recovers it, so the text must stay as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StaleNumber {
    /// The lowest number that the shard would have executed.
    pub next: u64,
}

impl StaleNumber {
    pub(super) const TEXT: &str = "client-session: this attempt changed nothing, since its number is acknowledged, expired or \
                        that of another request; the next valid number is ";
}

impl fmt::Display for StaleNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", Self::TEXT, self.next)
    }
}

/// The refusal of a write with an `Idempotency-Key` that its key cannot remember for now. It travels as the text of
/// [`Refusal::KeyIsBusy`](super::Refusal::KeyIsBusy), as all releases send it. [`Self::parse`] recovers it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BusyKey {
    /// The wait until it can.
    pub seconds: u64,
}

impl BusyKey {
    pub(super) const BEFORE: &str = "the key cannot remember this Idempotency-Key for another ";
    pub(super) const AFTER: &str =
        " s, since it has too many, or a split has parted it from them; a Client-Session has no such limit";
}

impl fmt::Display for BusyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{}", Self::BEFORE, self.seconds, Self::AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::decode;

    #[test]
    fn all_forms_of_an_id_leave_the_next_field_alone() {
        let in_session = WriteId::in_session(Sequence::new("user", b"session", 7), &"request");
        let named = [[1; 16], SESSION_FOLLOWS, KEEPS_RESULTS, USER_FOLLOWS, MAY_SPILL].map(WriteId::named);
        for id in named.into_iter().chain([in_session, named[0].of_user("user")]) {
            let ids = (id, id.keeping_results(true), id.spilling(true), id.spilling(true).keeping_results(true), 9_u8);
            assert_eq!(decode(&encode(&ids)), Ok(ids));
        }
        assert_eq!(encode(&WriteId::named([1; 16])), encode(&[1_u8; 16]), "the released form");
    }
}
