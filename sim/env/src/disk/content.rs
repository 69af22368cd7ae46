//! The contents of a file, in two versions: the current bytes, and the bytes as of the last sync, which survive a power
//! failure.

use std::{collections::BTreeSet, ops::Range};

use matrixkv::types::Rng;

/// The unit that a real disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// The granularity at which changes are tracked and synced. It matches redb's page size.
const BLOCK_BYTES: usize = 4096;

/// The bytes of a file. Intermediate versions are not kept, so after a power failure each sector holds either its
/// synced or its latest contents.
#[derive(Clone, Debug, Default)]
pub(super) struct Content {
    bytes: Vec<u8>,
    /// The file as it was at the last sync.
    durable: Vec<u8>,
    /// Dirty blocks, which the next sync writes.
    changed: BTreeSet<usize>,
    /// Blocks that a sync failed to write. Later syncs skip them unless they are modified again.
    forgotten: BTreeSet<usize>,
    /// Allocated blocks. All others are holes, such as those left by extending the file, and take no space.
    held: BTreeSet<usize>,
}

/// Returns the blocks that overlap the bytes `from..to`.
fn blocks(from: usize, to: usize) -> std::ops::Range<usize> {
    if from < to { from / BLOCK_BYTES..to.div_ceil(BLOCK_BYTES) } else { 0..0 }
}

/// Which of a file's unsynced writes survive a power failure.
#[derive(Clone, Copy)]
enum Survival {
    LosesAll,
    KeepsAll,
    ByBlock,
    BySector,
}

impl Content {
    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the disk space that the file takes.
    pub(super) fn occupied(&self) -> u64 {
        (self.held.len() * BLOCK_BYTES) as u64
    }

    /// Returns the additional disk space that writing `bytes` bytes at `offset` would take.
    pub(super) fn space_for(&self, offset: usize, bytes: usize) -> u64 {
        let holes = blocks(offset, offset + bytes).filter(|block| !self.held.contains(block)).count();
        (holes * BLOCK_BYTES) as u64
    }

    /// Fills `out` with the bytes at `offset`. Returns `None` if the file is too short.
    pub(super) fn read(&self, offset: usize, out: &mut [u8]) -> Option<()> {
        let end = offset.checked_add(out.len())?;
        out.copy_from_slice(self.bytes.get(offset..end)?);
        Some(())
    }

    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if end > self.len() {
            self.bytes.resize(end, 0);
        }
        self.bytes[offset..end].copy_from_slice(bytes);
        self.changed.extend(blocks(offset, end));
        self.held.extend(blocks(offset, end));
    }

    /// Punches a hole over the blocks that lie entirely within these bytes.
    pub(super) fn discard(&mut self, offset: usize, bytes: usize) {
        for block in offset.div_ceil(BLOCK_BYTES)..(offset + bytes).min(self.len()) / BLOCK_BYTES {
            self.bytes[block * BLOCK_BYTES..][..BLOCK_BYTES].fill(0);
            self.changed.insert(block);
            self.held.remove(&block);
        }
    }

    pub(super) fn set_len(&mut self, len: usize) {
        self.changed.extend(blocks(len, self.len()));
        self.resize(len);
    }

    fn resize(&mut self, len: usize) {
        self.bytes.resize(len, 0);
        drop(self.held.split_off(&len.div_ceil(BLOCK_BYTES)));
    }

    pub(super) fn sync(&mut self) {
        self.durable.resize(self.len(), 0);
        for block in std::mem::take(&mut self.changed) {
            let range = block * BLOCK_BYTES..((block + 1) * BLOCK_BYTES).min(self.bytes.len());
            if !range.is_empty() {
                self.durable[range.clone()].copy_from_slice(&self.bytes[range]);
            }
            self.forgotten.remove(&block);
        }
    }

    /// Handles a failed sync as Linux does: marks the dirty blocks clean without writing them.
    pub(super) fn fail_to_sync(&mut self) {
        self.forgotten.append(&mut self.changed);
    }

    /// Returns a fully durable copy of the bytes that `cp` would read, including blocks that a failed sync left
    /// unwritten.
    pub(super) fn as_current(&self) -> Content {
        Content {
            bytes: self.bytes.clone(),
            durable: self.bytes.clone(),
            held: self.held.clone(),
            ..Content::default()
        }
    }

    /// Returns a copy of the file as of its last sync.
    pub(super) fn as_synced(&self) -> Content {
        Content { bytes: self.durable.clone(), durable: self.durable.clone(), ..Content::default() }
    }

    /// Discards a random part of the unsynced changes, and returns the number of bytes reverted. Bytes count even if
    /// their value was the same: redb fills new pages with a pattern only in debug builds, so the trace must not depend
    /// on their values.
    pub(super) fn power_loss(&mut self, rng: &mut Rng) -> u64 {
        let survival =
            [Survival::LosesAll, Survival::KeepsAll, Survival::ByBlock, Survival::BySector][rng.below(4) as usize];
        let len = if survival.keeps(rng) { self.len() } else { self.durable.len() };
        let longest = self.len().max(self.durable.len());
        self.bytes.resize(longest, 0);
        let mut lost = longest.abs_diff(len) as u64;
        self.changed.append(&mut self.forgotten);
        for block in self.changed.clone() {
            let start = block * BLOCK_BYTES;
            let step = if matches!(survival, Survival::BySector) { SECTOR_BYTES } else { BLOCK_BYTES };
            for part in (start..start + BLOCK_BYTES).step_by(step) {
                if !survival.keeps(rng) {
                    lost += self.restore(block, part..part + step);
                }
            }
        }
        self.resize(len);
        self.sync();
        lost
    }

    /// Reverts `part` of `block` to its synced contents, with zeros beyond the synced length. Returns the number of
    /// bytes reverted.
    fn restore(&mut self, block: usize, part: Range<usize>) -> u64 {
        let now = part.start.min(self.len())..part.end.min(self.len());
        let old = part.start.min(self.durable.len())..now.end.min(self.durable.len());
        let (bytes, durable) = (&mut self.bytes[now.clone()], &self.durable[old]);
        bytes[..durable.len()].copy_from_slice(durable);
        bytes[durable.len()..].fill(0);
        if block * BLOCK_BYTES < self.durable.len() {
            self.held.insert(block);
        }
        now.len() as u64
    }

    /// Flips a random bit within `among`, or anywhere if that is `None`. Returns the byte's offset, or `None` if the
    /// file has no bytes in that range.
    pub(super) fn flip_bit(&mut self, among: Option<Range<u64>>, rng: &mut Rng) -> Option<usize> {
        let len = self.bytes.len() as u64;
        let among = among.map_or(0..len, |among| among.start..among.end.min(len));
        if among.is_empty() {
            return None;
        }
        let place = (among.start + rng.below(among.end - among.start)) as usize;
        let bit = 1 << rng.below(8);
        self.bytes[place] ^= bit;
        // In an unsynced block, only the new version is corrupted, and the durable one stays intact.
        let block = place / BLOCK_BYTES;
        if !self.changed.contains(&block) && !self.forgotten.contains(&block) {
            self.durable.get_mut(place).into_iter().for_each(|byte| *byte ^= bit);
        }
        Some(place)
    }
}

