//! Seeds of the storage engine alone.

use std::ops::Range;

use clap::Args;
use matrixkv_sim::{engine, run};

#[derive(Args)]
pub struct Engine {
    /// Which seeds, as A..B
    #[arg(long, value_parser = super::seeds)]
    seeds: Range<u64>,
}

/// Runs the seeds up to the first that fails; whether none does.
pub fn engine(arguments: &Engine) -> bool {
    let is_good = arguments.seeds.clone().all(passes);
    if is_good {
        println!("ok: the engine has passed the seeds {:?}", arguments.seeds);
    }
    is_good
}

/// Runs one seed, and reports it if it fails.
pub fn passes(seed: u64) -> bool {
    let Err(why) = engine::run(seed) else { return true };
    println!("engine seed {seed} FAILED\n  {why}\nagain: {} engine --seeds {seed}..{}", run::simulator(""), seed + 1);
    false
}
