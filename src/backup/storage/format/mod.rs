//! Compression and encryption of the files that have rows. A file keeps its name, and its first bytes show its format,
//! so the rest of the crate sees only plain text. An encrypted file is always compressed inside.

mod keys;
mod pieces;
mod stored;

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use matrixkv_base::mutex::lock;

pub use self::keys::{Identities, Recipients};
use self::{
    keys::AGE_MAGIC,
    pieces::{Compressing, Index, Reader},
    stored::Stored,
};
use crate::{Error, ErrorKind, NewFile, Result, Storage};

const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
/// The number of files that keep their buffers between two reads. A long chain has more, and opens them again.
const READERS_MAX: usize = 16;
/// The bytes that are searched for the end of an `age` header.
const AGE_HEADER_BYTES_MAX: usize = 64 << 10;

/// How new files are written, and the keys with which existing ones are read.
#[derive(Default)]
pub struct Formats {
    compresses: bool,
    recipients: Option<Recipients>,
    identities: Option<Identities>,
    cache: Mutex<Cache>,
}

/// What is known about the files that have been read.
#[derive(Default)]
struct Cache {
    formats: BTreeMap<PathBuf, Format>,
    /// The most recently used reader is at the back.
    readers: VecDeque<(PathBuf, Reader)>,
}

impl Cache {
    fn take(&mut self, path: &Path) -> (Option<Format>, Option<Reader>) {
        let kept = self.readers.iter().position(|(open, _)| open == path).and_then(|place| self.readers.remove(place));
        (self.formats.remove(path), kept.map(|(_, reader)| reader))
    }

    fn put_back(&mut self, path: &Path, format: Format, reader: Option<Reader>) {
        self.formats.insert(path.into(), format);
        self.readers.extend(reader.map(|reader| (path.into(), reader)));
        if self.readers.len() > READERS_MAX {
            self.readers.pop_front();
        }
    }
}

enum Format {
    Plain,
    Compressed { is_encrypted: bool, index: Index },
}

impl Format {
    fn of(start: &[u8]) -> Format {
        let is_encrypted = start.starts_with(AGE_MAGIC);
        if is_encrypted || start.starts_with(GZIP_MAGIC) {
            Format::Compressed { is_encrypted, index: Index::new() }
        } else {
            Format::Plain
        }
    }
}

impl Formats {
    /// Creates the formats for the options `--compress`, `--encrypt-to` and `--identity`.
    pub fn new(compress: bool, recipients: Option<Recipients>, identities: Option<Identities>) -> Result<Formats> {
        // The verification of a new backup would not notice this mismatch, since it can use the key of this process.
        if let Some((recipients, identities)) = recipients.as_ref().zip(identities.as_ref())
            && !recipients.are_opened_by(identities)
        {
            return Err(Error::refused(
                "--identity has no private key for --encrypt-to, so it could not open the backup. `age-keygen -y FILE` \
                 prints its public keys; to change keys, put the old and the new one into the file",
            ));
        }
        Ok(Formats { compresses: compress || recipients.is_some(), recipients, identities, cache: Mutex::default() })
    }

    /// Returns whether the user has given a private key.
    pub(crate) fn has_identity(&self) -> bool {
        self.identities.is_some()
    }

    /// Returns a hash of the public keys for new files, or `None` if those are not encrypted.
    pub(crate) fn recipients_fingerprint(&self) -> Option<u64> {
        self.recipients.as_ref().map(Recipients::fingerprint)
    }

    /// Returns a file that takes plain text, and appends the bytes to store to `file`.
    pub(super) fn wrap(&self, mut file: Box<dyn NewFile>) -> Box<dyn NewFile> {
        if let Some(recipients) = &self.recipients {
            file = recipients.encrypt(file);
        }
        if self.compresses { Box::new(Compressing::new(file)) } else { file }
    }

    /// Forgets a file that is removed, since another one may get its name.
    pub(super) fn forget(&self, path: &Path) {
        lock(&self.cache).take(path);
    }

    /// Returns the length of the `age` header of a file, or `None` if the file is not encrypted. Only this part changes
    /// its length when a file is encrypted again for other recipients.
    pub(crate) fn encryption_header_bytes(storage: &dyn Storage, path: &Path) -> Result<Option<u64>> {
        let start = storage.read(path, 0, AGE_HEADER_BYTES_MAX)?;
        if !start.starts_with(AGE_MAGIC) {
            return Ok(None);
        }
        // The last line of a header starts with three dashes, and has a fixed length.
        let lines = start.split_inclusive(|byte| *byte == b'\n').take_while(|line| !line.starts_with(b"---"));
        Ok(Some(lines.map(|line| line.len() as u64).sum()))
    }

