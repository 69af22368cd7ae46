//! The sentence by which a backup recognises a lost value.

/// Stands in each refusal for a value that no replica can read.
pub const VALUE_LOST: &str = "is damaged on all its replicas";

/// Whether an error is for a lost value. The quoted key may have any words, so only those after it count.
pub fn is_value_lost(error: &str) -> bool {
    error.rsplit_once('"').is_some_and(|(_, rest)| rest.contains(VALUE_LOST))
}
