//! Encrypts and decrypts files in the format of `age`. No error quotes a key, since a private one may be in the wrong
//! place.
//!
//! A file is also encrypted for a key that exists only in the memory of this process. So a command that has only the
//! public key can read back and verify the files that it has written, and no others.

#![expect(deprecated, reason = "`age-keygen` makes keys of X25519 unless it is told otherwise")]

use std::{
    io::{self, ErrorKind, Read, Seek, SeekFrom, Write},
    path::Path,
};

use age::{
    DecryptError, Decryptor, Encryptor, Identity, IdentityFile, Recipient, pq,
    stream::{StreamReader, StreamWriter},
    x25519,
};
use matrixkv_backup::NewFile;
use matrixkv_base::text;

use super::{pieces::Source, stored::Stored};

/// Bytes of plain text that `age` encrypts together.
const CHUNK_BYTES: u64 = 64 << 10;

#[derive(Default)]
pub(super) struct Keys {
    /// Empty if new files are not encrypted.
    recipients: Vec<Box<dyn Recipient + Send + Sync>>,
    identities: Vec<Box<dyn Identity + Send + Sync>>,
    has_identity: bool,
}

impl Keys {
    pub fn read(encrypt_to: Option<&str>, identity: Option<&Path>) -> Result<Keys, String> {
        let mut keys = Keys::default();
        if let Some(path) = identity {
            keys.identities = read_identities(path).map_err(|why| format!("--identity: {why}"))?;
            keys.has_identity = true;
        }
        let Some(public) = encrypt_to.map(str::trim) else { return Ok(keys) };
        // `age` refuses to mix keys that resist quantum computers with others.
        if let Ok(recipient) = public.parse::<x25519::Recipient>() {
            keys.demand_identity_of(&recipient)?;
            let own = x25519::Identity::generate();
            keys.recipients = vec![Box::new(recipient), Box::new(own.to_public())];
            keys.identities.push(Box::new(own));
        } else if let Ok(recipient) = public.parse::<pq::Recipient>() {
            keys.demand_identity_of(&recipient)?;
            let own = pq::Identity::generate();
            keys.recipients = vec![Box::new(recipient), Box::new(own.to_public())];
            keys.identities.push(Box::new(own));
        } else {
            return Err(
                "--encrypt-to: expected a public key that begins with age1, as `age-keygen -y FILE` prints it".into()
            );
        }
        Ok(keys)
    }

    /// Refuses an `--identity` that cannot open the files for `recipient`. The verification of a new backup would not
    /// notice that, since it can use the key of this process.
    fn demand_identity_of(&self, recipient: &impl Recipient) -> Result<(), String> {
        if !self.has_identity {
            return Ok(());
        }
        let probe = age::encrypt(recipient, &[]).map_err(|error| format!("--encrypt-to: {error}"))?;
        let identities = self.identities.iter().map(|key| &**key as &dyn Identity);
        if Decryptor::new(&probe[..]).and_then(|decryptor| decryptor.decrypt(identities)).is_err() {
            return Err(
                "--identity has no private key for --encrypt-to, so it could not open the backup. `age-keygen -y \
                        FILE` prints its public keys; to change keys, put the old and the new one into the file"
                    .into(),
            );
        }
        Ok(())
    }

    /// Whether the user has given a private key.
    pub fn has_identity(&self) -> bool {
        self.has_identity
    }

    /// `file` itself if there is no public key.
    pub fn encrypt(&self, file: Box<dyn NewFile>) -> io::Result<Box<dyn NewFile>> {
        if self.recipients.is_empty() {
            return Ok(file);
        }
        let encryptor = Encryptor::with_recipients(self.recipients.iter().map(|key| &**key as &dyn Recipient));
        Ok(Box::new(Encrypting(encryptor.map_err(io::Error::other)?.wrap_output(Appending(file))?)))
    }

    /// `None` if no key fits.
    pub fn decrypt(&self, stored: Stored) -> io::Result<Option<Box<dyn Source>>> {
        let identities = self.identities.iter().map(|key| &**key as &dyn Identity);
        match Decryptor::new(stored).and_then(|decryptor| decryptor.decrypt(identities)) {
            Ok(reader) => Ok(Some(Box::new(reader))),
            Err(DecryptError::NoMatchingKeys) => Ok(None),
            Err(DecryptError::Io(error)) => Err(error),
            Err(_) => Err(io::Error::new(ErrorKind::InvalidData, "its header is not valid")),
        }
    }
}

fn read_identities(path: &Path) -> Result<Vec<Box<dyn Identity + Send + Sync>>, String> {
    if path.to_string_lossy().contains("AGE-SECRET-KEY-") {
        return Err("expected the name of a file, and not the key itself".into());
    }
    let named = |why: &dyn std::fmt::Display| format!("{}: {why}", path.display());
    let text = text::read(&text::expand_home(path)).map_err(|error| named(&error))?;
    let lines = Vec::from_iter(text.lines().map(str::trim)).join("\n");
    let expected = "expected a private key without a passphrase, as `age-keygen` writes it";
    let file = IdentityFile::from_buffer(lines.as_bytes()).map_err(|error| named(&format!("{error}; {expected}")))?;
    file.into_identities().ok().filter(|keys| !keys.is_empty()).ok_or_else(|| named(&expected))
}

struct Appending(Box<dyn NewFile>);

impl Write for Appending {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.append(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Encrypting(StreamWriter<Appending>);

impl NewFile for Encrypting {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    fn finish(self: Box<Self>, path: &Path) -> io::Result<()> {
        let Appending(file) = self.0.finish()?;
        file.finish(path)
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
    use std::{fs, sync::Arc};

    use matrixkv_backup::Storage;
    use matrixkv_env::real::RealEnv;

    use super::*;

    #[tokio::test]
    async fn a_read_can_begin_at_the_start_of_a_chunk_and_at_the_end_of_the_file() {
        let path = std::env::temp_dir().join(format!("matrixkv-keys-{}", std::process::id()));
        let disk: Arc<dyn Storage> = Arc::new(RealEnv::new().into_platform().shared_disk());
        let keys = Keys::read(Some(&x25519::Identity::generate().to_public().to_string()), None).unwrap();
        let text = Vec::from_iter((0..2 * CHUNK_BYTES).map(|place| (place % 251) as u8));
        let mut file = keys.encrypt(disk.begin_file(&path.with_extension("new"), &path).unwrap()).unwrap();
        file.append(&text).unwrap();
        file.finish(&path).unwrap();
        let mut source = keys.decrypt(Stored::new(disk, &path, Vec::new())).unwrap().unwrap();
        for offset in [2 * CHUNK_BYTES, CHUNK_BYTES, 0, CHUNK_BYTES + 1] {
            let mut found = Vec::new();
            source.go_to(offset).unwrap();
            source.read_to_end(&mut found).unwrap();
            assert!(found == text[offset as usize..], "from {offset} on");
        }
        fs::remove_file(path).unwrap();
    }
}