impl Survival {
    fn keeps(self, rng: &mut Rng) -> bool {
        match self {
            Survival::LosesAll => false,
            Survival::KeepsAll => true,
            Survival::ByBlock | Survival::BySector => rng.chance(0.5),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{BLOCK_BYTES, Content, Rng, SECTOR_BYTES};

    #[derive(Clone, Debug)]
    enum Step {
        Write(usize, usize, u8),
        SetLen(usize),
        Sync,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            6 => (0..20_000usize, 1..9000usize, 1u8..).prop_map(|(at, len, byte)| Step::Write(at, len, byte)),
            2 => (0..30_000usize).prop_map(Step::SetLen),
            1 => Just(Step::Sync),
        ]
    }

    fn apply(content: &mut Content, model: &mut Vec<u8>, step: &Step) {
        match *step {
            Step::Write(at, len, byte) => {
                content.write(at, &vec![byte; len]);
                model.resize(model.len().max(at + len), 0);
                model[at..at + len].fill(byte);
            }
            Step::SetLen(len) => {
                content.set_len(len);
                model.resize(len, 0);
            }
            Step::Sync => content.sync(),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]

        /// After a power failure, each sector holds either its synced or its latest contents.
        #[test]
        fn what_was_synced_and_not_changed_survives(steps in proptest::collection::vec(step(), 0..12), seed: u64) {
            let (mut content, mut model, mut synced) = (Content::default(), Vec::new(), Vec::new());
            for step in &steps {
                apply(&mut content, &mut model, step);
                prop_assert_eq!(&content.bytes, &model);
                if matches!(step, Step::Sync) {
                    synced = model.clone();
                }
            }
            content.power_loss(&mut Rng::new(seed));
            prop_assert!(content.len() == synced.len() || content.len() == model.len());
            let at = |bytes: &[u8], place: usize| bytes.get(place).copied().unwrap_or(0);
            for (number, sector) in content.bytes.chunks(SECTOR_BYTES).enumerate() {
                let is = |other: &[u8]| {
                    sector.iter().enumerate().all(|(place, byte)| *byte == at(other, number * SECTOR_BYTES + place))
                };
                prop_assert!(is(&synced) || is(&model), "sector {} is neither old nor new", number);
            }
            let survived = content.bytes.clone();
            content.power_loss(&mut Rng::new(seed + 1));
            prop_assert_eq!(&content.bytes, &survived);
        }
    }

    #[test]
    fn unsynced_writes_are_lost_kept_and_torn() {
        let (mut lost, mut kept, mut torn) = (0, 0, 0);
        for seed in 0..200 {
            let mut content = Content::default();
            content.write(0, &[1; 4096]);
            content.sync();
            content.write(0, &[2; 4096]);
            content.power_loss(&mut Rng::new(seed));
            match content.bytes.iter().filter(|byte| **byte == 2).count() {
                0 => lost += 1,
                4096 => kept += 1,
                _ => torn += 1,
            }
        }
        assert!(lost > 40 && kept > 40 && torn > 20, "lost {lost}, kept {kept}, torn {torn}");
    }
    /// Fails if a bit flip is always applied to both the current and the durable contents.
    #[test]
    fn a_bit_that_flips_in_what_was_not_synced_leaves_the_durable_file_sound() {
        let rng = &mut Rng::new(1);
        let mut content = Content::default();
        content.write(0, &[1; 2 * BLOCK_BYTES]);
        content.sync();
        content.write(0, &[2]);
        let flipped = |bytes: &[u8], new: &[u8]| bytes.iter().zip(new).filter(|(a, b)| a != b).count();
        let (bytes, durable) = (content.bytes.clone(), content.durable.clone());
        content.flip_bit(Some(0..BLOCK_BYTES as u64), rng).unwrap();
        assert_eq!((flipped(&content.bytes, &bytes), flipped(&content.durable, &durable)), (1, 0));
        content.flip_bit(Some(BLOCK_BYTES as u64..2 * BLOCK_BYTES as u64), rng).unwrap();
        assert_eq!((flipped(&content.bytes, &bytes), flipped(&content.durable, &durable)), (2, 1));
    }
}
