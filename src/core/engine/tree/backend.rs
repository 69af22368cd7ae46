//! The storage backend for redb: a file in which every block has a checksum.
//!
//! redb verifies its own checksums only when it repairs a file, so it would serve data with a flipped bit. This backend
//! therefore adds a checksum to each block, invisibly to redb. A checksum mismatch stops the engine, and the node
//! replaces its files.
//!
//! ```text
//! checksum of the header, header, magic number     two pages
//! 512 checksums, their 512 blocks                  repeated
//! ```
//!
//! Invariants:
//! - a checksum depends on the block's position, so a misplaced block is detected (test
//!   `a_misplaced_block_is_detected`);
//! - a block that was never written is all zeros, and so is its checksum. redb never reads such a block, so if one of
//!   its reads finds one, the block counts as zeroed by corruption (test
//!   `any_length_round_trips_and_regrown_blocks_are_zeroed`);
//! - redb's header is the only block that is overwritten in place. It shares the file's first sector with its checksum,
//!   so a power failure leaves either the old pair or the new one. All other blocks are synced before anything refers
//!   to them (test `a_commit_is_atomic_and_durable`);
//! - a page of checksums is overwritten in place too. This is safe because disks write a sector atomically, and the
//!   checksums of blocks in use do not change (test `a_commit_is_atomic_and_durable`);
//! - a buffered checksum is written to the file before its block is read, and before the next header write, sync or
//!   resize (test `sync_and_header_write_each_flush_buffered_checksums`);
//! - all blocks but the header are aligned with the operating system's pages, so a write dirties only one page (by
//!   construction).

use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use redb::{BackendError, StorageBackend};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    engine::{
        EngineError,
        health::DiskHealth,
        tree::{
            cold_pages::{self, CacheMissPolicy},
            wide_reads::RecentScanReads,
        },
    },
    env::{File, ReadFault},
    threshold::{Threshold, threshold},
};

/// The size in bytes of a checksummed block, which is one redb page or part of a larger one.
pub const BLOCK_BYTES: usize = 4096;

/// The size of a block checksum in bytes.
pub const CHECKSUM_BYTES: usize = 8;

/// The file stores blocks in groups that share one block of checksums. This is the number of data blocks in a group,
/// chosen so that their checksums fill that block exactly.
const BLOCKS_PER_CHECKSUM_GROUP: usize = BLOCK_BYTES / CHECKSUM_BYTES;

/// The approximate limit on the number of checksums that are buffered in memory.
const BUFFERED_CHECKSUMS_MAX: Threshold<usize> = threshold!("unwritten-checksums", 8 * BLOCKS_PER_CHECKSUM_GROUP);

/// The size of the area at the start of the file that holds redb's header, its checksum and the magic number.
const HEADER_AREA_BYTES: usize = 2 * BLOCK_BYTES;

/// The magic number that identifies a data file with this layout of checksummed blocks. It is stored right after redb's
/// header.
const MAGIC: [u8; 8] = *b"MKV-0010";
const MAGIC_OFFSET: usize = CHECKSUM_BYTES + BLOCK_BYTES;

/// The offset in redb's header of four numbers: the header pages per region, the data pages per region, the number of
/// full regions, and the data pages in the last region. Check this again when upgrading redb.
const REGION_LAYOUT_OFFSET: usize = 16;

/// Adapts a [`File`] to redb's storage interface, adding a checksum to every block.
#[derive(Debug)]
pub struct ChecksummedFileBackend {
    file: Box<dyn File>,
    health: Arc<DiskHealth>,
    /// Checksums that are not yet written, by file offset. redb writes its pages one at a time and in no particular
    /// order, so buffering lets adjacent checksums share one write.
    buffered_checksums: Mutex<BTreeMap<usize, [u8; CHECKSUM_BYTES]>>,
    recent_scan_reads: Mutex<RecentScanReads>,
}

/// Returns whether a non-empty file lacks the magic number of this layout, as files from before format 10 do.
pub fn has_older_layout(file: &dyn File) -> io::Result<bool> {
    let length = file.len()?;
    let mut magic = [0; MAGIC.len()];
    if length >= HEADER_AREA_BYTES as u64 {
        file.read_at(MAGIC_OFFSET as u64, &mut magic)?;
    }
    Ok(length > 0 && magic != MAGIC)
}

