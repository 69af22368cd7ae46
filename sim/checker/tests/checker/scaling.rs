//! Verifies that the cost of a check grows linearly with the history. The test counts allocations, and the benchmark
//! prints times.

#![allow(unsafe_code, reason = "an allocator that counts")]

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
};

use matrixkv_checker::judge::{Model, Options, Status, check_text};

use crate::{
    formats::{Format, write},
    store::{Plan, history},
};

/// The heap usage of one thread.
#[derive(Clone, Copy, Default)]
struct Heap {
    allocations: usize,
    bytes: isize,
    peak: isize,
}

thread_local! {
    static HEAP: Cell<Heap> = const { Cell::new(Heap { allocations: 0, bytes: 0, peak: 0 }) };
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn count(allocations: usize, change: isize) {
    let heap = HEAP.get();
    let bytes = heap.bytes + change;
    HEAP.set(Heap { allocations: heap.allocations + allocations, bytes, peak: heap.peak.max(bytes) });
}

// SAFETY: each call goes to the allocator of the system unchanged, and counting allocates nothing.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(1, layout.size() as isize);
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(0, -(layout.size() as isize));
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(1, size as isize - layout.size() as isize);
        unsafe { System.realloc(pointer, layout, size) }
    }
}

/// Returns this thread's CPU time, which excludes other work on the machine.
fn cpu_seconds() -> f64 {
    std::thread::yield_now();
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    statistics.split(' ').next().and_then(|nanos| nanos.parse().ok()).unwrap_or(f64::NAN) / 1e9
}

/// Measures a check. Returns its number of allocations, its peak bytes including the input text, and its CPU seconds.
fn cost(plan: Plan, seed: u64) -> [f64; 3] {
    cost_with(plan, seed, &Options::default())
}

fn cost_with(plan: Plan, seed: u64, options: &Options) -> [f64; 3] {
    let text = write(&history(plan, seed), Format::Edn);
    let began = cpu_seconds();
    HEAP.set(Heap::default());
    let report = check_text("history", &text, options);
    let heap = HEAP.get();
    let seconds = cpu_seconds() - began;
    assert_eq!(report.status, if plan.has_anomaly { Status::Violation } else { Status::Valid }, "{}", report.text);
    [heap.allocations as f64, heap.peak as f64 + text.len() as f64, seconds]
}

/// Measures the peak bytes and CPU seconds for a history and for one ten times as long. Out of five such pairs, returns
/// the one with the median growth in time. The short history runs both before and after the long one, because a
/// machine's speed drifts.
fn median_pair(plan: Plan) -> [[f64; 2]; 2] {
    let mut pairs = [1, 2, 3, 4, 5].map(|seed| {
        let seconds = || (0..3).map(|_| cost(plan, seed)[2]).sum::<f64>();
        let (before, [_, bytes, seconds_of_long]) =
            (seconds(), cost(Plan { operations: 10 * plan.operations, ..plan }, seed));
        [[cost(plan, seed)[1], (before + seconds()) / 6.0], [bytes, seconds_of_long]]
    });
    let growth = |[short, long]: &[[f64; 2]; 2]| long[1] / short[1];
    *pairs.select_nth_unstable_by(2, |a, b| growth(a).total_cmp(&growth(b))).1
}

/// The factor is a power of two because vectors grow by doubling, so any other factor would compare their capacities
/// unfairly. These histories are too short to compare the cost of timeouts, which is left to the benchmark.
#[test]
fn eight_times_the_operations_take_at_most_a_fifth_more_for_each() {
    // The queue of these histories is a stack, which does not pass with `--linearizable`.
    let searched = [Model::Counter, Model::SetFull, Model::Bank].map(|model| (model, true));
    for (model, linearizable) in Model::VARIANTS.iter().map(|model| (*model, false)).chain(searched) {
        let mut options = Options::default();
        options.linearizable = linearizable;
        let plan = |operations| Plan { model, operations, clients: 3, unknown_percent: 0, has_anomaly: false };
        let [small, large] = [150, 1200].map(|operations| cost_with(plan(operations), 1, &options));
        let growth = [0, 1].map(|measure| large[measure] / small[measure]);
        assert!(growth.iter().all(|growth| *growth <= 8.0 * 1.2), "{model}: allocations and bytes grow by {growth:?}");
    }
}

/// The values repeat and a hundred writes have no response, so minimising the whole history would be too expensive.
#[test]
fn a_stale_read_in_a_long_history_is_shown_by_three_operations() {
    for seed in 1..=5 {
        let plan =
            Plan { model: Model::CasRegister, operations: 10_000, clients: 5, unknown_percent: 2, has_anomaly: true };
        let report = check_text("history", &write(&history(plan, seed), Format::Edn), &Options::default());
        assert_eq!(report.json["piece"].as_array().map(Vec::len), Some(3), "seed {seed}");
    }
}

#[test]
#[ignore = "a benchmark; run by `just soak`"]
fn benchmark() {
    let operations = std::env::var("OPERATIONS").map_or(10_000, |operations| operations.parse().unwrap());
    println!(
        "| model | history | {operations} operations | ten times as many | time | memory |\n|---|---|---|---|---|---|"
    );
    let models = std::env::var("MODEL").map_or(Model::VARIANTS.to_vec(), |name| vec![name.parse().unwrap()]);
    for (model, has_anomaly) in models.into_iter().flat_map(|model| [(model, false), (model, true)]) {
        let [[bytes, seconds], [more_bytes, more_seconds]] =
            median_pair(Plan { model, operations, clients: 5, unknown_percent: 1, has_anomaly });
        let cell = |seconds: f64, bytes: f64| format!("{seconds:.3} s, {:.0} MB", bytes / 1e6);
        let (kind, small, large) =
            (if has_anomaly { "violation" } else { "valid" }, cell(seconds, bytes), cell(more_seconds, more_bytes));
        println!(
            "| {model} | {kind} | {small} | {large} | {:.1} | {:.1} |",
            more_seconds / seconds,
            more_bytes / bytes
        );
    }
}
