//! Backups: a client of the HTTP API that copies a cluster into a folder, and writes such a folder into another
//! cluster. `matrixkv ctl` and the simulator run it, each in its own [`crate::env::Env`].
//!
//! Invariants:
//! - all files of a backup are of one cluster;
//! - the files are of one moment, or the backup reports that they are not;
//! - a backup that lacks a part of its cluster reports that, when it is made and when it is restored;
//! - a restore writes no key of a protected cluster into a new one that has no users, and it removes or changes no user
//!   that a cluster has.

mod copy;
mod load;
mod metadata;
mod nodes;
mod pairs;
mod parts;
mod restore;

pub use copy::{Copied, Moments, Pace, Progress, back_up};
pub use load::{Sums, Tries, load};
pub use pairs::{END_OF_ESCAPES, KEY_BYTES_MAX, PairReader};
pub use pairs::{Entry, Pairs, parse_pairs};
pub use parts::Backup;
pub use restore::{RestoreOptions, Restored, restore};
