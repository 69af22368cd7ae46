//! How long the plan of a seed lasts.

use std::{fmt, time::Duration};

use crate::show;

/// The default simulated duration of the longest seeds.
pub const LENGTH: Duration = Duration::from_secs(60);

/// The simulated duration of a seed's plan.
#[derive(Clone, Copy, Debug)]
pub enum Length {
    /// Each seed runs for this long or for a fraction of it, because many short runs find more bugs than a few long
    /// ones.
    AtMost(Duration),
    /// Every seed runs for exactly this long, for example to reach a slow timer.
    Exactly(Duration),
}

impl Length {
    /// Returns the length that `--seconds` specifies, or the default if the flag is absent.
    pub fn of_flag(seconds: Option<u64>) -> Length {
        seconds.map_or(Length::AtMost(LENGTH), |seconds| Length::Exactly(Duration::from_secs(seconds)))
    }

    /// Returns the duration of the longest seeds.
    pub fn longest(self) -> Duration {
        self.part(1)
    }

    /// Returns the duration of a seed whose scenario asks for `own`.
    pub(crate) fn or(self, own: Duration) -> Duration {
        match self {
            Length::AtMost(longest) => own.min(longest),
            Length::Exactly(length) => length,
        }
    }

    /// Returns the duration of a seed that asks for the longest duration divided by `divisor`.
    pub(crate) fn part(self, divisor: u32) -> Duration {
        match self {
            Length::AtMost(longest) => longest / divisor,
            Length::Exactly(length) => length,
        }
    }
}

impl From<Duration> for Length {
    fn from(longest: Duration) -> Length {
        Length::AtMost(longest)
    }
}

impl fmt::Display for Length {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Length::AtMost(longest) => write!(f, "up to {}", show::time(longest)),
            Length::Exactly(length) => write!(f, "{}", show::time(length)),
        }
    }
}