/// Returns the length in bytes of a file that holds this many blocks, including their checksums.
fn file_length(blocks: usize) -> usize {
    match blocks {
        0 => 0,
        1 => HEADER_AREA_BYTES,
        _ => block_offsets(blocks - 1).data_offset + BLOCK_BYTES,
    }
}

/// Converts a size as redb sees it to the size on disk, including checksums.
pub fn size_with_checksums(bytes: u64) -> u64 {
    file_length(bytes as usize / BLOCK_BYTES) as u64
}

/// The file offsets of a block and of its checksum.
struct BlockOffsets {
    checksum_offset: usize,
    data_offset: usize,
}

fn block_offsets(block: usize) -> BlockOffsets {
    let Some(block) = block.checked_sub(1) else {
        return BlockOffsets { checksum_offset: 0, data_offset: CHECKSUM_BYTES };
    };
    let start = HEADER_AREA_BYTES + block / BLOCKS_PER_CHECKSUM_GROUP * (BLOCKS_PER_CHECKSUM_GROUP + 1) * BLOCK_BYTES;
    let nth = block % BLOCKS_PER_CHECKSUM_GROUP;
    BlockOffsets { checksum_offset: start + nth * CHECKSUM_BYTES, data_offset: start + (1 + nth) * BLOCK_BYTES }
}

/// Splits `blocks` into ranges in which both the blocks and their checksums are contiguous on disk. The header block
/// forms a range of its own.
fn contiguous_block_ranges(blocks: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    let mut next = blocks.start;
    std::iter::from_fn(move || {
        let start = next;
        let end_of_group = start
            .checked_sub(1)
            .map_or(1, |block| (block / BLOCKS_PER_CHECKSUM_GROUP + 1) * BLOCKS_PER_CHECKSUM_GROUP + 1);
        next = end_of_group.min(blocks.end);
        (start < blocks.end).then_some(start..next)
    })
}

fn checksum(block: usize, bytes: &[u8]) -> u64 {
    // Never return a checksum of zero, because that value marks a block that was never written.
    xxh3_64_with_seed(bytes, block as u64).max(1)
}

/// Returns the concatenated checksums of `blocks`, the first of which has the block number `first`.
fn encode_block_checksums(first: usize, blocks: &[u8]) -> Vec<u8> {
    let blocks = blocks.as_chunks::<BLOCK_BYTES>().0.iter().enumerate();
    blocks.flat_map(|(nth, bytes)| checksum(first + nth, bytes).to_le_bytes()).collect()
}

/// Whether a read accepts blocks that were never written, or reports them as corrupt.
#[derive(Clone, Copy, PartialEq)]
pub enum UnwrittenBlockPolicy {
    Accept,
    Reject,
}

/// Verifies `blocks` against their checksums in `sums`. `first` is the number of the first block.
pub fn verify_checksums(first: usize, blocks: &[u8], sums: &[u8], unwritten: UnwrittenBlockPolicy) -> io::Result<()> {
    let (sums, _) = sums.as_chunks::<CHECKSUM_BYTES>();
    for (nth, (bytes, found)) in blocks.as_chunks::<BLOCK_BYTES>().0.iter().zip(sums).enumerate() {
        let block = first + nth;
        let found = u64::from_le_bytes(*found);
        let is_unwritten = found == 0 && bytes.iter().all(|byte| *byte == 0);
        if is_unwritten && unwritten == UnwrittenBlockPolicy::Reject {
            return Err(crate::env::ZeroedBlockError(format!("block {block} of the file has only zeros")).into());
        }
        if !is_unwritten && found != checksum(block, bytes) {
            return Err(
                ReadFault::WrongBytes.into_io_error(format!("block {block} of the file is not what was written there"))
            );
        }
    }
    Ok(())
}

impl ChecksummedFileBackend {
    pub fn new(file: Box<dyn File>, health: Arc<DiskHealth>) -> ChecksummedFileBackend {
        file.advise_random_access();
        ChecksummedFileBackend {
            file,
            health,
            buffered_checksums: Mutex::default(),
            recent_scan_reads: Mutex::default(),
        }
    }

