//! How a shard recognises the retry of a write: by an `Idempotency-Key`, or by a number in a client session.

use std::{fmt, num::NonZeroU64};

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

/// The id of a write and its retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteId {
    /// Of the request, and of the name or number that its client gave it.
    hash: [u8; 16],
    scope: Scope,
    keeps_results: bool,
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
    /// The id with this hash, which the written key remembers.
    pub(super) fn named(hash: [u8; 16]) -> WriteId {
        let hash = if matches!(hash, SESSION_FOLLOWS | KEEPS_RESULTS | USER_FOLLOWS) { [0; 16] } else { hash };
        WriteId { hash, scope: Scope::Anyone, keeps_results: false }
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
        WriteId { hash, scope: Scope::Session(sequence), keeps_results: false }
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
                WriteId { hash, scope: Scope::Session(sequence), keeps_results: false }
            }
            KEEPS_RESULTS => {
                let (hash, sequence): (_, Option<Sequence>) = fields.next_element()?.ok_or_else(missing)?;
                WriteId { hash, scope: sequence.map_or(Scope::Anyone, Scope::Session), keeps_results: true }
            }
            USER_FOLLOWS => {
                let (hash, user, keeps_results) = fields.next_element()?.ok_or_else(missing)?;
                WriteId { hash, scope: Scope::User(user), keeps_results }
            }
            _ => WriteId { hash, scope: Scope::Anyone, keeps_results: false },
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::decode;

    #[test]
    fn all_forms_of_an_id_leave_the_next_field_alone() {
        let in_session = WriteId::in_session(Sequence::new("user", b"session", 7), &"request");
        let named = [[1; 16], SESSION_FOLLOWS, KEEPS_RESULTS, USER_FOLLOWS].map(WriteId::named);
        for id in named.into_iter().chain([in_session, named[0].of_user("user")]) {
            let ids = (id, id.keeping_results(true), 9_u8);
            assert_eq!(decode(&encode(&ids)), Ok(ids));
        }
        assert_eq!(encode(&WriteId::named([1; 16])), encode(&[1_u8; 16]), "the released form");
    }
}
