//! The stable, machine-readable error codes of the HTTP API.

use serde::Serialize;

/// The machine-readable cause of an error. Later releases may add codes, so use the HTTP status to tell whether the
/// request took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, strum::IntoStaticStr, strum::VariantNames)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
#[allow(missing_docs, reason = "docs/reference/http.md has the meaning of each, which a test checks")]
pub enum ErrorCode {
    Invalid,
    TooLarge,
    Unsupported,
    NotFound,
    ConditionFailed,
    SlowClient,
    StaleNumber,
    IdempotencyKeyReused,
    Unauthenticated,
    Denied,
    Starting,
    Stopping,
    NeedsVersion,
    NoMajority,
    Unavailable,
    NoProphet,
    Contended,
    Overloaded,
    NoMemory,
    DiskFull,
    ValueLost,
    Internal,
}

/// Describes the code as a string with examples, not as an enum. A client generated from a closed list would fail on a
/// code from a later release.
#[cfg(test)]
impl schemars::JsonSchema for ErrorCode {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "ErrorCode".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({
            "type": "string",
            "description": "The cause of an error. A code keeps its meaning, and later releases may add codes.",
            "examples": <Self as strum::VariantNames>::VARIANTS,
        })
    }
}