    fn buffered_checksums(&self) -> MutexGuard<'_, BTreeMap<usize, [u8; CHECKSUM_BYTES]>> {
        self.buffered_checksums.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes all buffered checksums to the file.
    fn write_checksums(&self) -> io::Result<()> {
        let mut unwritten = self.buffered_checksums();
        for run in Vec::from_iter(&*unwritten).chunk_by(|(a, _), (b, _)| **a + CHECKSUM_BYTES == **b) {
            self.file.write_at(*run[0].0 as u64, &Vec::from_iter(run.iter().flat_map(|(_, sum)| **sum)))?;
        }
        unwritten.clear();
        Ok(())
    }

    /// Records any error in [`DiskHealth`], because redb may swallow it, and converts the result for redb.
    fn record_error<T>(&self, result: io::Result<T>) -> Result<T, BackendError> {
        result.inspect_err(|error| self.health.record_error(EngineError::io(error))).map_err(BackendError::Io)
    }

    fn block_count(&self) -> io::Result<usize> {
        let length = self.file.len()? as usize;
        let Some(body_bytes) = length.checked_sub(HEADER_AREA_BYTES) else { return Ok(0) };
        let groups = body_bytes / BLOCK_BYTES / (BLOCKS_PER_CHECKSUM_GROUP + 1);
        let rest = body_bytes / BLOCK_BYTES % (BLOCKS_PER_CHECKSUM_GROUP + 1);
        Ok(1 + groups * BLOCKS_PER_CHECKSUM_GROUP + rest.saturating_sub(1))
    }

    /// Fails if the file is shorter than redb's header says. Such a file is corrupt, because redb syncs a file
    /// extension before it writes the header, and syncs the header before it truncates the file.
    pub fn check_length(&self) -> io::Result<()> {
        let blocks = self.block_count()?;
        let mut header = [0; BLOCK_BYTES];
        if blocks > 0 {
            self.read_blocks(0, &mut header, UnwrittenBlockPolicy::Reject)?;
        }
        let numbers = header[REGION_LAYOUT_OFFSET..].as_chunks().0;
        let [header_pages, data_pages, full_regions, last_region_pages] =
            std::array::from_fn(|nth| u32::from_le_bytes(numbers[nth]) as usize);
        let needed = 1
            + full_regions * (header_pages + data_pages)
            + if last_region_pages > 0 { header_pages + last_region_pages } else { 0 };
        if blocks < needed {
            return Err(ReadFault::WrongBytes.into_io_error(format!("the file is truncated after {blocks} blocks")));
        }
        Ok(())
    }

    /// Reads whole blocks starting at block number `first`, and verifies their checksums.
    pub fn read_blocks(&self, first: usize, out: &mut [u8], unwritten: UnwrittenBlockPolicy) -> io::Result<()> {
        for run in contiguous_block_ranges(first..first + out.len() / BLOCK_BYTES) {
            let part = &mut out[(run.start - first) * BLOCK_BYTES..(run.end - first) * BLOCK_BYTES];
            let (BlockOffsets { checksum_offset, data_offset }, mut sums) =
                (block_offsets(run.start), vec![0; run.len() * CHECKSUM_BYTES]);
            let block = (data_offset as u64, part.len());
            let sum_at = (checksum_offset as u64, sums.len());
            if !self.file.read_cached_at(block.0, part)? {
                self.on_cache_miss(&[self.read_ahead_range(block), sum_at]);
                self.file.read_at(block.0, part)?;
            }
            if self.buffered_checksums().range(checksum_offset..checksum_offset + sums.len()).next().is_some() {
                self.write_checksums()?;
            }
            if !self.file.read_cached_at(sum_at.0, &mut sums)? {
                self.on_cache_miss(&[sum_at]);
                self.file.read_at(sum_at.0, &mut sums)?;
            }
            verify_checksums(run.start, part, &sums, unwritten)?;
        }
        Ok(())
    }

    /// Returns the file offset and length to read from disk after a cache miss on the given bytes. During a long scan,
    /// the result may also cover neighbouring blocks, as read-ahead.
    #[cold]
    fn read_ahead_range(&self, (offset, bytes): (u64, usize)) -> (u64, usize) {
        if CacheMissPolicy::current() != CacheMissPolicy::ReadWithNeighbours {
            return (offset, bytes);
        }
        let read = self
            .recent_scan_reads
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .range_to_read(offset..offset + bytes as u64);
        (read.start, (read.end - read.start) as usize)
    }

