//! Requests for ranges of keys.
