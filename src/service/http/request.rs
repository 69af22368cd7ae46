//! The parts of a request beside its path. Each that has a meaning is obeyed or refused, as RFC 9110 describes it.

pub(super) mod batch;
pub(super) mod conditions;
pub(super) mod head;
pub(super) mod json;
pub(super) mod keys;
pub(super) mod program;
pub(super) mod ranges;
pub(super) mod session;
pub(super) mod unknown;
