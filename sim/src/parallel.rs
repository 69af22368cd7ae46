//! Parallel searches whose result does not depend on the number of threads.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// Returns the number of threads that can run at once.
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get())
}

/// Returns the lowest of `numbers` for which `work` has a result, and that result. It runs on `jobs` threads.
pub fn find_first<T: Send>(
    numbers: Range<u64>,
    jobs: usize,
    work: impl Fn(u64) -> Option<T> + Sync,
) -> Option<(u64, T)> {
    let (next, end) = (AtomicU64::new(numbers.start), AtomicU64::new(numbers.end));
    let found = Mutex::new(BTreeMap::new());
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                let take = |number: u64| (number < end.load(Relaxed)).then(|| number + 1);
                while let Ok(number) = next.try_update(Relaxed, Relaxed, take) {
                    if let Some(result) = work(number) {
                        end.fetch_min(number, Relaxed);
                        found.lock().expect("no holder panics").insert(number, result);
                    }
                }
            });
        }
    });
    found.into_inner().expect("no holder panics").pop_first()
}
