//! The persistent and wire formats of the etcd layer: rows, client messages, messages between nodes, and errors.

pub mod call;
mod error;
pub mod grpc;
pub mod proto;
pub mod rows;
pub mod schema;
mod status;
mod tools;

pub use self::{
    error::{Error, ErrorCause},
    status::{Code, Status},
    tools::fence_off_log_appliers,
};
