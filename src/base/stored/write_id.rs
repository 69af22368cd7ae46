//! The encoding of a write id that released builds use. Originally, an id was encoded as just its 16-byte hash. Each
//! encoding that was added later starts with a reserved 16-byte value in place of the hash. No real write has such a
//! hash, so a decoder can tell the encodings apart.

use std::fmt;

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{SeqAccess, Visitor},
};

use super::{ReleasedEncoding, next_element};
use crate::{
    tagged::HasTaggedFields,
    wire::{ConditionalWriteResult, DeduplicationScope, RecentWrite, SessionSequence, WriteId},
};

/// A reserved hash value which marks an encoded write id as belonging to a client session. It is followed by the real
/// hash and the write's position in the session.
const CLIENT_SESSION_SENTINEL: [u8; 16] = [0xff; 16];
/// A reserved value that is encoded in place of a write id's hash. It signals that the real id follows, and that the
/// shard [stores the transaction's results](WriteId::with_stored_results) for retries.
const STORED_RESULTS_SENTINEL: [u8; 16] = [0xfe; 16];
/// A reserved value that is encoded in place of a write id's hash. It signals that an `Idempotency-Key` follows that is
/// [scoped to a user](WriteId::scoped_to_user).
const USER_SCOPED_SENTINEL: [u8; 16] = [0xfd; 16];
/// A reserved value that is encoded in place of a write id's hash. It signals that the real id follows, and is an
/// `Idempotency-Key` that [may be stored in an overflow row](WriteId::with_overflow_bucket_allowed) if the row of the
/// key being written already holds too many ids.
const OVERFLOW_BUCKET_ALLOWED_SENTINEL: [u8; 16] = [0xfc; 16];
/// The sentinel hash that encodes [`RecentWrite::IdInOverflowBucket`], the marker that a key has more write ids in
/// overflow rows.
const HAS_OVERFLOW_BUCKETS_SENTINEL: [u8; 16] = [0xfb; 16];
/// A reserved value that is encoded in place of a write id's hash. It signals that the encoded write id has tagged
/// fields, which were added after the original encoding was released.
const TAGGED_FIELDS_SENTINEL: [u8; 16] = [0xfa; 16];

impl WriteId {
    /// Creates a write id from `hash`. The id is recorded in the row of the written key. A few hash values are reserved
    /// as sentinels in the on-disk encoding, so such a `hash` is replaced with zeros.
    pub(crate) fn from_hash(hash: [u8; 16]) -> WriteId {
        let is_reserved = [
            CLIENT_SESSION_SENTINEL,
            STORED_RESULTS_SENTINEL,
            USER_SCOPED_SENTINEL,
            OVERFLOW_BUCKET_ALLOWED_SENTINEL,
            HAS_OVERFLOW_BUCKETS_SENTINEL,
            TAGGED_FIELDS_SENTINEL,
        ]
        .contains(&hash);
        WriteId::with_scope(if is_reserved { [0; 16] } else { hash }, DeduplicationScope::AnyUser)
    }
}

/// A write id in the serialized form that released builds can decode. The `bool` is true if tagged fields follow the
/// id.
pub(super) struct EncodedWriteId(WriteId, bool);

impl ReleasedEncoding for WriteId {
    type EncodedForm = EncodedWriteId;

    #[inline]
    fn to_encoded_form(&self, fields_follow: bool) -> EncodedWriteId {
        EncodedWriteId(*self, fields_follow)
    }

    #[inline]
    fn from_encoded_form(EncodedWriteId(id, fields_follow): EncodedWriteId) -> Option<(WriteId, bool)> {
        Some((id, fields_follow))
    }
}

impl Serialize for EncodedWriteId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let EncodedWriteId(
            id @ WriteId { request_hash, scope, stores_txn_results, may_use_overflow_bucket, .. },
            fields_follow,
        ) = *self;
        match scope {
            _ if fields_follow => {
                (TAGGED_FIELDS_SENTINEL, (request_hash, scope, stores_txn_results, may_use_overflow_bucket))
                    .serialize(serializer)
            }
            _ if may_use_overflow_bucket => {
                (OVERFLOW_BUCKET_ALLOWED_SENTINEL, (request_hash, id.user_hash(), stores_txn_results))
                    .serialize(serializer)
            }
            DeduplicationScope::User(user) => {
                (USER_SCOPED_SENTINEL, (request_hash, user, stores_txn_results)).serialize(serializer)
            }
            _ if stores_txn_results => {
                (STORED_RESULTS_SENTINEL, (request_hash, id.session_sequence())).serialize(serializer)
            }
            DeduplicationScope::AnyUser => request_hash.serialize(serializer),
            DeduplicationScope::Session(sequence) => {
                (CLIENT_SESSION_SENTINEL, (request_hash, sequence)).serialize(serializer)
            }
        }
    }
}

