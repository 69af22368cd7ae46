//! The gateway, which is the only path from a client protocol to the cluster. A [`Gateway`] acts for one caller: it
//! checks the permissions of each request, enforces limits and records metrics. The gateway's router is private, so no
//! protocol can bypass these checks. Administrative routes use a [`ViewerGateway`], an [`Exporter`] or an
//! [`AdminGateway`], which only a caller with the matching permission can create.
//!
//! Invariant: request bodies, responses and requests in flight are limited before they take memory, across all
//! protocols (test `some_requests_stay_under_the_cap`).

mod admin;
mod atomic_scan;
mod audit;
mod clients;
mod command_groups;
mod consistent_snapshots;
mod exporter;
mod hint;
mod key_and_size;
mod layer;
mod login;
mod measure;
mod node;
mod requests;
mod reservation;
mod reserved;
mod scans;
mod txn;
mod users;
mod viewer;

pub use admin::AdminGateway;
pub use atomic_scan::KeyFilter;
pub use exporter::Exporter;
pub use login::UserSyncResult;
pub(crate) use requests::ClientServices;
pub use requests::{Gateway, InFlightRequestGuard, OverloadError};
pub use txn::LockedKeys;
pub use viewer::ViewerGateway;

pub use crate::{
    access::{AccessControl, Caller, Token},
    budget::{CHARGED_RESPONSE_BYTES_MIN, PoolExhausted},
};