    /// Handles a cache miss. `needed` lists the offset and length of each file range that the read needs; the first is
    /// uncached. Returns only if the current `CacheMissPolicy` is to wait for the disk; otherwise unwinds out of redb.
    #[cold]
    fn on_cache_miss(&self, needed: &[(u64, usize)]) {
        self.health.record_cache_miss();
        if CacheMissPolicy::current().reads_ahead() {
            needed.iter().for_each(|(offset, bytes)| self.file.read_ahead(*offset, *bytes as u64));
        }
        if CacheMissPolicy::current() != CacheMissPolicy::BlockUntilRead {
            cold_pages::unwind_out_of_redb();
        }
    }

    /// Writes whole blocks starting at block number `first`. Their checksums are buffered in memory and written later,
    /// except that of block 0, the file header, which is written together with its block.
    fn write_blocks(&self, first: usize, data: &[u8]) -> io::Result<()> {
        for run in contiguous_block_ranges(first..first + data.len() / BLOCK_BYTES) {
            let part = &data[(run.start - first) * BLOCK_BYTES..(run.end - first) * BLOCK_BYTES];
            let (BlockOffsets { checksum_offset, data_offset }, sums) =
                (block_offsets(run.start), encode_block_checksums(run.start, part));
            if run.start == 0 || self.buffered_checksums().len() >= BUFFERED_CHECKSUMS_MAX.get() {
                self.write_checksums()?;
            }
            if run.start == 0 {
                self.file.write_at(0, &[&sums, part].concat())?;
                continue;
            }
            self.file.write_at(data_offset as u64, part)?;
            self.buffered_checksums()
                .extend((checksum_offset..).step_by(CHECKSUM_BYTES).zip(sums.as_chunks().0.iter().copied()));
        }
        Ok(())
    }

    /// Reads the blocks that cover `length` bytes at `offset`. Calls `work` with the first block's number, the blocks,
    /// and the range of the requested bytes within them.
    fn with_covering_blocks(
        &self,
        offset: u64,
        length: usize,
        unwritten: UnwrittenBlockPolicy,
        work: impl FnOnce(usize, &mut [u8], Range<usize>) -> io::Result<()>,
    ) -> io::Result<()> {
        let first = offset as usize / BLOCK_BYTES;
        let within = offset as usize % BLOCK_BYTES;
        let mut blocks = vec![0; (within + length).next_multiple_of(BLOCK_BYTES)];
        self.read_blocks(first, &mut blocks, unwritten)?;
        work(first, &mut blocks, within..within + length)
    }

    fn resize(&self, blocks: usize) -> io::Result<()> {
        self.write_checksums()?;
        let before = self.block_count()?;
        if blocks < before && blocks > 1 {
            // Zero the checksums of the truncated blocks, because the page that holds those checksums may survive the
            // truncation. If the file grows again, the blocks come back as zeros, and would not match their old
            // checksums.
            let truncated = contiguous_block_ranges(blocks..before).next().expect("at least one block is truncated");
            self.file.write_at(
                block_offsets(truncated.start).checksum_offset as u64,
                &vec![0; truncated.len() * CHECKSUM_BYTES],
            )?;
        }
        self.file.set_len(file_length(blocks) as u64)?;
        if before == 0 && blocks > 0 {
            self.file.write_at(MAGIC_OFFSET as u64, &MAGIC)?;
        }
        Ok(())
    }
}

fn is_aligned(offset: u64, length: usize) -> bool {
    offset.is_multiple_of(BLOCK_BYTES as u64) && length.is_multiple_of(BLOCK_BYTES)
}

