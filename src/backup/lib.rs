//! Backups: a client of the HTTP API that copies a cluster into a folder, and writes such a folder into another
//! cluster. `matrixkv ctl` and the simulator run it, each in its own [`matrixkv_env::Env`]. The folder is in
//! a [`Storage`].
//!
//! Invariants:
//! - all files of a backup are of one cluster (test `a_backup_restores_whole_and_stays_private`);
//! - an increment with its chain gives the same keys, values and TTLs as a full backup of its moment
//!   (test `a_chain_gives_each_state_exactly`);
//! - the files are of one moment, or the backup reports that they are not
//!   (test `an_interrupted_backup_mixes_no_moments_unless_it_says_so`);
//! - a backup that lacks a part of its cluster reports that, when it is made and when it is restored
//!   (test `a_damaged_file_is_reported`);
//! - a restore writes no key of a protected cluster into a new one that has no users, and it removes or changes no user
//!   that a cluster has (test `a_backup_restores_whole_and_stays_private`);
//! - a keyspace of the etcd layer is restored from one moment and wholly, or serves nothing
//!   (test `a_restore_brings_a_keyspace_back_wholly_or_not_at_all`);
//! - no write of a restore or a load takes effect after its end, unless its result says so
//!   (test `no_write_of_a_restore_arrives_late`).

mod ahead;
mod chain;
mod changes;
mod copy;
mod groups;
mod header;
mod history;
mod keep_alive;
mod keyspaces;
mod layout;
mod lines;
mod load;
mod metadata;
mod outline;
mod pairs;
mod parts;
pub mod points;
mod reader;
mod records;
mod rescued;
mod restore;
mod restore_keyspaces;
mod rows;
mod storage;
mod target_clock;
mod undo;

pub use copy::{Copied, Moments, Progress, back_up, back_up_since};
pub use header::Header;
pub use keyspaces::{Closed, Keyspace, Keyspaces};
pub use load::{Sums, Tries, load};
pub use pairs::{END_OF_ESCAPES, Entry, KEY_BYTES_MAX, PairReader, Pairs, TtlLines};
pub use parts::{Backup, INCREMENT, LOCK, Link, is_file_of_backup, is_made_by_backup};
pub use reader::Pace;
pub use rescued::Rescued;
pub use restore::{RestoreOptions, Restored, locks_out, restore};
pub use restore_keyspaces::restore_keyspaces;
pub use storage::{NewFile, Place, Storage};
pub use target_clock::TargetClock;
pub use undo::{Preview, Selection};

/// Bytes of a path that fits into the smallest `limits.header-bytes-max`. A longer key goes into the body of a `POST`.
const PATH_BYTES_MAX: usize = 6000;
