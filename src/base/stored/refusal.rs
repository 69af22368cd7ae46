//! The released encoding of a refusal: one enum variant for each original cause, most with a message. All later causes
//! share the variant `WithExplicitCause`.

use serde::{Deserialize, Serialize};

use super::ReleasedEncoding;
use crate::{
    types::{ShardId, ShardRoute},
    wire::{Refusal, RefusalCause as Cause},
};

/// The encoding of a refusal that released builds can read. postcard numbers variants by position, so their order must
/// not change.
#[derive(Serialize, Deserialize)]
pub(super) enum EncodedRefusal {
    NotLeader(Box<ShardRoute>),
    StaleEpoch(Vec<ShardRoute>),
    NoSuchShard(ShardId),
    Overloaded(String),
    Unavailable(String),
    Invalid(String),
    Panicked(String),
    KeyIsBusy(String),
    Locked,
    ValueLost(String),
    /// A refusal that states its cause in a field, rather than implying it by its variant. Holds the cause, the
    /// message, and whether tagged fields follow this value in the encoding.
    WithExplicitCause(Cause, String, bool),
}

impl ReleasedEncoding for Refusal {
    type EncodedForm = EncodedRefusal;

    fn to_encoded_form(&self, fields_follow: bool) -> EncodedRefusal {
        let text = self.text.clone();
        match self.cause.clone() {
            cause if fields_follow => EncodedRefusal::WithExplicitCause(cause, text, true),
            Cause::NotLeader(route) => EncodedRefusal::NotLeader(route),
            Cause::StaleEpoch(routes) => EncodedRefusal::StaleEpoch(routes),
            Cause::NoSuchShard(shard) => EncodedRefusal::NoSuchShard(shard),
            Cause::Overloaded => EncodedRefusal::Overloaded(text),
            Cause::Unavailable => EncodedRefusal::Unavailable(text),
            Cause::Invalid => EncodedRefusal::Invalid(text),
            Cause::Panicked => EncodedRefusal::Panicked(text),
            Cause::KeyIsBusy(None) => EncodedRefusal::KeyIsBusy(text),
            Cause::Locked => EncodedRefusal::Locked,
            Cause::ValueLost => EncodedRefusal::ValueLost(text),
            cause => EncodedRefusal::WithExplicitCause(cause, text, false),
        }
    }

    fn from_encoded_form(form: EncodedRefusal) -> Option<(Refusal, bool)> {
        let refusal = match form {
            EncodedRefusal::NotLeader(route) => Cause::NotLeader(route).into(),
            EncodedRefusal::StaleEpoch(routes) => Cause::StaleEpoch(routes).into(),
            EncodedRefusal::NoSuchShard(shard) => Cause::NoSuchShard(shard).into(),
            EncodedRefusal::Overloaded(text) => Refusal::new(Cause::Overloaded, text),
            EncodedRefusal::Unavailable(text) => Refusal::new(Cause::Unavailable, text),
            EncodedRefusal::Invalid(text) => Refusal::new(Cause::Invalid, text),
            EncodedRefusal::Panicked(text) => Refusal::new(Cause::Panicked, text),
            EncodedRefusal::KeyIsBusy(text) => Refusal::new(Cause::KeyIsBusy(None), text),
            EncodedRefusal::Locked => Cause::Locked.into(),
            EncodedRefusal::ValueLost(text) => Refusal::new(Cause::ValueLost, text),
            EncodedRefusal::WithExplicitCause(cause, text, fields_follow) => {
                return Some((Refusal::new(cause, text), fields_follow));
            }
        };
        Some((refusal, false))
    }
}
