//! The CPU of a simulated machine. A fixed cost model charges time for each turn of a state machine, so a run does not
//! depend on the speed of the real host.
//!
//! Limits of the model: a machine has one core, which Store and Prophet share. Parsing, encoding and scripts are free.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use matrixkv::env::CpuWorkAmount;

use crate::lock;

/// The cost of a turn, and of each input, byte and scanned row in it. These approximate a real server core.
const TURN_NANOS: u64 = 10_000;
const INPUT_NANOS: u64 = 3000;
const BYTE_NANOS: u64 = 1;
const ROW_NANOS: u64 = 500;

/// A simulated CPU. By default, work takes no time. Clones are cheap and share the same state.
#[derive(Clone, Default)]
pub struct Cpu(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    slowdown: u32,
    /// The true time, in nanoseconds, at which all queued work finishes.
    busy_until: u64,
    /// The total cost of all work so far, in nanoseconds.
    used: u64,
}

impl Cpu {
    /// Makes work take `slowdown` times as long as on a real server core. With 0, work takes no time.
    pub fn set_slowdown(&self, slowdown: u32) {
        lock(&self.0).slowdown = slowdown;
    }

    /// Returns the total CPU time used so far.
    pub fn used(&self) -> Duration {
        Duration::from_nanos(lock(&self.0).used)
    }

    /// Queues `work` at `now`, and returns the time until it finishes.
    pub(crate) fn enqueue(
        &self,
        now: u64,
        CpuWorkAmount { processed_message_count: inputs, processed_bytes: bytes, rows_scanned }: CpuWorkAmount,
    ) -> Duration {
        let mut state = lock(&self.0);
        let nanos = TURN_NANOS + inputs * INPUT_NANOS + bytes * BYTE_NANOS + rows_scanned * ROW_NANOS;
        let nanos = nanos * u64::from(state.slowdown);
        state.used += nanos;
        state.busy_until = state.busy_until.max(now) + nanos;
        Duration::from_nanos(state.busy_until - now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_takes_time_by_its_size_and_waits_for_earlier_work() {
        let (cpu, scan) = (
            Cpu::default(),
            CpuWorkAmount { processed_message_count: 10, processed_bytes: 10_000, rows_scanned: 1900 },
        );
        assert_eq!(cpu.enqueue(0, scan), Duration::ZERO);
        cpu.set_slowdown(2);
        assert_eq!(cpu.enqueue(0, scan), Duration::from_millis(2));
        assert_eq!(cpu.enqueue(1_000_000, CpuWorkAmount::default()), Duration::from_micros(1020));
        assert_eq!(cpu.enqueue(9_000_000, CpuWorkAmount::default()), Duration::from_micros(20));
    }
}
