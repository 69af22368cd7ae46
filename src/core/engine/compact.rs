//! Compaction of a data file. redb reuses freed pages, but returns almost none to the disk. A node rewrites the file
//! at its start if most of it is free, and more than a limit. For a running node see [`super::shrink`].
//!
//! The rows go into a new file, which replaces the old one when it is complete and durable. A power cut leaves one of
//! the two. (redb's own compaction now and then commits in one phase. After a power cut it would read pages that were
//! never synced, and a checksum cannot tell those from damage.)
//!
//! Costs: to count the free pages the whole file must be read. So the caller says how many bytes are in use at least,
//! and the pages are counted only if a compaction is possible by that. During the compaction both files are on the
//! disk; without space for that the old one stays.

use std::{path::Path, sync::Arc};

use redb::ReadableDatabase as _;

use super::{
    Engine, EngineError, Inner, Sizes, Table, View,
    backend::on_disk,
    files::{folder_of, make},
    rewrite::{copy, copy_own_tables},
};
use crate::{
    env::{Disk, File},
    log,
    probe::probe,
};

/// The free space that a compaction needs, as a multiple of the used bytes.
const SPACE_FACTOR: u64 = 2;

/// The result of a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compaction {
    /// Bytes of the old file.
    pub before: u64,
    /// Bytes of the new file.
    pub after: u64,
}

impl Engine {
    /// Opens the file at `path`, or creates it. Compacts it if more than half of it and more than `slack_bytes_max`
    /// bytes are free. `used_min` gives a number of bytes that are in use at least. It blocks: call it through
    /// [`Disk::offload`].
    pub fn open_compact<D: Disk>(
        disk: &D,
        path: &Path,
        slack_bytes_max: u64,
        sizes: &Sizes,
        used_min: impl FnOnce(&View) -> Result<u64, EngineError>,
    ) -> Result<(Engine, Option<Compaction>), EngineError> {
        let mut engine = Self::open_with(disk, path, sizes)?;
        let before = length(disk, path)?;
        let is_wasteful = |used: u64| before.saturating_sub(used) > slack_bytes_max.max(before / 2);
        if !is_wasteful(0) {
            return Ok((engine, None));
        }
        // redb doubles its file as it grows, and the part that it has not written yet takes no space.
        let occupied = || disk.open(path).and_then(|file| file.occupied()).map_err(EngineError::disk);
        let used_min = engine.rows_in_tree(&engine.tree(), used_min(&engine.view())?)?;
        if !is_wasteful(used_min) || used_min > occupied()? / 2 {
            return Ok((engine, None));
        }
        engine = engine.checkpointed(disk, path, sizes)?;
        let used = engine.bytes_used()?;
        let occupied = occupied()?;
        engine.opened().free_pages = occupied.saturating_sub(used);
        if !is_wasteful(used) {
            return Ok((engine, None));
        }
        let available = disk.space(folder_of(path)).map_err(EngineError::disk)?.available;
        if available < used * SPACE_FACTOR {
            log::warn!(path = %path.display(), used, available, "the file is mostly free; there is no space to rewrite it");
            return Ok((engine, None));
        }
        let found = engine.found();
        probe!("a start compacts a file that is mostly free");
        engine.copy_over(disk, path)?;
        let after = length(disk, path)?;
        let mut engine = Self::open_with(disk, path, sizes)?;
        engine.opened().found = found;
        Ok((engine, Some(Compaction { before, after })))
    }

    /// Replaces the file at `path`, which is this one, by a new one with the same rows.
    fn copy_over<D: Disk>(self, disk: &D, path: &Path) -> Result<(), EngineError> {
        make(disk, path, |transaction| {
            let read = self.tree().database.begin_read().map_err(EngineError::disk)?;
            copy_own_tables(&read, transaction)?;
            Table::ALL.iter().try_for_each(|table| copy(table.definition(), &read, transaction))
        })?;
        self.close()
    }

    /// This engine with all its rows in redb. It is opened anew for that, since its view keeps old pages in use.
    fn checkpointed<D: Disk>(self, disk: &D, path: &Path, sizes: &Sizes) -> Result<Engine, EngineError> {
        if self.memory().layers().is_empty() {
            return Ok(self);
        }
        let found = self.found();
        self.close()?;
        let mut engine = Self::open_with(disk, path, &Sizes { must_checkpoint: true, ..*sizes })?;
        engine.opened().found = found;
        Ok(engine)
    }

    pub(super) fn opened(&mut self) -> &mut Inner {
        Arc::get_mut(&mut self.0).expect("it was opened just now")
    }

    /// Bytes of the disk that are in use. Reads all pages.
    pub fn bytes_used(&self) -> Result<u64, EngineError> {
        let transaction = self.tree().database.begin_write().map_err(EngineError::disk)?;
        let stats = transaction.stats().map_err(EngineError::disk)?;
        transaction.abort().map_err(EngineError::disk)?;
        Ok(on_disk(stats.allocated_pages() * stats.page_size() as u64))
    }
}

fn length<D: Disk>(disk: &D, path: &Path) -> Result<u64, EngineError> {
    disk.open(path).and_then(|file| file.len()).map_err(EngineError::disk)
}
