//! The operator's `age` keys, and a reader of stored files that does not use the product's code.

#![expect(deprecated, reason = "X25519 keys are the usual ones")]

use std::io::Read;

use age::{secrecy::ExposeSecret, x25519::Identity};
use flate2::read::MultiGzDecoder;
use matrixkv_backup::{Formats, Identities, Recipients};

/// The number of keys. Their bytes are not drawn from the seed, and nothing in a run depends on them.
pub const KEYS: usize = 3;

pub struct Keys([Identity; KEYS]);

/// The options of one command that decide the format of its files.
#[derive(Clone, Debug, Default)]
pub struct KeyOptions {
    pub compress: bool,
    /// The keys for `--encrypt-to` and for `--identity`, by their numbers.
    pub recipients: Vec<usize>,
    pub identities: Vec<usize>,
}

impl KeyOptions {
    /// Returns the options of a restore that has only these identities.
    pub fn reading(identities: impl IntoIterator<Item = usize>) -> KeyOptions {
        KeyOptions { identities: identities.into_iter().collect(), ..KeyOptions::default() }
    }
}

impl Keys {
    pub fn generate() -> Keys {
        Keys(std::array::from_fn(|_| Identity::generate()))
    }

    pub fn formats(&self, options: &KeyOptions) -> matrixkv_backup::Result<Formats> {
        let public = Vec::from_iter(options.recipients.iter().map(|key| self.0[*key].to_public().to_string()));
        let private =
            Vec::from_iter(options.identities.iter().map(|key| self.0[*key].to_string().expose_secret().to_owned()));
        let recipients = (!public.is_empty()).then(|| Recipients::parse(&public.join(","))).transpose()?;
        let identities = (!private.is_empty()).then(|| Identities::parse(&private.join("\n"))).transpose()?;
        Formats::new(options.compress, recipients, identities)
    }

    fn decrypt(&self, stored: &[u8]) -> Option<Vec<u8>> {
        self.0.iter().find_map(|key| age::decrypt(key, stored).ok())
    }

    /// Returns the text of a stored file.
    pub fn text(&self, stored: &[u8]) -> String {
        let bytes = self.decrypt(stored).unwrap_or_else(|| stored.to_vec());
        let mut text = String::new();
        match MultiGzDecoder::new(&bytes[..]).read_to_string(&mut text) {
            Ok(_) => text,
            Err(_) => String::from_utf8_lossy(&bytes).into_owned(),
        }
    }

    /// Encrypts a stored file again for `key` alone, as an operator does after a leak. A plain file stays as it is.
    pub fn reencrypt(&self, stored: &[u8], key: usize) -> Vec<u8> {
        let encrypt = |bytes: Vec<u8>| age::encrypt(&self.0[key].to_public(), &bytes).expect("the key is valid");
        self.decrypt(stored).map_or_else(|| stored.to_vec(), encrypt)
    }
}
