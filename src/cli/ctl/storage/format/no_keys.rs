//! Takes the place of `keys.rs` in a build without the feature `encryption`, which refuses all keys.

use std::{io, path::Path};

use super::{pieces::Source, stored::Stored};
use crate::backup::NewFile;

pub(super) enum Keys {}

impl Keys {
    pub fn read(_encrypt_to: Option<&str>, _identity: Option<&Path>) -> Result<Keys, String> {
        Err("this build lacks the feature `encryption`, which `cargo build` and `cargo install` include".into())
    }

    pub fn has_identity(&self) -> bool {
        match *self {}
    }

    pub fn encrypt(&self, _file: Box<dyn NewFile>) -> io::Result<Box<dyn NewFile>> {
        match *self {}
    }

    pub fn decrypt(&self, _stored: Stored) -> io::Result<Option<Box<dyn Source>>> {
        match *self {}
    }
}
