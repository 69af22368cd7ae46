//! Checks the histories of Jepsen-style tests. The crate needs neither MatrixKV nor its simulator, so a test of any
//! store can call it. `sim/checker/README.md` describes the formats and the models.
//!
//! A test records an event when a client sends a request, and another when the client knows the result:
//!
//! ```
//! use matrixkv_checker::{
//!     history::{Event, EventType, Function, Value},
//!     linear::{self, Budget, Verdict},
//! };
//!
//! let event = |process, event_type, f, value: Option<&str>| {
//!     let value = Value::Text(value.map(String::from));
//!     Event { process, event_type, f, key: "x".into(), value, time: 0, node: None }
//! };
//! let history = [
//!     event(1, EventType::Invoke, Function::Set, Some("new")),
//!     event(1, EventType::Ok, Function::Set, Some("new")),
//!     event(2, EventType::Invoke, Function::Get, None),
//!     event(2, EventType::Ok, Function::Get, None),
//! ];
//! let verdict = linear::check(&history, Budget::default());
//! assert!(matches!(verdict, Verdict::Violation { .. }), "the read missed the write: {verdict}");
//! ```
//!
//! [`judge`] takes a file or a text in any format, of any workload.

pub mod card;
mod edn;
mod events;
mod hash;
pub mod judge;
pub mod junit;
pub mod linear;
mod models;
mod source;
// A symlink to the server's text file reader, so that the checker and the server accept the same encodings.
#[doc(hidden)]
pub mod text;
mod timeline;
pub mod transactions;
#[doc(hidden)]
pub mod xml;

/// The history of a run, which `sim/checker/README.md` describes: its events and operations, and their files.
pub mod history {
    pub use crate::{
        events::*,
        linear::{
            event_files::{HistoryWriter, read, read_events as read_file},
            write_events as write_file,
        },
    };
}
