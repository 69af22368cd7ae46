//! Backups and restores. This crate is a client of the HTTP API that copies a cluster into a [`Repository`], and writes
//! such a copy into a cluster. It reaches the clock, tasks and network through a [`matrixkv_env::Platform`], and files
//! through the [`Storage`] trait, so `matrixkv ctl` and the simulator run the same code.
//!
//! | module | job |
//! |---|---|
//! | `storage` | where files are kept, and their compression and encryption |
//! | `files` | the text of a backup's files, and chains of increments |
//! | `copy` | copies the shards of a cluster into such files |
//! | [`points`] | the changes between two snapshots, for recovery to a point in time |
//! | [`series`] | the commands: dated backups, pruning, and the continuous backup |
//! | `restore` | writes backups and other rows into a cluster |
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

mod context;
mod copy;
mod error;
mod files;
pub mod points;
mod restore;
pub mod series;
mod storage;

pub use context::{BackupSize, Context, Event};
pub use copy::{Consistency, Pace, back_up};
pub use error::{Error, ErrorKind, Result};
pub use files::{
    pairs::{END_OF_ESCAPES, Entry, KEY_BYTES_MAX, PairReader, Pairs, TtlLines},
    parts::{Backup, INCREMENT, is_file_of_backup},
};
pub use restore::{
    RestoreOptions, Restored,
    keyspace_keys::RestoredKeys,
    keyspaces::{Closed, Keyspace, Keyspaces},
    load::{LoadStats, RetryOptions, load},
    locks_out,
    rescued::Rescued,
    restore,
    saved_keyspace::SavedKeyspace,
    target_clock::TargetClock,
    undo::{Mode, Preview, Selection},
    whole_keyspaces::restore_keyspaces,
};
pub use storage::{
    DirEntry, Formats, Identities, ListPage, LocalStorage, NewFile, REMOTE_SCHEME, Recipients, Repository,
    ScratchStorage, Storage, is_remote,
};

/// The longest path that fits into the smallest `limits.header-bytes-max`. A longer key goes into the body of a `POST`.
const PATH_BYTES_MAX: usize = 6000;
