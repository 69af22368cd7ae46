//! How long the plan of a seed lasts.

use std::{fmt, time::Duration};

use crate::show;

/// The simulated time of the longest seeds by default.
pub const LENGTH: Duration = Duration::from_secs(60);

/// The simulated time of a seed's plan.
#[derive(Clone, Copy, Debug)]
pub enum Length {
    /// The seed takes this time or a part of it, since many short runs find more bugs than a few long ones.
    AtMost(Duration),
    /// Every seed takes this time, for example to reach a slow timer.
    Exactly(Duration),
}

impl Length {
    /// The meaning of `--seconds`, and of its absence.
    pub fn of_flag(seconds: Option<u64>) -> Length {
        seconds.map_or(Length::AtMost(LENGTH), |seconds| Length::Exactly(Duration::from_secs(seconds)))
    }

    /// The time of the longest seeds.
    pub fn longest(self) -> Duration {
        self.part(1)
    }

    /// The time of a seed that needs `own`.
    pub(crate) fn or(self, own: Duration) -> Duration {
        match self {
            Length::AtMost(longest) => own.min(longest),
            Length::Exactly(length) => length,
        }
    }

    /// The time of a seed that would divide the longest one by `divisor`.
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
