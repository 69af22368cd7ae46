//! The v3 API of etcd.
#![allow(dead_code)]
pub mod client;
mod grpc;
pub mod proto;
pub mod rows;
mod schema;
mod status;

pub use grpc::{Socket, Spawner};
pub use prost::Message;
pub use status::{Code, Status};
