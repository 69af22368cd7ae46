//! The bytes that outlive a process: rows, the messages of clients and of nodes, and errors.

pub mod call;
mod error;
pub mod grpc;
pub mod proto;
pub mod rows;
pub mod schema;
mod status;
mod tools;

pub use self::{
    error::{Cause, Error},
    status::{Code, Status},
    tools::fence_appliers,
};
