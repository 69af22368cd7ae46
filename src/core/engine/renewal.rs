//! Damage that no read meets. redb answers from its cache, and a journal is read only at a start, so such damage would
//! wait for a restart, when other nodes may have some too. A scrub therefore checks all blocks of redb's file, and has
//! the file [rewritten](super::rewrite) if one is wrong. That repairs a block that is cached or free, and meets any
//! other. The scrub also has the journal flushed, so that no start needs its old records.

use std::{path::Path, sync::atomic::Ordering};

use redb::StorageBackend as _;

use super::{
    Engine, EngineError,
    backend::{BLOCK_BYTES, Backend, Failure},
};
use crate::{env::Disk, log, probe::probe};

/// The work that a scrub has asked for. Each includes the one before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Renewal {
    None,
    Flush,
    Rewrite,
}

impl Engine {
    /// Checks about `bytes` of the file at `path`, which is this one, from `offset` on. Gives the next offset, if there
    /// is more to check. The next looks of the [`super::Reclaimer`] act on the result. It blocks like [`Self::flush`].
    pub fn check_blocks<D: Disk>(
        &self,
        disk: &D,
        path: &Path,
        offset: u64,
        bytes: u64,
    ) -> Result<Option<u64>, EngineError> {
        let mut tree = self.tree();
        self.check()?;
        let file = Backend::new(disk.open(path).map_err(EngineError::disk)?, Failure::default());
        let left = file.len().map_err(EngineError::disk)?.saturating_sub(offset);
        let mut blocks = vec![0; left.min(bytes.next_multiple_of(BLOCK_BYTES as u64)) as usize];
        let read = file.read(offset, &mut blocks);
        // A flush writes blocks long before their checksums.
        if read.is_err() && self.under_way().is_some() {
            while self.flush_part(&mut tree).inspect_err(|error| self.fail(error))? {}
            return Ok(Some(offset));
        }
        match read {
            Ok(()) if blocks.len() as u64 == left => self.ask_for(Renewal::Flush),
            Ok(()) => return Ok(Some(offset + blocks.len() as u64)),
            // A power cut leaves such blocks too, where a flush was writing.
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                probe!("a scrub finds a wrong block, and has the file rewritten");
                log::warn!(path = %path.display(), %error, "a block is wrong: the file is rewritten");
                self.ask_for(Renewal::Rewrite);
            }
            Err(error) => return Err(EngineError::disk(error)),
        }
        Ok(None)
    }

    /// Whether a wrong block waits for the rewrite of its file.
    pub fn is_rewrite_due(&self) -> bool {
        self.renewal() == Renewal::Rewrite
    }

    fn ask_for(&self, renewal: Renewal) {
        self.0.renewal.fetch_max(renewal as u8, Ordering::AcqRel);
    }

    pub(super) fn renewal(&self) -> Renewal {
        [Renewal::None, Renewal::Flush, Renewal::Rewrite][usize::from(self.0.renewal.load(Ordering::Acquire))]
    }

    /// A shrinking has done this work.
    pub(super) fn renewed(&self, done: Renewal) {
        let _ = self.0.renewal.compare_exchange(done as u8, Renewal::None as u8, Ordering::AcqRel, Ordering::Acquire);
    }
}
