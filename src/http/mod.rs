//! HTTP: the API, and Prophet's client URL. hyper runs over the Env's byte streams, so that the simulator uses it too.
//!
//! Invariants:
//! - each answer to a data request says whether it is done, did not happen, or may have happened;
//! - headers are limited before they take memory, and all else by [`crate::front`];
//! - hyper uses the Env's clock.

mod answers;
mod api;
mod authorized;
mod bodies;
mod console;
mod discovery;
pub mod export;
pub mod kv;
mod operate;
mod parse;
mod recovery;
mod routing;
pub mod rows;
mod serve;
mod settings;
mod timer;
mod users;

pub use api::Api;
pub use discovery::discovery;
pub use parse::ApiError;
pub use serve::serve;

pub use crate::client::http as client;
