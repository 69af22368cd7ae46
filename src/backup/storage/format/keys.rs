//! Encrypts and decrypts files in the format of `age`. No error quotes a key, since a private key may have been given
//! in the wrong place.
//!
//! Each file is also encrypted for a key that exists only in the memory of this process. So a command that has only
//! public keys can verify the files that it has written, and cannot read any others.

#![expect(deprecated, reason = "`age-keygen` makes X25519 keys unless it is told otherwise")]

use std::{
    collections::BTreeSet,
    io::{self, Read, Seek, SeekFrom, Write},
    path::Path,
    sync::{Arc, Mutex},
};

use age::{
    DecryptError, Decryptor, Encryptor, Identity, IdentityFile, Recipient, pq,
    stream::{StreamReader, StreamWriter},
    x25519,
};
use matrixkv_base::{mutex::lock, text};
use xxhash_rust::xxh3::xxh3_64;

use super::{pieces::Source, stored::Stored};
use crate::{Error, NewFile, Result};

/// The bytes of plain text that `age` encrypts together.
const CHUNK_BYTES: u64 = 64 << 10;

/// The first bytes of a file that `age` has encrypted, and of one that `age --armor` has.
pub(super) const AGE_MAGIC: &[u8] = b"age-encryption.org/";
const ARMORED_AGE_MAGIC: &[u8] = b"-----BEGIN AGE ENCRYPTED FILE-----";

/// The maximum number of recipients. Each adds up to 1.6 kB to every file.
const RECIPIENTS_MAX: usize = 16;

const IDENTITY_FILE_BYTES_MAX: u64 = 1 << 20;

/// The public keys for which new files are encrypted.
pub struct Recipients {
    keys: Vec<Box<dyn Recipient + Send + Sync>>,
    /// The key that exists only in this process, with its recipient.
    own: (Box<dyn Identity + Send + Sync>, Box<dyn Recipient + Send + Sync>),
    fingerprint: u64,
}

impl Recipients {
    /// Parses one or more public keys, separated by commas or white space.
    pub fn parse(text: &str) -> Result<Recipients> {
        let words = text.split(|letter: char| letter == ',' || letter.is_whitespace());
        let words = Vec::from_iter(BTreeSet::from_iter(words.filter(|word| !word.is_empty())));
        if words.len() > RECIPIENTS_MAX {
            return Err(Error::refused(format_args!("--encrypt-to takes at most {RECIPIENTS_MAX} keys")));
        }
        let is_classic = |word: &&str| word.parse::<x25519::Recipient>().is_ok();
        let parse = |word: &&str| -> Option<Box<dyn Recipient + Send + Sync>> {
            match word.parse::<x25519::Recipient>() {
                Ok(key) => Some(Box::new(key)),
                Err(_) => Some(Box::new(word.parse::<pq::Recipient>().ok()?)),
            }
        };
        let Some(keys) = words.iter().map(parse).collect::<Option<Vec<_>>>().filter(|keys| !keys.is_empty()) else {
            return Err(Error::refused(
                "--encrypt-to: expected public keys that begin with age1, as `age-keygen -y FILE` prints them",
            ));
        };
        let own: (Box<dyn Identity + Send + Sync>, Box<dyn Recipient + Send + Sync>) = if words.iter().all(is_classic) {
            let identity = x25519::Identity::generate();
            let recipient = identity.to_public();
            (Box::new(identity), Box::new(recipient))
        } else if words.iter().any(is_classic) {
            return Err(Error::refused("--encrypt-to: `age` cannot mix post-quantum keys (age1pq...) with other keys"));
        } else {
            let identity = pq::Identity::generate();
            let recipient = identity.to_public();
            (Box::new(identity), Box::new(recipient))
        };
        Ok(Recipients { keys, own, fingerprint: xxh3_64(words.join(",").as_bytes()) })
    }

    /// Returns a hash of the keys that does not depend on their order. A series stores it with each backup.
    pub(super) fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    pub(super) fn own_identity(&self) -> &dyn Identity {
        &*self.own.0
    }

    /// Returns whether `identities` open a file that is encrypted for the user's keys alone.
    pub(super) fn are_opened_by(&self, identities: &Identities) -> bool {
        let mut probe = Vec::new();
        let writer = encryptor(self.keys.iter()).wrap_output(&mut probe);
        writer.and_then(StreamWriter::finish).expect("a vector takes all bytes");
        Decryptor::new(&probe[..]).and_then(|decryptor| decryptor.decrypt(identities.iter())).is_ok()
    }

    /// Returns a file that encrypts its bytes, and appends them to `file`.
    pub(super) fn encrypt(&self, file: Box<dyn NewFile>) -> Box<dyn NewFile> {
        let output = Ciphertext::default();
        let writer = encryptor(self.keys.iter().chain([&self.own.1])).wrap_output(output.clone());
        Box::new(Encrypting { writer: writer.expect("a vector takes all bytes"), output, file })
    }
}

fn encryptor<'a>(keys: impl Iterator<Item = &'a Box<dyn Recipient + Send + Sync>>) -> Encryptor {
    Encryptor::with_recipients(keys.map(|key| &**key as &dyn Recipient)).expect("the keys are of one type")
}

/// The private keys that the user has given.
pub struct Identities(Vec<Box<dyn Identity + Send + Sync>>);

