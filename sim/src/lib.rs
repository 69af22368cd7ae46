//! The seeded simulator of MatrixKV: whole clusters (Prophet, stores, clients) from one seed, with the server's own
//! code. `docs/simulation.md` describes its use, and how to read a failure.

pub mod chaos;
pub mod check;
pub mod cluster;
pub mod explore;
pub mod fault;
pub mod foreign;
pub mod history;
pub mod invariant;
pub mod junit;
pub mod knobs;
pub mod linear;
pub mod mutants;
pub mod nemesis;
pub mod plan;
pub mod prophet;
pub mod record;
pub mod replay;
pub mod run;
pub mod script;
pub mod show;
pub mod shrink;
mod span;
pub mod steer;
pub mod story;
pub mod sweep;
pub mod target;
pub mod transactions;
pub mod workload;
pub mod world;

pub use matrixkv_sim_env as env;
