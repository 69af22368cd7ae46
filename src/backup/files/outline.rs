//! Collects the comments of a backup file, and computes its actual checksums. The file is read in pieces, so memory use
//! does not depend on its size.

use std::path::Path;

use xxhash_rust::xxh3::Xxh3;

use super::{
    lines::Lines,
    pairs::{AGED, DELETED, TTL},
};
use crate::{Repository, Result};

/// The size of one read.
const PIECE_BYTES: usize = 4 << 20;

/// A summary of a file, without its keys. The checksums cover everything before the last line.
pub(super) struct Outline {
    /// The comments that do not refer to a single key, with their line terminators.
    pub comments: String,
    /// The last non-blank line, and any blank lines after it.
    pub last: String,
    pub rows: usize,
    pub sum: crc32fast::Hasher,
    pub digest: Xxh3,
    pub bytes: u64,
}

impl Outline {
    /// Reads the file at `path`. `seed` is the digest of the preceding files. Returns `None` unless the file is text
    /// that begins with a comment.
    pub fn read(repository: &Repository, path: &Path, seed: u64) -> Result<Option<Outline>> {
        let mut outline = Outline {
            comments: String::new(),
            last: String::new(),
            rows: 0,
            sum: crc32fast::Hasher::new(),
            digest: Xxh3::with_seed(seed),
            bytes: 0,
        };
        let mut lines = Lines::new(repository, path, PIECE_BYTES);
        loop {
            let Ok(line) = String::from_utf8(lines.next()?) else { return Ok(None) };
            if line.is_empty() {
                return Ok(Some(outline));
            }
            if outline.bytes == 0 && !line.starts_with('#') {
                return Ok(None);
            }
            outline.bytes += line.len() as u64;
            if line.trim_end().is_empty() {
                outline.last.push_str(&line);
            } else {
                let before = std::mem::replace(&mut outline.last, line);
                outline.count(&before);
            }
        }
    }

    fn count(&mut self, text: &str) {
        self.sum.update(text.as_bytes());
        self.digest.update(text.as_bytes());
        for line in text.split_inclusive('\n') {
            if !line.starts_with('#') {
                self.rows += 1;
            } else if ![TTL, AGED, DELETED].iter().any(|start| line.starts_with(start)) {
                self.comments.push_str(line);
            }
        }
    }
}
