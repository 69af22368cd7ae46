//! No path reads keys past the guards of src/core/shard/README.md.

use std::path::PathBuf;

use super::{code, files};

/// The code that reaches stored rows without `shard::ShardView`.
const RAW_ACCESS: [&str; 5] =
    ["Table::Data", "RowHeader::scan(", "RowHeader::scan_in(", "RowHeader::read(", "Row::decode("];

/// The files that may have such code. None of them but the guard answers a read.
const UNGUARDED: [&str; 28] = [
    "shard/guard.rs",
    // They apply commands.
    "shard/corruption.rs",
    "shard/deletion.rs",
    "shard/header.rs",
    "shard/kv.rs",
    "shard/machine.rs",
    "shard/merge.rs",
    // They copy, count or erase rows as they are.
    "shard/boundary.rs",
    "store/change/drive.rs",
    "store/change/merge.rs",
    "store/change/split.rs",
    "store/keyspace/garbage.rs",
    "store/snapshot/install.rs",
    "store/snapshot/receive.rs",
    "store/snapshot/chunk.rs",
    // They look for locks and TTLs, and prefetch.
    "store/stored_locks.rs",
    "store/ttl/mod.rs",
    "store/readers/prefetch.rs",
    // They find and repair damage. A copy goes to another store, and is taken by its hash.
    "store/change/last_copies.rs",
    "store/inspect/log_replay.rs",
    "store/scrub.rs",
    "corruption/disk_requests.rs",
    "corruption/repair.rs",
    // They read a stopped store.
    "store/inspect/gaps.rs",
    "store/inspect/mod.rs",
    "store/inspect/rescue.rs",
    // Their `LogRow` is a row of an etcd keyspace, from a backup.
    "backup/restore/rescued.rs",
    "backup/restore/saved_keyspace.rs",
];

/// The files of the product in `folders` whose code has one of `parts`.
fn files_with(folders: &[&str], parts: &[&str]) -> Vec<PathBuf> {
    let mut found: Vec<_> = folders.iter().flat_map(|folder| files(folder, "rs")).collect();
    found.retain(|path| {
        let code = code(path).replace(' ', "");
        !path.ends_with("tests.rs") && parts.iter().any(|part| code.contains(part))
    });
    found
}

#[test]
fn rows_are_read_through_the_guard() {
    let mut raw = files_with(
        &[
            "src/backup",
            "src/core/shard",
            "src/core/store",
            "src/node",
            "src/protocols/http",
            "src/protocols/redis",
            "src/server",
        ],
        &RAW_ACCESS,
    );
    for name in UNGUARDED {
        let place = raw.iter().position(|path| path.ends_with(name));
        raw.remove(place.unwrap_or_else(|| panic!("{name} needs its exception no more")));
    }
    assert!(raw.is_empty(), "{raw:?}: use shard::ShardView, or add the path to src/core/shard/README.md and here");
}
