//! The ids by which a shard recognises a retried write: an `Idempotency-Key`, or a sequence number in a client session.

use std::num::NonZeroU64;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::encode;
use crate::tagged::HasTaggedFields;

/// The separator between a key and the bucket number in the key of an overflow bucket (an extra row for the key's write
/// ids). A shard cannot be split between a key and its buckets, so other keys should not sort between them. The leading
/// zeros prevent that, even for a key that extends this one with a small binary number, as tuple encodings do.
const BUCKET_KEY_SEPARATOR: &[u8] = b"\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0!ids.";
/// The number of hexadecimal digits that number the overflow buckets of a key.
const BUCKET_NUMBER_HEX_DIGITS: usize = 3;

/// The id that a write shares with its retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteId {
    /// A hash of the request, and of the name or sequence number that the client gave it.
    pub(crate) request_hash: [u8; 16],
    pub(crate) scope: DeduplicationScope,
    /// Whether the shard stores the transaction's results for retries. See [`Self::with_stored_results`].
    pub(crate) stores_txn_results: bool,
    /// Whether the id may be stored in an extra row when the written key's own row holds too many ids. See
    /// [`Self::with_overflow_bucket_allowed`].
    pub(crate) may_use_overflow_bucket: bool,
    /// A hash of only the `Idempotency-Key` header, with which a shard detects that a different write reuses that key.
    /// See [`Self::with_idempotency_key`].
    pub(crate) idempotency_key_hash: Option<[u8; 8]>,
}

crate::tagged_fields!(WriteId { untagged: [request_hash, scope, stores_txn_results, may_use_overflow_bucket], 2 => idempotency_key_hash });

/// Determines which writes can count as retries of each other: those of any user, of one user, or of one client
/// session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DeduplicationScope {
    /// The write id comes from an `Idempotency-Key` header, and matches retries regardless of which user sends them.
    #[default]
    AnyUser,
    /// The write is identified by an `Idempotency-Key` header, which is private to one user. Holds the hash of that
    /// user's name.
    User(u64),
    /// The write is identified by its client session, and by its sequence number in that session.
    Session(SessionSequence),
}

/// The position of a write in a client session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionSequence {
    /// A hash of the user's name, which keeps users from accessing each other's sessions.
    pub user: u64,
    /// A hash of the session's name.
    pub session: NonZeroU64,
    /// The sequence number, which increases with each write in the session. By sending it, the client declares that it
    /// will not retry any write with a lower number.
    pub number: u64,
}

impl SessionSequence {
    /// Creates the position of the write with sequence number `number` in the client session that `user` has named
    /// `session`.
    pub fn new(user: &str, session: &[u8], number: u64) -> SessionSequence {
        let session = NonZeroU64::new(xxh3_64(session)).unwrap_or(NonZeroU64::MIN);
        SessionSequence { user: xxh3_64(user.as_bytes()), session, number }
    }

    /// Returns a copy with the user replaced by the anonymous one. A node attributes writes to that user if it knows no
    /// users or requires no tokens.
    pub fn with_anonymous_user(self) -> SessionSequence {
        SessionSequence { user: xxh3_64(b""), ..self }
    }
}

impl WriteId {
    /// The number of bytes by which the key of an overflow bucket (an extra row for write ids) is longer than the key
    /// that it belongs to.
    pub const OVERFLOW_KEY_SUFFIX_BYTES: usize = BUCKET_KEY_SEPARATOR.len() + BUCKET_NUMBER_HEX_DIGITS;

    #[inline]
    pub(crate) fn with_scope(request_hash: [u8; 16], scope: DeduplicationScope) -> WriteId {
        WriteId { request_hash, scope, ..WriteId::with_default_fields() }
    }

    /// Ties this `Idempotency-Key` write id to `user`, so that it does not match the writes of other users. An id from
    /// a client session already has a user and is returned unchanged. The id's hash stays the same, so that
    /// [`Self::is_same_write`] still matches an attempt of the same write that was made without a user.
    pub fn scoped_to_user(self, user: &str) -> WriteId {
        match self.scope {
            DeduplicationScope::AnyUser => {
                WriteId { scope: DeduplicationScope::User(xxh3_64(user.as_bytes())), ..self }
            }
            DeduplicationScope::User(_) | DeduplicationScope::Session(_) => self,
        }
    }

    /// Returns the hash of the user name passed to [`Self::scoped_to_user`], if the id is scoped to a user.
    pub fn user_hash(self) -> Option<u64> {
        if let DeduplicationScope::User(user) = self.scope { Some(user) } else { None }
    }

    /// Returns whether two `Idempotency-Key` ids are attempts of the same write. An attempt without a user matches any
    /// user. An attempt lacks its user if the node that received it requires no tokens, or has not yet learned of the
    /// first user or of the cluster version.
    pub fn is_same_write(self, other: WriteId) -> bool {
        self.request_hash == other.request_hash && self.may_have_same_user(other)
    }

    /// Returns whether two ids belong to different requests with the same `Idempotency-Key`.
    pub fn conflicts_with(self, other: WriteId) -> bool {
        self.has_idempotency_key_hash()
            && self.idempotency_key_hash == other.idempotency_key_hash
            && self.request_hash != other.request_hash
            && self.may_have_same_user(other)
    }

