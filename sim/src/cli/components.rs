//! Runs seeds of a single component: the storage engine, or the etcd layer over a test double of its storage.

use std::{ops::Range, thread};

use clap::Args;
use matrixkv::planted::{Bug, plant};
use matrixkv_sim::{run::command_line, search::engine};

#[derive(Args)]
pub struct Seeds {
    /// Which seeds, as A..B
    #[arg(long, value_parser = super::seeds)]
    seeds: Range<u64>,
    /// A bug to plant; needs --features planted
    #[arg(long)]
    bug: Option<String>,
}

/// A part of the server that has a simulation of its own.
pub struct Component {
    pub name: &'static str,
    /// The subcommand that runs its seeds.
    command: &'static str,
    run: fn(u64, Option<Bug>) -> Result<(), String>,
}

pub const ENGINE: Component = Component { name: "the engine", command: "engine", run: engine::run };

pub const ETCD_LAYER: Component = Component { name: "the etcd layer", command: "etcd", run: run_etcd_layer };

fn run_etcd_layer(seed: u64, bug: Option<Bug>) -> Result<(), String> {
    // Use a fresh thread, because a seed sets thread-local thresholds, and a panic must count as an ordinary failure.
    let outcome = thread::spawn(move || {
        plant(bug);
        matrixkv_etcd_sim::search(seed)
    });
    outcome.join().unwrap_or_else(|_| Err("it has panicked".into()))
}

impl Component {
    /// Runs the seeds up to the first one that fails, and returns whether all have passed.
    pub fn run_until_failure(&self, arguments: &Seeds) -> Result<bool, String> {
        let bug = super::bug(arguments.bug.as_deref())?;
        let has_passed = arguments.seeds.clone().all(|seed| self.passes(seed, bug));
        if has_passed {
            println!("ok: {} has passed the seeds {:?}", self.name, arguments.seeds);
        }
        Ok(has_passed)
    }

    /// Runs one seed, and prints a report if it fails. Returns whether it passed.
    pub fn passes(&self, seed: u64, bug: Option<Bug>) -> bool {
        let Err(why) = (self.run)(seed, bug) else { return true };
        let again = command_line(&format!("{} --seeds {seed}..{}", self.command, seed + 1), bug);
        println!("{} seed {seed} FAILED\n  {why}\nagain: {again}", self.command);
        false
    }
}
