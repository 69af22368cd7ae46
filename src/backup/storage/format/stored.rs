//! The stored bytes of a file as a stream. Each read of an object store is a request, so the stream reads ahead.

use std::{
    io::{self, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    sync::Arc,
};

use super::pieces::Source;
use crate::Storage;

/// The size of a read doubles from the minimum to the maximum, as long as the stream does not seek.
const AHEAD_BYTES_MIN: usize = 128 << 10;
const AHEAD_BYTES_MAX: usize = 2 << 20;

pub(super) struct Stored {
    storage: Arc<dyn Storage>,
    path: PathBuf,
    position: u64,
    /// The bytes from `buffer_start` on.
    buffer: Vec<u8>,
    buffer_start: u64,
    /// Whether the file ends where the buffer does. Knowing that saves one request for each file.
    ends_with_buffer: bool,
}

impl Stored {
    /// Creates a stream whose first bytes, `start`, the caller has already read.
    pub fn new(storage: Arc<dyn Storage>, path: &Path, start: Vec<u8>) -> Stored {
        Stored { storage, path: path.into(), position: 0, buffer: start, buffer_start: 0, ends_with_buffer: false }
    }

    /// Sets whether the bytes given to [`Self::new`] are the whole file.
    pub fn ending_with_buffer(self, ends_with_buffer: bool) -> Stored {
        Stored { ends_with_buffer, ..self }
    }
}

impl Read for Stored {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let buffer_end = self.buffer_start + self.buffer.len() as u64;
        if self.position == buffer_end && self.ends_with_buffer {
            return Ok(0);
        }
        if !(self.buffer_start..buffer_end).contains(&self.position) {
            let ahead = if self.position == buffer_end { 2 * self.buffer.len() } else { 0 };
            let ahead = ahead.clamp(AHEAD_BYTES_MIN, AHEAD_BYTES_MAX);
            self.buffer = self.storage.read(&self.path, self.position, ahead).map_err(io::Error::other)?;
            self.buffer_start = self.position;
            self.ends_with_buffer = self.buffer.len() < ahead;
        }
        let bytes = (&self.buffer[(self.position - self.buffer_start) as usize..]).read(out)?;
        self.position += bytes as u64;
        Ok(bytes)
    }
}

impl Seek for Stored {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.position = match to {
            SeekFrom::Start(offset) => offset,
            SeekFrom::Current(step) => self.position.checked_add_signed(step).ok_or(io::ErrorKind::InvalidInput)?,
            SeekFrom::End(_) => return Err(io::Error::other("a storage does not tell the length of a file")),
        };
        Ok(self.position)
    }
}

impl Source for Stored {
    fn go_to(&mut self, offset: u64) -> io::Result<()> {
        self.seek(SeekFrom::Start(offset)).map(drop)
    }
}
