//! How a shard recognises the retry of a write: by an `Idempotency-Key`, or by a number in a client session.

use std::num::NonZeroU64;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::encode;
use crate::tagged::Tagged;

/// Stands between a key and the number of its bucket. The zeros keep other keys from sorting between the two, also
/// tuples whose next part is a small binary number. No shard can be split among such keys.
const BUCKET_INFIX: &[u8] = b"\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0!ids.";
/// The hexadecimal digits of that number.
const BUCKET_DIGITS: usize = 3;

/// The id of a write and its retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteId {
    /// Of the request, and of the name or number that its client gave it.
    pub(crate) hash: [u8; 16],
    pub(crate) scope: Scope,
    /// See [`Self::keeping_results`].
    pub(crate) keeps_results: bool,
    /// See [`Self::spilling`].
    pub(crate) may_spill: bool,
    /// A hash of the `Idempotency-Key` alone, see [`Self::with_name`].
    pub(crate) name: Option<[u8; 8]>,
}

crate::tagged_fields!(WriteId { untagged: [hash, scope, keeps_results, may_spill], 2 => name });

/// Whose retries an id recognises.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Scope {
    /// An `Idempotency-Key` without a user.
    #[default]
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
    /// The key of a bucket is so many bytes longer than the key that it belongs to.
    pub const BUCKET_BYTES: usize = BUCKET_INFIX.len() + BUCKET_DIGITS;

    #[inline]
    pub(crate) fn plain(hash: [u8; 16], scope: Scope) -> WriteId {
        WriteId { hash, scope, ..WriteId::blank() }
    }

    /// This `Idempotency-Key` as that of `user`. The id of a session has its user already. The hash stays, so that
    /// [`Self::is_same_write`] finds a try without a user.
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
        self.hash == other.hash && self.may_share_user(other)
    }

    /// Whether two ids belong to different requests with the same `Idempotency-Key`.
    pub fn conflicts_with(self, other: WriteId) -> bool {
        self.has_name() && self.name == other.name && self.hash != other.hash && self.may_share_user(other)
    }

    fn may_share_user(self, other: WriteId) -> bool {
        self.user_of_key().zip(other.user_of_key()).is_none_or(|(own, other)| own == other)
    }

    /// Adds the `Idempotency-Key` that this id was made from, so that a shard can refuse another request with that
    /// key. Needs [`crate::types::ClusterVersion::SAFE_DEFAULTS`].
    pub fn with_name(self, name: &[u8]) -> WriteId {
        WriteId { name: Some(xxh3_64(name).to_be_bytes()), ..self }
    }

    /// This id as earlier cluster versions have it.
    pub fn without_name(self) -> WriteId {
        WriteId { name: None, ..self }
    }

    /// Whether it was made [with a name](Self::with_name).
    pub fn has_name(self) -> bool {
        self.name.is_some()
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

    /// This id, with or without the leave to keep it in a [bucket](Self::bucket). The id of a session needs none.
    pub fn spilling(self, may_spill: bool) -> WriteId {
        WriteId { may_spill: may_spill && self.is_kept_in_row(), ..self }
    }

    /// Whether it has that leave.
    pub fn may_spill(self) -> bool {
        self.may_spill
    }

    /// The private key whose row remembers this write of `key`, if `key` is too busy for that. The name chooses it,
    /// so that a changed request meets the first one. Without a name the hash of the request chooses it.
    pub fn bucket(self, key: &[u8]) -> Bytes {
        let hash = self.name.as_ref().map_or(&self.hash[..], |name| name);
        let number = u16::from_be_bytes([hash[0], hash[1]]) >> 4;
        [key, BUCKET_INFIX, format!("{number:03x}").as_bytes()].concat().into()
    }

    /// The last of all [buckets](Self::bucket) of `key`.
    pub fn last_bucket(key: &[u8]) -> Bytes {
        WriteId::plain([u8::MAX; 16], Scope::Anyone).bucket(key)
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
