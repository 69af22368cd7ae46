//! The file format of a point. Rows, deletions and TTLs are written as in an increment.
//!
//! ```text
//! # matrixkv point NAME    the file's own name, so that renaming is detected
//! # position JSON          the revisions of the snapshot
//! # stamp MILLIS           the stamp of the TTLs, if a shard has one
//! # elapsed MILLISms       how much unchanged keys have aged since the previous point, if the shards report it
//! # metadata JSON          the users and settings, if they have changed or a full backup shares the snapshot
//! # cleared START END      all earlier keys of this range are deleted; a TAB separates the two keys
//! ...                      the rows of these ranges, and the other changed keys
//! # end CHECKSUM
//! ```

use std::path::Path;

use matrixkv_base::types::KeyRange;
use matrixkv_client::{
    api::export::{Metadata, Revisions},
    row_format::unescape,
};

use super::{UNFINISHED, catalog::Point};
use crate::{
    Error, NewFile, Repository, Result,
    files::{
        lines::Lines,
        pairs::{CLEARED, DELETED, Entry, PairReader, STAMP, cleared_range, stamp_line},
        parts::{LAST_LINE, METADATA},
    },
};

const FIRST_LINE: &str = "# matrixkv point ";
const POSITION: &str = "# position ";
const ELAPSED: &str = "# elapsed ";

/// The size of one read. Most points fit into a single read.
pub(super) const PIECE_BYTES: usize = 2 << 20;

pub(super) struct PointWriter {
    file: Box<dyn NewFile>,
    sum: crc32fast::Hasher,
    bytes: u64,
}

impl PointWriter {
    /// Starts the file of `point`. `elapsed` is the [time](super::Position::elapsed_since) since the previous point,
    /// and `metadata` is JSON.
    pub fn new(
        repository: &Repository,
        point: &Point,
        revisions: &Revisions,
        elapsed: Option<u64>,
        metadata: Option<&str>,
    ) -> Result<Self> {
        let path = point.path();
        let file = repository.create_text(&path.with_file_name(UNFINISHED), &path)?;
        let mut writer = PointWriter { file, sum: crc32fast::Hasher::new(), bytes: 0 };
        let position = serde_json::to_string(revisions).expect("the types of the API are JSON");
        writer.write(&format!("{FIRST_LINE}{}\n{POSITION}{position}\n", point.name()))?;
        if let stamp @ Some(_) = revisions.stamp {
            writer.write(&stamp_line(stamp))?;
        }
        if let Some(millis) = elapsed {
            writer.write(&format!("{ELAPSED}{millis}ms\n"))?;
        }
        if let Some(json) = metadata {
            writer.write(&format!("{METADATA}{json}\n"))?;
        }
        Ok(writer)
    }

    pub fn write(&mut self, lines: &str) -> Result<()> {
        self.sum.update(lines.as_bytes());
        self.bytes += lines.len() as u64;
        self.file.append(lines.as_bytes())
    }

    /// Makes the point durable, and returns its uncompressed size.
    pub fn finish(mut self, point: &Point) -> Result<u64> {
        self.write(&format!("{LAST_LINE} {:08x}\n", self.sum.clone().finalize()))?;
        self.file.finish(&point.path())?;
        Ok(self.bytes)
    }
}

/// A parsed line of a point.
pub(super) enum Item<'a> {
    /// The JSON of a [`super::Position`]. A restore does not need the position, so the JSON is not parsed here.
    Position(&'a str),
    Stamp(u64),
    /// The milliseconds since the previous point. This line precedes all rows.
    Elapsed(u64),
    Metadata(Metadata),
    Cleared(KeyRange),
    /// A key with its entry, or with `None` if the key was deleted.
    Row(Vec<u8>, Option<Entry>),
}

fn corrupt_point(path: &Path) -> Error {
    Error::corrupt(format_args!("{} is damaged", path.display()))
}

/// Calls `take` with each item of `point`. The checksum comes last, so the items are valid only if the call succeeds.
/// `first_piece` holds the first [`PIECE_BYTES`] of the file, if the caller has already read them.
pub(super) fn read_point(
    repository: &Repository,
    point: &Point,
    first_piece: Option<Vec<u8>>,
    mut take: impl FnMut(Item<'_>) -> Result<()>,
) -> Result<()> {
    let path = point.path();
    let mut lines = Lines::new(repository, &path, PIECE_BYTES);
    if let Some(piece) = first_piece {
        lines.begin_with(piece);
    }
    let mut next_line = || String::from_utf8(lines.next()?).map_err(|_| corrupt_point(&path));
    let mut sum = crc32fast::Hasher::new();
    let mut reader = PairReader::escaped();
    let mut line = next_line()?;
    if line != format!("{FIRST_LINE}{}\n", point.name()) {
        return Err(Error::corrupt(format_args!("{}, or had another name", corrupt_point(&path))));
    }
    loop {
        sum.update(line.as_bytes());
        line = next_line()?;
        if let Some(stored) = line.strip_prefix(LAST_LINE) {
            let is_valid = stored.trim() == format!("{:08x}", sum.finalize()) && next_line()?.trim().is_empty();
            return if is_valid { Ok(()) } else { Err(corrupt_point(&path)) };
        }
        let item =
            line.strip_suffix('\n').and_then(|line| parse(line, &mut reader)).ok_or_else(|| corrupt_point(&path))?;
        if let Some(item) = item {
            take(item)?;
        }
    }
}

/// Parses `line`. Returns `None` if the line is invalid, and `Some(None)` if it has no item.
fn parse<'a>(line: &'a str, reader: &mut PairReader) -> Option<Option<Item<'a>>> {
    let item = if let Some(json) = line.strip_prefix(POSITION) {
        Item::Position(json)
    } else if let Some(digits) = line.strip_prefix(STAMP) {
        Item::Stamp(digits.parse().ok()?)
    } else if let Some(millis) = line.strip_prefix(ELAPSED) {
        Item::Elapsed(millis.strip_suffix("ms")?.parse().ok()?)
    } else if let Some(json) = line.strip_prefix(METADATA) {
        Item::Metadata(serde_json::from_str(json).ok()?)
    } else if let Some(ends) = line.strip_prefix(CLEARED) {
        Item::Cleared(cleared_range(ends)?)
    } else if let Some(key) = line.strip_prefix(DELETED) {
        Item::Row(unescape(key)?, None)
    } else if let Some((key, value)) = reader.row(line).ok()? {
        let (key, entry) = reader.entry(key, value).ok()?;
        Item::Row(key, Some(entry))
    } else {
        return Some(None);
    };
    Some(Some(item))
}
