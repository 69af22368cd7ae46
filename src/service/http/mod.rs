//! HTTP: the API, the port for monitoring, and Prophet's client URL. [`crate::port`] has their connections.
//!
//! Invariants:
//! - each answer to a data request says whether it is done, did not happen, or may have happened (check L,
//!   check `answer`);
//! - each part of a request that would change its meaning is obeyed or refused
//!   (test `writes_refuse_headers_that_they_cannot_obey`);
//! - views of the cluster are limited here, bodies and the other answers by [`crate::front`]
//!   (test `long_heads_and_open_consoles_are_bounded`).

mod admission;
mod answers;
mod api;
mod authorized;
mod batch;
mod bodies;
mod console;
mod cuts;
mod discovery;
mod error;
mod escaped;
mod event_source;
pub mod export;
mod export_changes;
mod json_keys;
pub mod kv;
mod monitor;
mod operate;
mod parse;
mod ranges;
mod recovery;
mod request;
mod restored;
mod routing;
pub mod rows;
mod samples;
mod scan;
mod settings;
mod stream;
mod timeline;
mod top;
mod txn;
mod upgrade;
mod users;
mod verify;
mod views;
mod write;

pub(crate) use api::serve;
pub use discovery::discovery;
pub use error::ApiError;
pub(crate) use monitor::monitor;

pub use crate::client::http as client;
