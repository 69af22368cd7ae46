//! Tests simulated clusters under faults: named scenarios (hand-written plans that random search seldom finds), fixed
//! seeds, regressions and workloads. Every scenario checks all invariants. In a scenario's comment, "aims at" names the
//! invariants that it stresses, and "seen to fail" names a deliberate bug that it has caught.
//!
//! All tests share one binary, so that cores do not sit idle while the last long run of a file finishes.

mod addresses;
mod backups;
mod bugs;
mod causes;
mod cold;
mod connections;
mod costs;
mod crashes;
mod damage;
mod disasters;
mod engine_crash;
mod engines;
mod etcd;
mod explorer;
mod files;
mod flushes;
mod histories;
mod inner_calls;
mod lasting;
mod links;
mod liveness;
mod machines;
mod merges;
mod moves;
mod probes;
mod prophet;
mod prophet_alone;
mod quarantine;
mod reference;
mod regressions;
mod releases;
mod rewrite;
mod scale;
mod scans;
mod scenarios;
mod searches;
mod seeds;
mod snapshots;
mod splits;
mod support;
mod transactions;
mod upgrades;
mod watches;
mod workloads;

/// With the system allocator, a run spends a sixth of its time on allocation.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
