//! The options of `ctl backup --follow`.

use std::{path::PathBuf, time::Duration};

use crate::Pace;

/// The interval between two points.
pub const POINT_INTERVAL: Duration = Duration::from_secs(5);

/// The options of a continuous backup.
#[derive(Clone)]
pub struct FollowOptions {
    /// The number of days and of full backups that stay, or `None` to prune nothing.
    pub keep: Option<usize>,
    /// The size of a page, and the rate of the full backups.
    pub pace: Pace,
    /// [`POINT_INTERVAL`], except in short simulations.
    pub point_interval: Duration,
    /// The local directory for the [position](super::saved_position) of an encrypted backup.
    pub state_dir: Option<PathBuf>,
}
