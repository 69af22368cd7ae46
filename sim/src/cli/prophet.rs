//! Benchmarks Prophet in isolation, with simulated stores and many shards.

use std::time::Duration;

use clap::{Args, value_parser};
use matrixkv_sim::{
    env::{SimDisk, Trace},
    prophet::{Options, measure},
};

#[derive(Args)]
pub struct Prophet {
    /// How many stores; Prophet accepts at most 1,024, and the run adds one later
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u64).range(4..1024))]
    stores: u64,
    /// How many shards, with three replicas each
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u64).range(1..=1_000_000))]
    shards: u64,
    /// Simulated seconds between heartbeats of a shard: 2 is the default of a node, 16 that of shards without traffic
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u64).range(1..=30))]
    heartbeat: u64,
    /// Real minutes after which it gives up
    #[arg(long, default_value_t = 10)]
    minutes: u64,
}

/// Runs the benchmark and prints a table. Returns false if the cluster is not repaired and balanced at the end.
pub fn prophet(arguments: &Prophet) -> Result<bool, String> {
    let Prophet { stores, shards, heartbeat, minutes } = *arguments;
    let options = Options { stores, shards, heartbeat, limit: Duration::from_secs(minutes * 60) };
    let report = measure(&SimDisk::new(0, 0, Trace::new()), options);
    match &report {
        Ok(report) => print!("{report}"),
        Err(why) => println!("{why}"),
    }
    Ok(report.is_ok())
}
