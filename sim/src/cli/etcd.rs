//! Seeds of the etcd layer alone, over a double of its storage.

use std::{ops::Range, thread};

use clap::Args;
use matrixkv_sim::run;

#[derive(Args)]
pub struct Etcd {
    /// Which seeds, as A..B
    #[arg(long, value_parser = super::seeds)]
    seeds: Range<u64>,
}

/// Runs the seeds up to the first that fails; whether none does.
pub fn etcd(arguments: &Etcd) -> bool {
    let is_good = arguments.seeds.clone().all(passes);
    if is_good {
        println!("ok: the etcd layer has passed the seeds {:?}", arguments.seeds);
    }
    is_good
}

/// Runs one seed, and reports it if it fails.
pub fn passes(seed: u64) -> bool {
    // A seed sets the thresholds of its thread, and a panic is a failure like any other.
    let outcome = thread::spawn(move || matrixkv_etcd_sim::search(seed)).join();
    let Err(why) = outcome.unwrap_or_else(|_| Err("it has panicked".into())) else { return true };
    println!("etcd seed {seed} FAILED\n  {why}\nagain: {} etcd --seeds {seed}..{}", run::simulator(""), seed + 1);
    false
}
