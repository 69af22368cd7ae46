//! Reads a backup file line by line. The reader holds one piece of the file in memory, and keeps no descriptor open.

use std::{io::BufRead as _, path::Path};

use crate::{Error, Repository, Result};

/// The length of a row with the longest key and value that a node can be configured for, if every byte is escaped.
const LINE_BYTES_MAX: u64 = 4 * ((1 << 30) + (1 << 20)) + 2;

/// A cursor over the lines of a file.
pub(crate) struct Lines<'a> {
    pub repository: &'a Repository,
    pub path: &'a Path,
    /// The size of one read, and thus of the buffer.
    pub piece_bytes: usize,
    /// The offset of the next line.
    pub offset: u64,
    /// The buffer. `piece[taken..]` holds the bytes from `offset` on that have been read so far.
    piece: Vec<u8>,
    taken: usize,
    /// Whether the file ends with `piece`. This saves one request per file on remote storage.
    is_last_piece: bool,
}

impl<'a> Lines<'a> {
    pub fn new(repository: &'a Repository, path: &'a Path, piece_bytes: usize) -> Self {
        Lines { repository, path, piece_bytes, offset: 0, piece: Vec::new(), taken: 0, is_last_piece: false }
    }

    /// Uses `piece`, which the caller has already read, as the first piece of the file.
    pub fn begin_with(&mut self, piece: Vec<u8>) {
        assert!(self.offset == 0, "a line has been read already");
        self.is_last_piece = piece.len() < self.piece_bytes;
        self.piece = piece;
    }

    /// Returns the next line with its line terminator, or an empty vector at the end of the file.
    pub fn next(&mut self) -> Result<Vec<u8>> {
        let mut line = Vec::new();
        loop {
            let mut rest = &self.piece[self.taken..];
            // A corrupt file may contain gigabytes without a newline. A lower limit would reject the longest valid
            // values.
            if !line.is_empty() && (line.len() as u64 > LINE_BYTES_MAX || line.try_reserve(rest.len()).is_err()) {
                let path = self.path.display();
                let megabytes = line.len() >> 20;
                let message = format!("{path}: a line of over {megabytes} MiB is too long to be read");
                return Err(Error::refused(message));
            }
            let bytes = rest.read_until(b'\n', &mut line).expect("memory is readable");
            self.taken += bytes;
            self.offset += bytes as u64;
            if line.ends_with(b"\n") || self.is_last_piece {
                return Ok(line);
            }
            self.piece = self.repository.read_text(self.path, self.offset, self.piece_bytes)?;
            self.taken = 0;
            self.is_last_piece = self.piece.len() < self.piece_bytes;
        }
    }
}