impl<'de> Deserialize<'de> for EncodedWriteId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<EncodedWriteId, D::Error> {
        // Decode a tuple of up to two elements. postcard stores no length for a tuple, so the visitor can stop after
        // the first element if the id has no second one.
        deserializer.deserialize_tuple(2, WriteIdVisitor)
    }
}

struct WriteIdVisitor;

impl<'de> Visitor<'de> for WriteIdVisitor {
    type Value = EncodedWriteId;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the id of a write")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<EncodedWriteId, A::Error> {
        let first = next_element(&mut parts)?;
        let (request_hash, scope, stores_txn_results, may_use_overflow_bucket) = match first {
            CLIENT_SESSION_SENTINEL => {
                let (request_hash, sequence) = next_element(&mut parts)?;
                (request_hash, DeduplicationScope::Session(sequence), false, false)
            }
            STORED_RESULTS_SENTINEL => {
                let (request_hash, sequence): (_, Option<SessionSequence>) = next_element(&mut parts)?;
                (request_hash, sequence.map_or(DeduplicationScope::AnyUser, DeduplicationScope::Session), true, false)
            }
            USER_SCOPED_SENTINEL => {
                let (request_hash, user, stores_txn_results) = next_element(&mut parts)?;
                (request_hash, DeduplicationScope::User(user), stores_txn_results, false)
            }
            OVERFLOW_BUCKET_ALLOWED_SENTINEL => {
                let (request_hash, user, stores_txn_results): (_, Option<u64>, _) = next_element(&mut parts)?;
                (
                    request_hash,
                    user.map_or(DeduplicationScope::AnyUser, DeduplicationScope::User),
                    stores_txn_results,
                    true,
                )
            }
            TAGGED_FIELDS_SENTINEL => next_element(&mut parts)?,
            request_hash => (request_hash, DeduplicationScope::AnyUser, false, false),
        };
        Ok(EncodedWriteId(
            WriteId {
                request_hash,
                scope,
                stores_txn_results,
                may_use_overflow_bucket,
                ..WriteId::with_default_fields()
            },
            first == TAGGED_FIELDS_SENTINEL,
        ))
    }
}

impl Serialize for RecentWrite {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let write = match *self {
            RecentWrite::IdAndResult(id, result) => (id, result),
            RecentWrite::IdInOverflowBucket => (
                WriteId::with_scope(HAS_OVERFLOW_BUCKETS_SENTINEL, DeduplicationScope::AnyUser),
                ConditionalWriteResult { is_applied: false, version: None },
            ),
        };
        write.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for RecentWrite {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<RecentWrite, D::Error> {
        let (id, result): (WriteId, ConditionalWriteResult) = Deserialize::deserialize(deserializer)?;
        Ok(if id.request_hash == HAS_OVERFLOW_BUCKETS_SENTINEL {
            RecentWrite::IdInOverflowBucket
        } else {
            RecentWrite::IdAndResult(id, result)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{decode, encode};

    #[test]
    fn write_id_with_a_reserved_hash_still_round_trips() {
        for hash in [
            CLIENT_SESSION_SENTINEL,
            STORED_RESULTS_SENTINEL,
            USER_SCOPED_SENTINEL,
            OVERFLOW_BUCKET_ALLOWED_SENTINEL,
            HAS_OVERFLOW_BUCKETS_SENTINEL,
            TAGGED_FIELDS_SENTINEL,
        ] {
            let write = (
                RecentWrite::IdAndResult(
                    WriteId::from_hash(hash),
                    ConditionalWriteResult { is_applied: true, version: None },
                ),
                9_u8,
            );
            assert_eq!(decode(&encode(&write)), Ok(write));
        }
    }
}
