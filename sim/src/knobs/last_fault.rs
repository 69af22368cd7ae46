//! The faults at the end of a run. Each meets a whole and calm cluster alone, so its effect has a known bound in time.

use serde::{Deserialize, Serialize};

use super::{pick, seeded_rng};

/// A fault of a node that leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
}

impl LastFault {
    /// Every trial loses a node in the end. In every second one a fault that passes comes before.
    pub(super) fn draw(seed: u64) -> Vec<LastFault> {
        use LastFault::{Isolate, Kill, Pause, PowerLoss, Stop};
        let mut rng = seeded_rng(seed, "last faults");
        let passing = pick(&mut rng, &[None, None, Some(Isolate), Some(Pause)]);
        passing.into_iter().chain([pick(&mut rng, &[Kill, Stop, PowerLoss])]).collect()
    }

    /// Whether the node returns.
    pub fn passes(self) -> bool {
        matches!(self, LastFault::Isolate | LastFault::Pause)
    }

    /// Whether the other nodes notice nothing but silence.
    pub fn is_silent(self) -> bool {
        !matches!(self, LastFault::Kill | LastFault::Stop)
    }

    /// Its name in plans and counters.
    pub fn name(self) -> &'static str {
        match self {
            LastFault::Isolate => "isolate",
            LastFault::Pause => "pause",
            LastFault::Kill => "kill",
            LastFault::Stop => "stop",
            LastFault::PowerLoss => "power-loss",
        }
    }
}
