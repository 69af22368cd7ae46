//! Compressed and encrypted files of backups. They keep their names, and their first bytes show their format, so the
//! code that makes and restores backups sees only plain text. An encrypted file is always compressed inside.

mod keys;
mod pieces;
mod stored;

use std::{
    collections::{BTreeMap, VecDeque},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
};

use matrixkv_backup::{NewFile, Storage};

use self::{
    keys::Keys,
    pieces::{Compressing, Index, Reader, Source},
    stored::Stored,
};

/// The kind of the error for an encrypted file that no given key opens.
pub(crate) const NO_KEY: ErrorKind = ErrorKind::Unsupported;

const START_OF_AGE: &[u8] = b"age-encryption.org/";
const START_OF_GZIP: &[u8] = &[0x1f, 0x8b];
/// Files that keep their buffers between two reads. A long chain has more, and opens them again.
const READERS_MAX: usize = 16;

/// The way in which new files are written, and the keys and the knowledge with which files are read.
#[derive(Default)]
pub(crate) struct Formats {
    compresses: bool,
    keys: Option<Keys>,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    formats: BTreeMap<PathBuf, Format>,
    /// The reader that was used last is at the back.
    readers: VecDeque<(PathBuf, Reader)>,
}

impl Seen {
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
        let is_encrypted = start.starts_with(START_OF_AGE);
        if is_encrypted || start.starts_with(START_OF_GZIP) {
            Format::Compressed { is_encrypted, index: Index::new() }
        } else {
            Format::Plain
        }
    }
}

impl Formats {
    /// The formats for the options `--compress`, `--encrypt-to` and `--identity`.
    pub fn new(compress: bool, encrypt_to: Option<&str>, identity: Option<&Path>) -> Result<Formats, String> {
        let keys = (encrypt_to.is_some() || identity.is_some()).then(|| Keys::read(encrypt_to, identity));
        Ok(Formats { compresses: compress || encrypt_to.is_some(), keys: keys.transpose()?, seen: Mutex::default() })
    }

    pub(super) fn has_identity(&self) -> bool {
        self.keys.as_ref().is_some_and(Keys::has_identity)
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().expect("no holder panics")
    }

    /// A file that takes plain text, and gives `file` the bytes to store.
    pub(super) fn wrap(&self, mut file: Box<dyn NewFile>) -> io::Result<Box<dyn NewFile>> {
        if let Some(keys) = &self.keys {
            file = keys.encrypt(file)?;
        }
        Ok(if self.compresses { Box::new(Compressing::new(file)) } else { file })
    }

    /// Forgets a file that is removed, since another one may get its name.
    pub(super) fn forget(&self, path: &Path) {
        self.seen().take(path);
    }

    pub(super) fn is_encrypted(storage: &dyn Storage, path: &Path) -> io::Result<bool> {
        Ok(storage.read_piece(path, 0, START_OF_AGE.len())? == START_OF_AGE)
    }

    /// As [`Storage::read_piece`], where `offset` and `bytes` count the plain text.
    pub(super) fn read(
        &self,
        storage: Arc<dyn Storage>,
        path: &Path,
        offset: u64,
        bytes: usize,
    ) -> io::Result<Vec<u8>> {
        // Other threads read other files meanwhile, so no lock is held while the storage is asked.
        let (known, kept) = self.seen().take(path);
        // The first read of a file begins at its start, so it shows the format without a further request.
        let mut start = Vec::new();
        let mut format = match known {
            Some(format) => format,
            None => {
                start = storage.read_piece(path, 0, bytes.max(START_OF_AGE.len()))?;
                Format::of(&start)
            }
        };
        let Format::Compressed { is_encrypted, index } = &mut format else {
            self.seen().put_back(path, format, None);
            if offset == 0 && !start.is_empty() {
                start.truncate(bytes);
                return Ok(start);
            }
            return storage.read_piece(path, offset, bytes);
        };
        let mut reader = match kept {
            Some(reader) => reader,
            None => self.open(Stored::new(storage, path, start), *is_encrypted, path)?,
        };
        let text = reader.read(index, offset, bytes).map_err(|error| name_damage(path, error))?;
        self.seen().put_back(path, format, Some(reader));
        Ok(text)
    }

    fn open(&self, stored: Stored, is_encrypted: bool, path: &Path) -> io::Result<Reader> {
        let no_key = |why: &str| io::Error::new(NO_KEY, format!("{} is encrypted{why}", path.display()));
        let lacks_identity = || no_key("; name the file with its private key in --identity");
        if !is_encrypted {
            return Ok(Reader::new(Box::new(stored)));
        }
        let keys = self.keys.as_ref().ok_or_else(lacks_identity)?;
        let source: Option<Box<dyn Source>> = keys.decrypt(stored).map_err(|error| name_damage(path, error))?;
        match source {
            Some(source) => Ok(Reader::new(source)),
            None if keys.has_identity() => {
                Err(no_key(" for another key than those of --identity, or its start is damaged"))
            }
            None => Err(lacks_identity()),
        }
    }
}

/// The libraries report wrong bytes with these kinds, and pass the errors of the storage on.
fn name_damage(path: &Path, error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::InvalidData | ErrorKind::InvalidInput | ErrorKind::UnexpectedEof => io::Error::new(
            ErrorKind::InvalidData,
            format!("{} is damaged ({error}); put it back from a copy", path.display()),
        ),
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use matrixkv_env::real::RealEnv;

    use super::{pieces::PIECE_BYTES, *};

    /// Bytes that deflate cannot shrink, so that they fill several chunks of `age` too.
    fn noise(bytes: usize) -> Vec<u8> {
        (0..bytes).map(|place| xxhash_rust::xxh3::xxh3_64(&place.to_le_bytes()) as u8).collect()
    }

    #[tokio::test]
    #[allow(deprecated, reason = "keys of X25519 are the usual ones")]
    async fn any_range_is_read_as_it_was_written() {
        let path = std::env::temp_dir().join(format!("matrixkv-formats-{}", std::process::id()));
        let disk: Arc<dyn Storage> = Arc::new(RealEnv::new().into_platform().shared_disk());
        let mut all = vec![Formats::default(), Formats::new(true, None, None).unwrap()];
        for key in [
            age::x25519::Identity::generate().to_public().to_string(),
            age::pq::Identity::generate().to_public().to_string(),
        ] {
            all.push(Formats::new(false, Some(&key), None).unwrap());
        }
        for formats in &mut all {
            for length in [1, PIECE_BYTES - 1, PIECE_BYTES, 3 * PIECE_BYTES, 3 * PIECE_BYTES + 1] {
                let text = noise(length);
                let mut file = formats.wrap(disk.begin_file(&path.with_extension("new"), &path).unwrap()).unwrap();
                text.chunks(40_000).for_each(|chunk| file.append(chunk).unwrap());
                file.finish(&path).unwrap();
                formats.forget(&path);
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
                    let found = formats.read(disk.clone(), &path, offset as u64, bytes).unwrap();
                    assert!(found == expected, "{bytes} bytes at {offset} of {length}");
                }
            }
        }
        fs::remove_file(path).unwrap();
    }
}
