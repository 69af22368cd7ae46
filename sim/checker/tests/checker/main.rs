//! The checker as another crate meets it.

mod linear;
mod package;
#[path = "../../../../tests/support/skipped.rs"]
mod skipped;
