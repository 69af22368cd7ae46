//! Real processes of the server on the loopback: whole clusters, and what a user may do wrong.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a test runs on the real world")]

mod backups;
mod bad_input;
mod bodies;
mod certificates;
mod conditions;
mod configured;
mod ctl;
mod cuts;
mod demo;
mod disasters;
mod failover;
mod files;
mod format6;
mod full_disk;
mod headers;
mod limits;
mod logs;
mod long_values;
mod members;
mod memory;
mod memory_cap;
mod merges;
mod metrics;
mod openapi;
mod operators;
mod outdated;
mod preflight;
mod program_failures;
mod programs;
mod protected;
mod ranges;
mod redis;
mod redis_failover;
mod redis_limits;
mod redis_replies;
mod releases;
mod security;
mod sessions;
mod settings;
#[path = "../support/skipped.rs"]
mod skipped;
mod splits;
mod starting;
mod status;
mod stores;
mod story;
mod strangers;
mod support;
mod tasks;
mod transactions;
mod transport;
mod users;
mod watch_http;
mod watches;
