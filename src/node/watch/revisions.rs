//! Sentinel revisions in a watch's resume token.

/// Sentinel revision in a resume token for keys that the user could not read when the watch began. No change has a
/// higher revision, so they produce no events.
pub(super) const UNWATCHED_REVISION: u64 = u64::MAX;
/// A sentinel revision in a resume token, for keys whose last delivered revision is unknown. No shard ever reaches this
/// revision, so a watcher that resumes from it receives a `read-again` event, which tells the client that it may have
/// missed changes.
pub(super) const UNKNOWN_POSITION_REVISION: u64 = UNWATCHED_REVISION - 1;
