//! The only way from a client protocol to the cluster. A [`Front`] stands for one caller: it checks the rights of each
//! request, admits it within the limits, and measures it. Its router is private, so no protocol can pass these checks.
//! Routes for administrators get a [`Viewer`], an [`Exporter`] or an [`Admin`], which only a caller with
//! that right can make.
//!
//! Invariant: bodies, answers and requests in flight are limited before they take memory, for all protocols together
//! (test `some_requests_stay_under_the_cap`).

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
