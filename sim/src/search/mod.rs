//! The search for bugs in MatrixKV itself. The tools for users, [`crate::testing`] and [`crate::chaos`], do not use it.
//!
//! This file has the loop of every search. It runs the seeds of one or more targets on several threads, and divides the
//! time among the targets.

mod drive;
pub mod engine;
pub mod explore;
pub mod mutants;
pub mod scenarios;
mod seed;
pub mod shrink;
pub mod sweep;
pub(crate) mod trial;

use std::{
    collections::BTreeMap,
    ops::{ControlFlow, Range},
    sync::Mutex,
    time::{Duration, Instant},
};

pub use self::drive::run;
use crate::interrupt::is_interrupted;

/// What a run is assumed to cost until it ends. Otherwise all threads would start on the same target.
const RUNNING_COST: Duration = Duration::from_secs(1);

/// Something that runs seeds: clusters, the explorer, or one component alone.
pub struct Target<'a> {
    /// Its share of the time, relative to the other targets.
    pub share: f64,
    /// Its seeds, which start in this order however the time is divided.
    pub seeds: Range<u64>,
    /// Runs one seed. `Break` ends the whole search.
    pub run: Box<dyn Fn(u64) -> ControlFlow<()> + Sync + 'a>,
}

/// The seeds that a target has left, and the time that it has used.
struct Progress {
    seeds: Range<u64>,
    used: Duration,
}

/// Runs the seeds of `targets` on `jobs` threads. The next seed is always from the target that is furthest below its
/// share. No seed starts after `time_limit`, or after an [interrupt](crate::interrupt).
pub fn search(targets: &[Target], jobs: usize, time_limit: Duration) {
    let started = Instant::now();
    let progress = targets.iter().map(|target| Progress { seeds: target.seeds.clone(), used: Duration::ZERO });
    let progress = Mutex::new(Vec::from_iter(progress));
    let lock = || progress.lock().expect("no thread panics while it holds the lock");
    let work = || {
        while started.elapsed() < time_limit && !is_interrupted() {
            let Some((index, seed)) = next_seed(targets, &mut lock()) else { return };
            let run_started = Instant::now();
            let flow = (targets[index].run)(seed);
            let mut progress = lock();
            progress[index].used = progress[index].used + run_started.elapsed() - RUNNING_COST;
            if flow.is_break() {
                progress.iter_mut().for_each(|target| target.seeds = 0..0);
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(work);
        }
    });
}

/// Takes the next seed, and returns it with the index of its target.
fn next_seed(targets: &[Target], progress: &mut [Progress]) -> Option<(usize, u64)> {
    let load = |index: &usize| progress[*index].used.as_secs_f64() / targets[*index].share;
    let unfinished = (0..targets.len()).filter(|index| !progress[*index].seeds.is_empty());
    let index = unfinished.min_by(|a, b| load(a).total_cmp(&load(b)))?;
    progress[index].used += RUNNING_COST;
    Some((index, progress[index].seeds.next()?))
}

/// Calls `work` for each seed, on `jobs` threads.
pub fn for_each(seeds: &Range<u64>, jobs: usize, work: impl Fn(u64) + Sync) {
    let run = Box::new(|seed| {
        work(seed);
        ControlFlow::Continue(())
    });
    search(&[Target { share: 1.0, seeds: seeds.clone(), run }], jobs, Duration::MAX);
}

/// As [`for_each`], and returns the results by seed.
pub fn map<T: Send>(seeds: &Range<u64>, jobs: usize, work: impl Fn(u64) -> T + Sync) -> BTreeMap<u64, T> {
    let results = Mutex::new(BTreeMap::new());
    for_each(seeds, jobs, |seed| {
        let result = work(seed);
        results.lock().expect("no thread panics while it holds the lock").insert(seed, result);
    });
    results.into_inner().expect("no thread panics while it holds the lock")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_get_their_shares_of_the_time_until_their_seeds_run_out() {
        let target = |share, seeds| Target { share, seeds, run: Box::new(|_| ControlFlow::Continue(())) };
        let targets = [target(3.0, 0..100), target(1.0, 500..503)];
        let mut progress = [0..100, 500..503].map(|seeds| Progress { seeds, used: Duration::ZERO });
        // No run ends here, so each one costs the same.
        let seeds = Vec::from_iter((0..16).map(|_| next_seed(&targets, &mut progress).unwrap().1));
        assert_eq!(seeds, [0, 500, 1, 2, 3, 501, 4, 5, 6, 502, 7, 8, 9, 10, 11, 12]);
    }
}
