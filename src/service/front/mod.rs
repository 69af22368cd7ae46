//! The gateway, which is the only path from a client protocol to the cluster. A [`Front`] acts for one caller: it
//! checks the permissions of each request, enforces limits and records metrics. The gateway's router is private, so no
//! protocol can bypass these checks. Administrative routes use a [`Viewer`], an [`Exporter`] or an [`Admin`], which
//! only a caller with the matching permission can create.
//!
//! Invariant: request bodies, responses and requests in flight are limited before they take memory, across all
//! protocols (test `some_requests_stay_under_the_cap`).

mod admin;
mod audit;
mod clients;
mod cuts;
mod exporter;
mod hint;
mod layer;
mod login;
mod measure;
mod moment;
mod node;
mod requests;
mod reservation;
mod reserved;
mod scans;
mod stretches;
mod subject;
mod txn;
mod users;
mod viewer;

pub(crate) use admin::Admin;
pub(crate) use exporter::Exporter;
pub(crate) use login::FirstUsers;
pub(crate) use moment::Sieve;
pub(crate) use requests::Services;
pub use requests::{Front, InFlight, Overloaded};
pub use txn::LockedKeys;
pub(crate) use viewer::Viewer;

pub use crate::{
    access::{Access, Caller, Token, hash_digits},
    budget::{COUNTED_BYTES_MIN, Full},
};
