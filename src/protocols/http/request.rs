//! Parsers for a request's headers, parameters and body. Anything that affects the meaning of a request is either
//! honoured as RFC 9110 describes, or rejected.

pub(super) mod batch;
pub(super) mod conditions;
pub(super) mod head;
pub(super) mod ignored_params;
pub(super) mod json;
pub(super) mod keys;
pub(super) mod program;
pub(super) mod ranges;
pub(super) mod session;
