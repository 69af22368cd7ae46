//! The result of a measurement as a small table.

use std::{fmt, time::Duration};

use super::Options;

/// How long something took.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    /// Simulated time.
    pub simulated: Duration,
    /// Real time spent in Prophet during that period, on heartbeats and everything else.
    pub busy: Duration,
}

impl Span {
    /// Returns the time from `earlier` to `self`. Both must be measured from the same start.
    pub fn since(self, earlier: Span) -> Span {
        Span { simulated: self.simulated - earlier.simulated, busy: self.busy - earlier.busy }
    }
}

/// The result of a measurement.
#[derive(Clone, Copy, Debug)]
pub struct Report {
    /// The size of the measured cluster.
    pub options: Options,
    /// Number of shard heartbeats during `steady`.
    pub heartbeats: u64,
    /// The steady-state period, in which nothing changed.
    pub steady: Span,
    /// The longest turn after the first heartbeats.
    pub longest: Duration,
    /// From the loss of a store to the first repair of a shard.
    pub waits: Span,
    /// From the first repair until all shards of the lost store are repaired.
    pub repair: Span,
    /// From the registration of an empty store until the cluster is balanced.
    pub balance: Span,
    /// Real time that Prophet takes to respond with all routes.
    pub routes: Duration,
    /// Resident memory at the end, simulated stores and disk included.
    pub bytes: u64,
    /// Growth of resident memory during the first heartbeats.
    pub view_bytes: u64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Options { stores, shards, heartbeat, .. } = self.options;
        writeln!(f, "{stores} stores, {shards} shards, each sends a heartbeat every {heartbeat} s")?;
        let mut row = |name: &str, value: String| writeln!(f, "{name:<36} {value}");
        let busy = self.steady.busy.as_secs_f64();
        let load = busy / self.steady.simulated.as_secs_f64();
        let verdict = if load > 1.0 { ": Prophet falls behind" } else { "" };
        row("heartbeats a second and core", format!("{:.0}", self.heartbeats as f64 / busy))?;
        row("load of these heartbeats", format!("{load:.3} of a core{verdict}"))?;
        row("longest turn", format!("{:.1} ms", self.longest.as_secs_f64() * 1e3))?;
        row("a store is lost: first repair after", self.waits.to_string())?;
        row("all its shards repaired after", self.repair.to_string())?;
        row("a store is added: balanced after", self.balance.to_string())?;
        row("answer with all routes", format!("{:.1} ms", self.routes.as_secs_f64() * 1e3))?;
        let (all, view) = (self.bytes >> 20, self.view_bytes >> 20);
        row("memory, with simulated stores", format!("{all} MiB; {view} MiB came with the first heartbeats"))
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (simulated, busy) = (self.simulated.as_secs_f64(), self.busy.as_secs_f64());
        write!(f, "{simulated:.1} s simulated; Prophet takes {busy:.2} s")
    }
}
