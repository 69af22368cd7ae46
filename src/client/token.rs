//! The hash by which a cluster recognises a user's token.

use ring::digest::{SHA256, digest};

/// Returns the SHA-256 hash of a token.
pub fn token_hash(secret: &[u8]) -> [u8; 32] {
    digest(&SHA256, secret).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Returns the hash of a token in hexadecimal, as `/users` expects it. The cluster stores only this hash, never the
/// token.
pub fn token_hash_hex(secret: &[u8]) -> String {
    hex::encode(token_hash(secret))
}