impl StorageBackend for ChecksummedFileBackend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok((self.record_error(self.block_count())? * BLOCK_BYTES) as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        if is_aligned(offset, out.len()) {
            let read = self.read_blocks(offset as usize / BLOCK_BYTES, out, UnwrittenBlockPolicy::Reject);
            // Do not report a fault during read-ahead: redb refuses all reads after an error, and this page may never
            // be needed.
            if read
                .as_ref()
                .is_err_and(|error| ReadFault::from_error(error).is_some() && CacheMissPolicy::current().reads_ahead())
            {
                cold_pages::unwind_out_of_redb();
            }
            return self.record_error(read);
        }
        self.record_error(self.with_covering_blocks(
            offset,
            out.len(),
            UnwrittenBlockPolicy::Reject,
            |_, blocks, bytes| {
                out.copy_from_slice(&blocks[bytes]);
                Ok(())
            },
        ))
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        assert!(len.is_multiple_of(BLOCK_BYTES as u64), "the file length must be a multiple of the block size");
        self.record_error(self.resize(len as usize / BLOCK_BYTES))
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.record_error(self.write_checksums().and_then(|()| self.file.sync()))
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        if is_aligned(offset, data.len()) {
            return self.record_error(self.write_blocks(offset as usize / BLOCK_BYTES, data));
        }
        // Writing part of a block, such as the header, requires reading the block first. That read must wait for the
        // disk, even on a thread that normally aborts a cache miss by unwinding out of redb. Such a thread can get here
        // because redb writes out buffered pages during reads, and unwinding would poison the mutex that redb holds
        // meanwhile.
        let write = || {
            self.with_covering_blocks(offset, data.len(), UnwrittenBlockPolicy::Accept, |first, blocks, bytes| {
                blocks[bytes].copy_from_slice(data);
                self.write_blocks(first, blocks)
            })
        };
        self.record_error(
            CacheMissPolicy::BlockUntilRead.run_read_with_policy(write).expect("a read that waits does not unwind"),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An in-memory file that reports every block as uncached.
    #[derive(Debug, Default)]
    struct MemoryFile(Mutex<Vec<u8>>);

    impl File for MemoryFile {
        fn len(&self) -> io::Result<u64> {
            Ok(self.0.lock().unwrap().len() as u64)
        }

        fn allocated_bytes(&self) -> io::Result<u64> {
            self.len()
        }

        fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
            out.copy_from_slice(&self.0.lock().unwrap()[offset as usize..][..out.len()]);
            Ok(())
        }

        fn read_cached_at(&self, _offset: u64, _out: &mut [u8]) -> io::Result<bool> {
            Ok(false)
        }

        fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
            self.0.lock().unwrap()[offset as usize..][..bytes.len()].copy_from_slice(bytes);
            Ok(())
        }

        fn set_len(&self, len: u64) -> io::Result<()> {
            self.0.lock().unwrap().resize(len as usize, 0);
            Ok(())
        }

        fn sync(&self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Changes the bytes of the file behind the backend's back.
    fn edit_file(backend: &ChecksummedFileBackend, edit: impl FnOnce(&mut [u8])) {
        let mut bytes = vec![0; backend.file.len().unwrap() as usize];
        backend.file.read_at(0, &mut bytes).unwrap();
        edit(&mut bytes);
        backend.file.write_at(0, &bytes).unwrap();
    }

    fn backend(count: u64) -> ChecksummedFileBackend {
        let backend = ChecksummedFileBackend::new(Box::new(MemoryFile::default()), Arc::default());
        backend.set_len(count * BLOCK_BYTES as u64).unwrap();
        assert_eq!(backend.len().unwrap(), count * BLOCK_BYTES as u64);
        backend
    }

    #[test]
    fn writes_round_trip_and_a_flipped_bit_is_detected() {
        let backend = backend(4);
        let data: Vec<u8> = (0..2 * BLOCK_BYTES).map(|byte| byte as u8).collect();
        backend.write(BLOCK_BYTES as u64, &data).unwrap();
        backend.write(BLOCK_BYTES as u64 - 3, b"abcdef").unwrap();
        let mut read = vec![0; 8];
        backend.read(BLOCK_BYTES as u64 - 4, &mut read).unwrap();
        assert_eq!(read, b"\0abcdef\x03");
        // Flip a bit in the third block, and then one in the checksum of a block that was never written.
        for (at, block) in [(block_offsets(2).data_offset + 100, 2), (block_offsets(3).checksum_offset + 1, 3)] {
            edit_file(&backend, |file| file[at] ^= 4);
            let error = backend.read_blocks(block, &mut [0; BLOCK_BYTES], UnwrittenBlockPolicy::Accept).unwrap_err();
            assert!(error.to_string().contains(&format!("block {block} of the file")), "{error}");
        }
        backend.read(0, &mut vec![0; 2 * BLOCK_BYTES]).unwrap();
    }

    #[test]
    fn partial_write_blocks_even_inside_a_non_blocking_read() {
        for on_miss in [CacheMissPolicy::AbortRead, CacheMissPolicy::ReadPageInBackground] {
            let backend = backend(2);
            let mut header = [0; 320];
            assert!(
                on_miss.run_read_with_policy(|| backend.write(0, &[7; 320]).unwrap()).is_some(),
                "the write must not unwind"
            );
            assert!(
                on_miss.run_read_with_policy(|| backend.read(0, &mut header)).is_none(),
                "reading an uncached block must unwind"
            );
            backend.read(0, &mut header).unwrap();
            assert_eq!(header, [7; 320]);
        }
    }

    #[test]
    fn a_misplaced_block_is_detected() {
        let backend = backend(3);
        backend.write(BLOCK_BYTES as u64, &[7; 2 * BLOCK_BYTES]).unwrap();
        backend.sync_data().unwrap();
        edit_file(&backend, |file| {
            file.copy_within(block_offsets(1).data_offset..block_offsets(2).data_offset, block_offsets(2).data_offset);
            file.copy_within(
                block_offsets(1).checksum_offset..block_offsets(2).checksum_offset,
                block_offsets(2).checksum_offset,
            );
        });
        assert!(backend.read(BLOCK_BYTES as u64, &mut [0; 16]).is_ok());
        assert!(backend.read(2 * BLOCK_BYTES as u64, &mut [0; 16]).is_err());
    }

    #[test]
    fn sync_and_header_write_each_flush_buffered_checksums() {
        for is_synced in [false, true] {
            let backend = backend(6);
            [4, 1, 2].into_iter().for_each(|block| backend.write_blocks(block, &[7; BLOCK_BYTES]).unwrap());
            if is_synced { backend.sync_data() } else { backend.write(0, &[1; BLOCK_BYTES]) }.unwrap();
            let mut read = vec![0; 5 * BLOCK_BYTES];
            ChecksummedFileBackend::new(backend.file, Arc::default())
                .read_blocks(1, &mut read, UnwrittenBlockPolicy::Accept)
                .unwrap();
            assert_eq!(Vec::from_iter(read.into_iter().step_by(BLOCK_BYTES)), [7, 7, 0, 7, 0]);
        }
    }

    /// Covers writes that cross the boundary of a checksum group, and file lengths that end inside a group.
    #[test]
    fn any_length_round_trips_and_regrown_blocks_are_zeroed() {
        let block = |n: usize| vec![n as u8 | 1; BLOCK_BYTES];
        for count in [
            1,
            2,
            BLOCKS_PER_CHECKSUM_GROUP,
            BLOCKS_PER_CHECKSUM_GROUP + 1,
            BLOCKS_PER_CHECKSUM_GROUP + 2,
            2 * BLOCKS_PER_CHECKSUM_GROUP + 3,
        ] {
            let backend = backend(count as u64);
            let data: Vec<u8> = (0..count).flat_map(block).collect();
            backend.write(0, &data).unwrap();
            let mut read = vec![0; data.len()];
            backend.read(0, &mut read).unwrap();
            assert!(read == data, "{count} blocks");
            for kept_blocks in [count - 1, count / 2].into_iter().filter(|kept_blocks| *kept_blocks > 0) {
                backend.set_len((kept_blocks * BLOCK_BYTES) as u64).unwrap();
                backend.set_len((count * BLOCK_BYTES) as u64).unwrap();
                backend.read_blocks(0, &mut read, UnwrittenBlockPolicy::Accept).unwrap();
                let (kept, regrown) = read.split_at(kept_blocks * BLOCK_BYTES);
                assert!(
                    kept == &data[..kept.len()] && regrown.iter().all(|byte| *byte == 0),
                    "{kept_blocks} of {count} blocks"
                );
            }
            assert!(!has_older_layout(&*backend.file).unwrap());
        }
    }
}
