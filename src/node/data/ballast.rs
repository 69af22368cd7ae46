//! The ballast file, which reserves the disk space that a node needs at startup to write the WAL batches into the data
//! files. Other programs may fill the disk to the last byte. A node that starts on a full disk deletes this file, so
//! that it can still run and serve reads. The file is recreated once there is room for it in addition to the disk
//! reserve.

use std::{io, path::Path};

use matrixkv_base::{log, types::Rng};
use matrixkv_env::Disk;

const FILE_NAME: &str = "ballast";

/// The maximum size of the ballast file, which is roughly the number of bytes that a node writes at startup.
const BALLAST_FILE_BYTES_MAX: u64 = 128 << 20;

/// The disk space in bytes to reserve for replaying the WAL at startup, per row that one WAL segment can hold. This is
/// three redb pages: one for each of the two segments, since each row may dirty a page, and one as a margin for
/// everything else.
const WAL_REPLAY_BYTES_PER_ROW: u64 = 3 * 4096;
/// The minimum for `wal_segment_rows_max`. It applies even if the ballast file reserves too little disk space to replay
/// that many rows.
const WAL_SEGMENT_ROWS_MIN: u64 = 2048;

/// The size in bytes of each write to the ballast file.
const BALLAST_WRITE_CHUNK_BYTES: u64 = 1 << 20;
/// The number of writes between two syncs. Syncing the whole file at once would stall every commit on this disk.
const CHUNKS_PER_SYNC: u64 = 8;

/// Returns the size in bytes of the ballast file, which reserves disk space for the node's next start. It is at most a
/// quarter of `reserve` (the disk reserve), because a small reserve implies a small disk.
fn ballast_file_bytes(reserve: u64) -> u64 {
    BALLAST_FILE_BYTES_MAX.min(reserve / 4)
}

/// Returns the maximum number of rows per WAL segment, given the disk reserve in bytes. The limit ensures that a node
/// with a full disk can replay its WAL in the space that it frees by deleting the ballast file, which exists only to
/// reserve that space.
pub(super) fn wal_segment_rows_max(reserve: u64) -> usize {
    (ballast_file_bytes(reserve) / WAL_REPLAY_BYTES_PER_ROW).max(WAL_SEGMENT_ROWS_MIN) as usize
}

/// Deletes the ballast file, which reserves disk space, if the node would otherwise lack the space to start.
pub(super) fn remove_if_disk_full(disk: &dyn Disk, dir: &Path, reserve: u64) -> io::Result<()> {
    let available = disk.space(dir)?.available_bytes;
    if available >= ballast_file_bytes(reserve) || !disk.list(dir)?.iter().any(|name| name == FILE_NAME) {
        return Ok(());
    }
    log::warn!(available, "the disk is full: deleting the ballast file to free space for this start");
    disk.remove(&dir.join(FILE_NAME))?;
    disk.sync_dir(dir)
}

/// Creates the ballast file, which reserves disk space for the node's next start, if it is missing or too short. Does
/// nothing if that would leave less than `reserve` bytes free.
pub(crate) fn ensure_exists(disk: &dyn Disk, dir: &Path, reserve: u64) -> io::Result<()> {
    let path = dir.join(FILE_NAME);
    let length = ballast_file_bytes(reserve);
    let found = disk.open(&path).and_then(|file| file.len()).unwrap_or(0);
    if found >= length || disk.space(dir).map_or(0, |space| space.available_bytes) < reserve + length {
        return Ok(());
    }
    write_random_file(disk, &path, length).or_else(|error| match error.kind() {
        // Another program has used up the free space since it was checked above, so remove the partly written ballast
        // file.
        io::ErrorKind::StorageFull => disk.remove(&path),
        _ => Err(error),
    })?;
    disk.sync_dir(dir)
}

/// Fills the file with random bytes, because a compressing file system would not reserve space for compressible ones.
fn write_random_file(disk: &dyn Disk, path: &Path, length: u64) -> io::Result<()> {
    let mut rng = Rng::new(length);
    let chunk: Vec<u8> =
        (0..=BALLAST_WRITE_CHUNK_BYTES.min(length) / 8).flat_map(|_| rng.nonzero_id().to_le_bytes()).collect();
    let file = disk.create(path)?;
    while file.len()? < length {
        file.write_at(file.len()?, &chunk)?;
        if file.len()?.is_multiple_of(CHUNKS_PER_SYNC * chunk.len() as u64) {
            file.sync()?;
        }
    }
    file.sync()
}
