//! A compressed file is a sequence of gzip members, so `gunzip` can read it. The members are independent, and all but
//! the last hold the same amount of text, so a read can start at any member. The file has no index: the first reader
//! records the offsets of the members.

use std::{
    io::{self, BufRead, BufReader, ErrorKind, Read, Write},
    path::Path,
};

use flate2::{Compression, bufread::GzDecoder, write::GzEncoder};

use crate::{NewFile, Result};

/// The uncompressed size of a member. This value is part of the stored format.
pub(super) const PIECE_BYTES: usize = 64 << 10;

/// A file that compresses the text which is appended to it.
pub(super) struct Compressing {
    file: Box<dyn NewFile>,
    /// The text that has not been compressed yet.
    text: Vec<u8>,
}

impl Compressing {
    pub fn new(file: Box<dyn NewFile>) -> Compressing {
        Compressing { file, text: Vec::new() }
    }

    fn write_piece(&mut self) -> Result<()> {
        let mut member = GzEncoder::new(Vec::new(), Compression::fast());
        member.write_all(&self.text)?;
        self.text.clear();
        self.file.append(&member.finish()?)
    }
}

impl NewFile for Compressing {
    fn append(&mut self, mut bytes: &[u8]) -> Result<()> {
        while !bytes.is_empty() {
            if self.text.len() == PIECE_BYTES {
                self.write_piece()?;
            }
            let (taken, rest) = bytes.split_at(bytes.len().min(PIECE_BYTES - self.text.len()));
            self.text.extend_from_slice(taken);
            bytes = rest;
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>, path: &Path) -> Result<()> {
        self.write_piece()?;
        self.file.finish(path)
    }
}

/// The compressed bytes of a file.
pub(super) trait Source: Read + Send {
    /// Seeks to `offset`, which must not be past the end of the file.
    fn go_to(&mut self, offset: u64) -> io::Result<()>;
}

/// The offsets of the members that have been found so far in a file's [`Source`].
pub(super) struct Index(Vec<u64>);

impl Index {
    pub fn new() -> Index {
        Index(vec![0])
    }
}

/// Decompresses a file. The reader must not be used again after an error.
pub(super) struct Reader {
    source: BufReader<Box<dyn Source>>,
    position: u64,
    /// The index of the piece that `text` holds.
    loaded: Option<usize>,
    text: Vec<u8>,
}

impl Reader {
    pub fn new(source: Box<dyn Source>) -> Reader {
        Reader { source: BufReader::new(source), position: 0, loaded: None, text: Vec::new() }
    }

    /// Returns `bytes` bytes of text starting at `offset`, or fewer if the text ends first.
    pub fn read(&mut self, index: &mut Index, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let mut found = Vec::new();
        while found.len() < bytes {
            let next = offset + found.len() as u64;
            let wanted = (next / PIECE_BYTES as u64) as usize;
            let number = wanted.min(index.0.len() - 1);
            self.load(index, number)?;
            if number == wanted {
                let rest = self.text.get((next % PIECE_BYTES as u64) as usize..).unwrap_or_default();
                found.extend_from_slice(&rest[..rest.len().min(bytes - found.len())]);
            }
            if self.text.len() < PIECE_BYTES {
                break;
            }
        }
        Ok(found)
    }

    fn load(&mut self, Index(starts): &mut Index, number: usize) -> io::Result<()> {
        if self.loaded == Some(number) {
            return Ok(());
        }
        if self.position != starts[number] {
            self.position = starts[number];
            self.source.consume(self.source.buffer().len());
            self.source.get_mut().go_to(self.position)?;
        }
        self.loaded = Some(number);
        self.text.clear();
        if self.source.fill_buf()?.is_empty() {
            return Ok(());
        }
        let mut counted = (&mut self.source).take(u64::MAX);
        GzDecoder::new(&mut counted).take(PIECE_BYTES as u64 + 1).read_to_end(&mut self.text)?;
        self.position += u64::MAX - counted.limit();
        if self.text.len() == PIECE_BYTES {
            if number + 1 == starts.len() {
                starts.push(self.position);
            }
        } else if self.text.len() > PIECE_BYTES || !self.source.fill_buf()?.is_empty() {
            return Err(io::Error::new(ErrorKind::InvalidData, "it is not compressed as `ctl backup` does that"));
        }
        Ok(())
    }
}
