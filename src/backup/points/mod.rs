//! Continuous backups. A `Recorder` takes a consistent snapshot every few seconds, and writes the rows that have
//! changed since the previous snapshot into a file, called a [`Point`]. Periodically, a full backup shares the snapshot
//! of a point. A `Catalog` follows the links between the points, and a `Fold` applies them to their full backup, which
//! yields an ordinary [`Backup`](crate::Backup).
//!
//! Invariants:
//! - a chain of points yields exactly the keys and values of its last snapshot (workload `backups`);
//! - a restore never yields a later state than was requested (test `a_time_gives_the_last_point_before_it_or_none`).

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

/// The subdirectory for points, within the directory of the last full backup that was started before them.
pub(crate) const POINTS: &str = "points";

/// The temporary name of a point that is being written to a disk.
const UNFINISHED: &str = "unfinished";

/// Returns whether a [`Recorder`] may create a file with this name in the [`POINTS`] directory.
pub(crate) fn is_made_by_recorder(name: &str) -> bool {
    catalog::is_point(name) || name == UNFINISHED || name == LOCK
}