    /// Returns whether the two ids have the same user, or at least one has no user.
    fn may_have_same_user(self, other: WriteId) -> bool {
        self.user_hash().zip(other.user_hash()).is_none_or(|(own, other)| own == other)
    }

    /// Adds a hash of the `Idempotency-Key` that this id was derived from, so that a shard can reject a different
    /// request that reuses the key. Requires [`crate::types::ClusterVersion::RELEASE_0_2_0`].
    pub fn with_idempotency_key(self, name: &[u8]) -> WriteId {
        WriteId { idempotency_key_hash: Some(xxh3_64(name).to_be_bytes()), ..self }
    }

    /// Returns this id without the hash of its `Idempotency-Key`, which is the form that earlier cluster versions use.
    pub fn without_idempotency_key(self) -> WriteId {
        WriteId { idempotency_key_hash: None, ..self }
    }

    /// Returns whether the id includes the hash of its `Idempotency-Key`, as added by [`Self::with_idempotency_key`].
    pub fn has_idempotency_key_hash(self) -> bool {
        self.idempotency_key_hash.is_some()
    }

    /// Creates the id of `request` at the given position in a client session. The shard tracks such ids per session.
    pub fn from_session_sequence(sequence: SessionSequence, request: &impl Serialize) -> WriteId {
        // Hash without the user: two nodes may disagree about a client's user, but a retry must get the same hash.
        let hash = xxh3_128(&encode(&(sequence.with_anonymous_user(), request))).to_be_bytes();
        WriteId::with_scope(hash, DeduplicationScope::Session(sequence))
    }

    /// Sets whether the shard must store the results of the [`super::TxnOp::Run`] with this id, to return them to a
    /// retry. This depends on the cluster version, which a store that has just started does not know, so the
    /// coordinator decides.
    pub fn with_stored_results(self, stores_txn_results: bool) -> WriteId {
        WriteId { stores_txn_results, ..self }
    }

    /// Returns whether the shard must store the transaction's results for retries.
    pub fn stores_txn_results(self) -> bool {
        self.stores_txn_results
    }

    /// Sets whether the id may be stored in an overflow [bucket](Self::overflow_bucket_key) when the written key's own
    /// row holds too many ids. Has no effect on an id in a client session, which is not stored with the key.
    pub fn with_overflow_bucket_allowed(self, is_allowed: bool) -> WriteId {
        WriteId { may_use_overflow_bucket: is_allowed && self.is_stored_in_key_row(), ..self }
    }

    /// Returns whether the id may be stored in an overflow [bucket](Self::overflow_bucket_key).
    pub fn may_use_overflow_bucket(self) -> bool {
        self.may_use_overflow_bucket
    }

    /// Returns the key of the overflow bucket for this id: an internal row that records writes to `key` when the key's
    /// own row holds too many ids.
    ///
    /// The hash of the `Idempotency-Key` selects the bucket, so that a different request with the same
    /// `Idempotency-Key` finds the first request's id and is rejected. If the id lacks that hash, the hash of the
    /// request selects the bucket.
    pub fn overflow_bucket_key(self, key: &[u8]) -> Bytes {
        let hash = self.idempotency_key_hash.as_ref().map_or(&self.request_hash[..], |name| name);
        let number = u16::from_be_bytes([hash[0], hash[1]]) >> 4;
        [key, BUCKET_KEY_SEPARATOR, format!("{number:03x}").as_bytes()].concat().into()
    }

    /// Returns the row key of the last overflow [bucket](Self::overflow_bucket_key) of `key`, in sort order. Overflow
    /// buckets are extra rows that hold a key's write ids.
    pub fn last_overflow_bucket_key(key: &[u8]) -> Bytes {
        WriteId::with_scope([u8::MAX; 16], DeduplicationScope::AnyUser).overflow_bucket_key(key)
    }

    /// Returns the keys that a shard boundary at `position` would separate from some of their overflow buckets (extra
    /// rows for their write ids). These keys are prefixes of `position`, and the shortest comes first.
    #[doc(hidden)]
    pub fn keys_separated_from_buckets_at(position: &[u8]) -> impl Iterator<Item = &[u8]> {
        let last = WriteId::last_overflow_bucket_key(&[]);
        (0..position.len()).filter(move |end| position[*end..] <= *last).map(|end| &position[..end])
    }

    /// Returns whether `key` has the form of an overflow [bucket](Self::overflow_bucket_key)'s key.
    pub fn is_overflow_bucket_key(key: &[u8]) -> bool {
        key.len().checked_sub(BUCKET_NUMBER_HEX_DIGITS).is_some_and(|end| key[..end].ends_with(BUCKET_KEY_SEPARATOR))
    }

    /// Returns the id's hash, which differs from that of any other write to the same key.
    pub fn request_hash(self) -> [u8; 16] {
        self.request_hash
    }

    /// Returns the write's position in its client session, or `None` for an `Idempotency-Key`.
    pub fn session_sequence(self) -> Option<SessionSequence> {
        if let DeduplicationScope::Session(sequence) = self.scope { Some(sequence) } else { None }
    }

    /// Returns whether this write id is recorded in the row of the written key, rather than in a client session. If so,
    /// even a delete leaves a row behind, which holds the id.
    pub fn is_stored_in_key_row(self) -> bool {
        self.session_sequence().is_none()
    }
}
