//! Revisions with a special meaning in a token.

/// The revision of keys that the user could not read when the watch began. No change is later.
pub(super) const UNWATCHED: u64 = u64::MAX;
/// The revision of keys whose position is unknown. No shard has it, so a watcher that resumes there must read again.
pub(super) const LOST: u64 = UNWATCHED - 1;