impl Identities {
    /// Reads an identity file, as `age-keygen` writes it.
    pub fn read(path: &Path) -> Result<Identities> {
        if path.to_string_lossy().contains("AGE-SECRET-KEY-") {
            return Err(Error::refused("--identity: expected the name of a file, and not the key itself"));
        }
        let read = || {
            let mut file = text::open_limited(path, IDENTITY_FILE_BYTES_MAX)?;
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes)?;
            // Check this before decoding the text. The advice to save a binary file as UTF-8 would destroy the key.
            if [AGE_MAGIC, ARMORED_AGE_MAGIC].iter().any(|magic| bytes.starts_with(magic)) {
                return Err(Error::refused(
                    "the file is protected with a passphrase; unlock it for this command with `--identity <(age -d FILE)`",
                ));
            }
            Identities::parse(&text::read_normalized_text(&bytes[..])?)
        };
        read().map_err(|error| Error::refused(format_args!("--identity: {}: {error}", path.display())))
    }

    /// Parses the text of an identity file.
    pub fn parse(text: &str) -> Result<Identities> {
        let expected = "expected a private key, as `age-keygen` writes it";
        let lines = Vec::from_iter(text.lines().map(str::trim)).join("\n");
        let file = IdentityFile::from_buffer(lines.as_bytes());
        let file = file.map_err(|error| Error::refused(format_args!("{error}; {expected}")))?;
        let keys = file.into_identities().ok().filter(|keys| !keys.is_empty());
        keys.map(Identities).ok_or_else(|| Error::refused(expected))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &dyn Identity> {
        self.0.iter().map(|key| &**key as &dyn Identity)
    }
}

/// Returns a reader of the decrypted bytes, or `None` if none of `identities` fits.
pub(super) fn decrypt<'a>(
    stored: Stored,
    identities: impl Iterator<Item = &'a dyn Identity>,
) -> io::Result<Option<Box<dyn Source>>> {
    match Decryptor::new(stored).and_then(|decryptor| decryptor.decrypt(identities)) {
        Ok(reader) => Ok(Some(Box::new(reader))),
        Err(DecryptError::NoMatchingKeys) => Ok(None),
        Err(DecryptError::Io(error)) => Err(error),
        Err(_) => Err(io::Error::other("its header is not valid")),
    }
}

/// The output of `age` that is not stored yet. `age` does not write to the storage itself, because it would replace
/// the storage's errors with its own, and a full volume could not be told from other failures.
#[derive(Clone, Default)]
struct Ciphertext(Arc<Mutex<Vec<u8>>>);

impl Ciphertext {
    fn take(&self) -> Vec<u8> {
        std::mem::take(&mut lock(&self.0))
    }
}

impl Write for Ciphertext {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        lock(&self.0).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Encrypting {
    writer: StreamWriter<Ciphertext>,
    output: Ciphertext,
    file: Box<dyn NewFile>,
}

impl NewFile for Encrypting {
    fn append(&mut self, bytes: &[u8]) -> Result<()> {
        self.writer.write_all(bytes)?;
        self.file.append(&self.output.take())
    }

    fn finish(mut self: Box<Self>, path: &Path) -> Result<()> {
        self.writer.finish()?;
        self.file.append(&self.output.take())?;
        self.file.finish(path)
    }
}

impl Source for StreamReader<Stored> {
    fn go_to(&mut self, offset: u64) -> io::Result<()> {
        // A seek to the start of a later chunk would ask for the length of the file.
        if offset > 0 && offset.is_multiple_of(CHUNK_BYTES) {
            self.seek(SeekFrom::Start(offset - 1))?;
            return self.read_exact(&mut [0]);
        }
        self.seek(SeekFrom::Start(offset)).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret;

    use super::*;
    use crate::{Formats, storage::temporary_repository};

    #[test]
    fn a_read_can_begin_at_the_start_of_a_chunk_and_at_the_end_of_the_file() {
        let (dir, repository) = temporary_repository(Formats::default());
        let path = dir.path().join("file");
        let storage = repository.storage(&path);
        let recipients = Recipients::parse(&x25519::Identity::generate().to_public().to_string()).unwrap();
        let text = Vec::from_iter((0..2 * CHUNK_BYTES).map(|place| (place % 251) as u8));
        let mut file = recipients.encrypt(storage.create(&path.with_extension("new"), &path).unwrap());
        file.append(&text).unwrap();
        file.finish(&path).unwrap();
        let stored = Stored::new(storage.clone(), &path, Vec::new());
        let mut source = decrypt(stored, [recipients.own_identity()].into_iter()).unwrap().unwrap();
        for offset in [2 * CHUNK_BYTES, CHUNK_BYTES, 0, CHUNK_BYTES + 1] {
            let mut found = Vec::new();
            source.go_to(offset).unwrap();
            source.read_to_end(&mut found).unwrap();
            assert!(found == text[offset as usize..], "from {offset} on");
        }
    }

    #[test]
    fn each_of_several_recipients_opens_a_file_and_their_order_does_not_matter() {
        let keys = [(); 3].map(|()| x25519::Identity::generate());
        let [first, second, _] = keys.each_ref().map(|key| key.to_public().to_string());
        let recipients = Recipients::parse(&format!("{first}, {second}\n")).unwrap();
        let opens =
            keys.map(|key| recipients.are_opened_by(&Identities::parse(key.to_string().expose_secret()).unwrap()));
        assert_eq!(opens, [true, true, false]);
        assert_eq!(recipients.fingerprint(), Recipients::parse(&format!("{second} {first}")).unwrap().fingerprint());

        let post_quantum = pq::Identity::generate().to_public().to_string();
        for invalid in [" , ", &format!("{first},age1"), &format!("{first},{post_quantum}")] {
            assert!(Recipients::parse(invalid).is_err());
        }
    }
}
