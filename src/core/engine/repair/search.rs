//! Searches a [file of long values](crate::engine::value_log) without its tree, for files that were set aside as
//! damaged. A value's hash proves that it is the right one, so nothing else in the file has to be sound.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
};

use bytes::Bytes;

use crate::{
    engine::{
        Table,
        value_log::{HEAD_BYTES, row_hash},
    },
    env::{File, ReadFault},
};

/// Bytes that are read apart when a piece has a bad sector.
const BLOCK_BYTES: usize = 4096;

/// A key, and the hash of its row.
pub type ValueId = (Bytes, u64);

/// The values that are looked for.
pub struct ValueSearch {
    hashes: BTreeMap<Bytes, BTreeSet<u64>>,
    key_lengths: BTreeSet<usize>,
}

impl ValueSearch {
    /// A search for all these values at once.
    pub fn new(wanted: impl IntoIterator<Item = ValueId>) -> ValueSearch {
        let mut hashes = BTreeMap::<Bytes, BTreeSet<u64>>::new();
        for (key, hash) in wanted {
            hashes.entry(key).or_default().insert(hash);
        }
        ValueSearch { key_lengths: hashes.keys().map(Bytes::len).collect(), hashes }
    }

    /// The wanted values whose records begin in `piece`, with their bytes in the file.
    pub fn find(&self, file: &dyn File, piece: Range<u64>) -> io::Result<Vec<(ValueId, Range<u64>)>> {
        let (length, longest_key) = (file.len()?, self.key_lengths.last().copied().unwrap_or(0));
        let bytes = read(file, piece.start..length.min(piece.end + (HEAD_BYTES + longest_key) as u64))?;
        let mut found = Vec::new();
        // Each byte may begin a record: following the lengths would lose all records behind a damaged one.
        for (at, head) in bytes.windows(HEAD_BYTES).take((piece.end - piece.start) as usize).enumerate() {
            let number =
                |from: usize| u32::from_le_bytes(head[from..from + 4].try_into().expect("four bytes")) as usize;
            if head[0] != Table::Data as u8 || !self.key_lengths.contains(&number(1)) {
                continue;
            }
            let key_end = at + HEAD_BYTES + number(1);
            let wanted = bytes.get(at + HEAD_BYTES..key_end).and_then(|key| self.hashes.get_key_value(key));
            let value = piece.start + key_end as u64..piece.start + (key_end + number(5)) as u64;
            let Some((key, hashes)) = wanted.filter(|_| value.end <= length) else { continue };
            let hash = row_hash(key, &read(file, value.clone())?);
            if hashes.contains(&hash) {
                found.push(((key.clone(), hash), value));
            }
        }
        Ok(found)
    }
}

/// These bytes of `file`, with zeros for its bad sectors.
fn read(file: &dyn File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; range.end.saturating_sub(range.start) as usize];
    if file.read_at(range.start, &mut bytes).is_ok() {
        return Ok(bytes);
    }
    for (block, offset) in bytes.chunks_mut(BLOCK_BYTES).zip(range.step_by(BLOCK_BYTES)) {
        match file.read_at(offset, block) {
            Err(error) if ReadFault::of(&error).is_some() => block.fill(0),
            result => result?,
        }
    }
    Ok(bytes)
}
