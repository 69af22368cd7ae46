//! The faults at the end of a run. Each strikes alone, in a fully replicated cluster without other faults, so the time
//! to recover from it has a known bound.

use serde::{Deserialize, Serialize};

use super::{pick, seeded_rng};

/// A fault of a node that leads shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
pub enum LastFault {
    /// It is cut off for a while, and gets old messages.
    Isolate,
    /// It stands still, and wakes up cut off and to old messages.
    Pause,
    /// Its process is killed for good.
    Kill,
    /// It is asked to stop, for good.
    Stop,
    /// It loses power for good.
    PowerLoss,
    /// Its disk hangs for a while, and its process runs on.
    HungDisk,
}

impl LastFault {
    /// Draws the last faults of a trial. Every trial ends by losing a node, and half have a transient fault before
    /// that.
    pub(super) fn draw(seed: u64) -> Vec<LastFault> {
        use LastFault::{HungDisk, Isolate, Kill, Pause, PowerLoss, Stop};
        let mut rng = seeded_rng(seed, "last faults");
        let passing = pick(&mut rng, &[None, None, Some(Isolate), Some(Pause)]);
        let lasting = pick(&mut rng, &[Kill, Stop, PowerLoss]);
        passing.map(|fault| pick(&mut rng, &[fault, fault, HungDisk])).into_iter().chain([lasting]).collect()
    }

    /// Returns whether the fault is transient, so that the node comes back.
    pub fn passes(self) -> bool {
        matches!(self, LastFault::Isolate | LastFault::Pause | LastFault::HungDisk)
    }

    /// Returns whether the node just falls silent, without its followers seeing a connection close.
    pub fn is_silent(self) -> bool {
        !matches!(self, LastFault::Kill | LastFault::Stop)
    }

    /// Returns the fault's name in plans and counters.
    pub fn name(self) -> &'static str {
        self.into()
    }
}
