//! The CPU of a machine. A turn of a state machine costs time by a fixed model, so the host's speed changes no run.
//!
//! Limits of the model: a machine has one core, which Store and Prophet share. Parsing, encoding and scripts are free.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use matrixkv::env::CpuWorkAmount;

/// Nanoseconds for a turn, and for each of its inputs, bytes and scanned rows: about what a server's core takes.
const TURN_NANOS: u64 = 10_000;
const INPUT_NANOS: u64 = 3000;
const BYTE_NANOS: u64 = 1;
const ROW_NANOS: u64 = 500;

/// A CPU. Cheap to clone; all clones are one. By default work takes no time.
#[derive(Clone, Default)]
pub struct Cpu(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    slowdown: u32,
    /// The true time in nanoseconds at which all work is done that has begun.
    busy_until: u64,
    /// The nanoseconds of all that work.
    used: u64,
}

impl Cpu {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// From now on work takes so many times as long as on a server's core; 0 is no time.
    pub fn set_slowdown(&self, slowdown: u32) {
        self.state().slowdown = slowdown;
    }

    /// The time of all work so far.
    pub fn used(&self) -> Duration {
        Duration::from_nanos(self.state().used)
    }

    /// Queues `work` at `now`. Gives the time until it is done.
    pub(crate) fn enqueue(
        &self,
        now: u64,
        CpuWorkAmount { processed_message_count: inputs, processed_bytes: bytes, rows_scanned }: CpuWorkAmount,
    ) -> Duration {
        let mut state = self.state();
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
