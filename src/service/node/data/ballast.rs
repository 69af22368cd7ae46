//! A file that reserves space for a start. Other programs may fill the disk to the last byte, and a start needs some
//! space to write the batches of the journals into the data files. So a start on a full disk removes this file, and the
//! node runs and serves reads. The file is written again when there is space for it beside the reserve.

use std::{io, path::Path};

use crate::{
    env::{Disk, File},
    log,
    types::Rng,
};

const NAME: &str = "ballast";

/// The bytes that a start writes, about.
const BYTES_MAX: u64 = 128 << 20;

/// Bytes that a start writes for a row in each of a journal's two segments: the pages of redb that the rows are in, and
/// half as much for all else.
const ROW_BYTES: u64 = 3 * 4096;
/// Rows that a segment takes however little space is reserved.
const ROWS_MIN: u64 = 2048;

/// Bytes of one write.
const PIECE_BYTES: u64 = 1 << 20;
/// Writes between two syncs. One sync of the whole file would hold up each commit on this disk.
const PIECES_PER_SYNC: u64 = 8;

/// The file's length. A small reserve means a small disk.
fn length(reserve: u64) -> u64 {
    BYTES_MAX.min(reserve / 4)
}

/// Rows that may be in one segment of a journal, so that the file suffices for a start.
pub(super) fn segment_rows(reserve: u64) -> usize {
    (length(reserve) / ROW_BYTES).max(ROWS_MIN) as usize
}

/// Removes the file if the disk has no other space for a start.
pub(super) fn give_up<D: Disk>(disk: &D, folder: &Path, reserve: u64) -> io::Result<()> {
    let available = disk.space(folder)?.available;
    if available >= length(reserve) || !disk.list(folder)?.iter().any(|name| name == NAME) {
        return Ok(());
    }
    log::warn!(available, "the disk is full: the space that was reserved for this start is used");
    disk.remove(&folder.join(NAME))?;
    disk.sync_dir(folder)
}

/// Writes the file, if it is missing and there is space for it beside the reserve.
pub(in crate::node) fn keep<D: Disk>(disk: &D, folder: &Path, reserve: u64) -> io::Result<()> {
    let (path, length) = (folder.join(NAME), length(reserve));
    let found = disk.open(&path).and_then(|file| file.len()).unwrap_or(0);
    if found >= length || disk.space(folder).map_or(0, |space| space.available) < reserve + length {
        return Ok(());
    }
    fill(disk, &path, length).or_else(|error| match error.kind() {
        // Another program took the space first.
        io::ErrorKind::StorageFull => disk.remove(&path),
        _ => Err(error),
    })?;
    disk.sync_dir(folder)
}

/// Random bytes, since a file system that compresses would reserve nothing for others.
fn fill<D: Disk>(disk: &D, path: &Path, length: u64) -> io::Result<()> {
    let mut rng = Rng::new(length);
    let piece: Vec<u8> = (0..=PIECE_BYTES.min(length) / 8).flat_map(|_| rng.id().to_le_bytes()).collect();
    let file = disk.create(path)?;
    while file.len()? < length {
        file.write_at(file.len()?, &piece)?;
        if file.len()?.is_multiple_of(PIECES_PER_SYNC * piece.len() as u64) {
            file.sync()?;
        }
    }
    file.sync()
}
