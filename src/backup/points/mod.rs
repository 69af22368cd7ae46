//! Continuous backups. A [`Recorder`] takes a cut every few seconds, and writes the rows that have changed since its
//! last one into a file, a point. Now and then a full backup shares the cut of a point. A [`Catalog`] follows the links
//! between the points, and a [`Fold`] lays them over their full backup, which gives a [`Backup`](super::Backup) like
//! any other.
//!
//! Invariants:
//! - a chain of points gives exactly the keys and values of its last cut (workload `backups`);
//! - a restore shows no later moment than it was asked for (test `a_time_gives_the_last_point_before_it_or_none`).

mod catalog;
mod fetch;
mod file;
mod fold;
mod position;
mod recorder;

pub use self::catalog::{Period, Point};
pub(crate) use self::{
    catalog::{Catalog, Chain, Root},
    fold::Fold,
    position::Position,
    recorder::{Recorded, Recorder, Snapshot},
};
use crate::files::parts::LOCK;

/// The folder of the points, within the folder of the full backup that was begun last before them.
pub(crate) const POINTS: &str = "points";

/// The name of a point on a disk until it is complete.
const UNFINISHED: &str = "unfinished";

/// Whether a [`Recorder`] makes a file with this name in the folder [`POINTS`].
pub(crate) fn is_made_by_recorder(name: &str) -> bool {
    catalog::is_point(name) || name == UNFINISHED || name == LOCK
}