    /// Reads like [`Storage::read`], where `offset` and `bytes` count the plain text.
    pub(super) fn read(&self, storage: &Arc<dyn Storage>, path: &Path, offset: u64, bytes: usize) -> Result<Vec<u8>> {
        // Other threads read other files meanwhile, so no lock is held during a call to the storage.
        let (known, kept) = lock(&self.cache).take(path);
        // The first read of a file begins at its start, so it shows the format without a further request.
        let mut start = Vec::new();
        let mut format = match known {
            Some(format) => format,
            None => {
                start = storage.read(path, 0, bytes.max(AGE_MAGIC.len()))?;
                Format::of(&start)
            }
        };
        let Format::Compressed { is_encrypted, index } = &mut format else {
            lock(&self.cache).put_back(path, format, None);
            if offset == 0 && !start.is_empty() {
                start.truncate(bytes);
                return Ok(start);
            }
            return storage.read(path, offset, bytes);
        };
        let mut reader = match kept {
            Some(reader) => reader,
            None => {
                let is_whole = !start.is_empty() && start.len() < bytes;
                let stored = Stored::new(storage.clone(), path, start).ending_with_buffer(is_whole);
                if *is_encrypted { self.decrypt(stored, path)? } else { Reader::new(Box::new(stored)) }
            }
        };
        let text = reader.read(index, offset, bytes).map_err(|error| decoding_error(path, error))?;
        lock(&self.cache).put_back(path, format, Some(reader));
        Ok(text)
    }

    fn decrypt(&self, stored: Stored, path: &Path) -> Result<Reader> {
        let given = self.identities.iter().flat_map(Identities::iter);
        let identities = given.chain(self.recipients.as_ref().map(Recipients::own_identity));
        if let Some(source) = keys::decrypt(stored, identities).map_err(|error| decoding_error(path, error))? {
            return Ok(Reader::new(source));
        }
        let reason = if self.has_identity() {
            " for another key than those of --identity, or its start is damaged"
        } else {
            "; name the file with its private key in --identity"
        };
        Err(Error::new(ErrorKind::NoKey, format_args!("{} is encrypted{reason}", path.display())))
    }
}

/// The decoders pass the errors of the storage through. Any other error is about the bytes that they were given.
fn decoding_error(path: &Path, error: io::Error) -> Error {
    error.downcast().unwrap_or_else(|error: io::Error| {
        Error::corrupt(format_args!("{} is damaged ({error}); put it back from a copy", path.display()))
    })
}

#[cfg(test)]
mod tests {
    use super::{pieces::PIECE_BYTES, *};
    use crate::storage::temporary_repository;

    /// Returns bytes that deflate cannot shrink, so that they fill several chunks of `age` too.
    fn noise(bytes: usize) -> Vec<u8> {
        (0..bytes).map(|place| xxhash_rust::xxh3::xxh3_64(&place.to_le_bytes()) as u8).collect()
    }

    #[test]
    #[allow(deprecated, reason = "X25519 keys are the usual ones")]
    fn any_range_is_read_as_it_was_written() {
        let mut all = vec![Formats::default(), Formats::new(true, None, None).unwrap()];
        for key in [
            age::x25519::Identity::generate().to_public().to_string(),
            age::pq::Identity::generate().to_public().to_string(),
        ] {
            all.push(Formats::new(false, Recipients::parse(&key).ok(), None).unwrap());
        }
        for formats in all {
            let (dir, repository) = temporary_repository(formats);
            for length in [1, PIECE_BYTES - 1, PIECE_BYTES, 3 * PIECE_BYTES, 3 * PIECE_BYTES + 1] {
                let path = dir.path().join(length.to_string());
                let text = noise(length);
                let mut file = repository.create_text(&path.with_extension("new"), &path).unwrap();
                text.chunks(40_000).for_each(|chunk| file.append(chunk).unwrap());
                file.finish(&path).unwrap();
                let ranges = [
                    (2 * PIECE_BYTES + 5, 9),
                    (0, length + 1),
                    (PIECE_BYTES - 1, 2),
                    (length, 1),
                    (length + PIECE_BYTES, 1),
                    (0, 1),
                ];
                for (offset, bytes) in ranges {
                    let expected = &text[offset.min(length)..(offset + bytes).min(length)];
                    let found = repository.read_text(&path, offset as u64, bytes).unwrap();
                    assert!(found == expected, "{bytes} bytes at {offset} of {length}");
                }
            }
        }
    }
}
