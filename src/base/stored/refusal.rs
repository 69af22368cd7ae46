//! The released encoding of a refusal: one enum variant for each original cause, most with a message. All later causes
//! share the variant `Any`.

use serde::{Deserialize, Serialize};

use super::ReleasedEncoding;
use crate::{
    types::{ShardId, ShardRoute},
    wire::{Refusal, RefusalCause as Cause},
};

/// The released encoding of a refusal. postcard numbers variants by position, so their order must not change.
#[derive(Serialize, Deserialize)]
pub(super) enum Form {
    NotLeader(Box<ShardRoute>),
    StaleEpoch(Vec<ShardRoute>),
    NoSuchShard(ShardId),
    Overloaded(String),
    Unavailable(String),
    Invalid(String),
    Panicked(String),
    KeyIsBusy(String),
    Locked,
    Lost(String),
    /// A refusal with any cause: the cause, the message, and whether tagged fields follow.
    Any(Cause, String, bool),
}

impl ReleasedEncoding for Refusal {
    type Form = Form;

    fn to_form(&self, fields_follow: bool) -> Form {
        let text = self.text.clone();
        match self.cause.clone() {
            cause if fields_follow => Form::Any(cause, text, true),
            Cause::NotLeader(route) => Form::NotLeader(route),
            Cause::StaleEpoch(routes) => Form::StaleEpoch(routes),
            Cause::NoSuchShard(shard) => Form::NoSuchShard(shard),
            Cause::Overloaded => Form::Overloaded(text),
            Cause::Unavailable => Form::Unavailable(text),
            Cause::Invalid => Form::Invalid(text),
            Cause::Panicked => Form::Panicked(text),
            Cause::KeyIsBusy(None) => Form::KeyIsBusy(text),
            Cause::Locked => Form::Locked,
            Cause::ValueLost => Form::Lost(text),
            cause => Form::Any(cause, text, false),
        }
    }

    fn from_form(form: Form) -> Option<(Refusal, bool)> {
        let refusal = match form {
            Form::NotLeader(route) => Cause::NotLeader(route).into(),
            Form::StaleEpoch(routes) => Cause::StaleEpoch(routes).into(),
            Form::NoSuchShard(shard) => Cause::NoSuchShard(shard).into(),
            Form::Overloaded(text) => Refusal::new(Cause::Overloaded, text),
            Form::Unavailable(text) => Refusal::new(Cause::Unavailable, text),
            Form::Invalid(text) => Refusal::new(Cause::Invalid, text),
            Form::Panicked(text) => Refusal::new(Cause::Panicked, text),
            Form::KeyIsBusy(text) => Refusal::new(Cause::KeyIsBusy(None), text),
            Form::Locked => Cause::Locked.into(),
            Form::Lost(text) => Refusal::new(Cause::ValueLost, text),
            Form::Any(cause, text, fields_follow) => return Some((Refusal::new(cause, text), fields_follow)),
        };
        Some((refusal, false))
    }
}
