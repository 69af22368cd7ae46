//! The files of the data directory, and the metadata rows in which a node stores its own state.

pub(super) mod address_book;
pub(super) mod ballast;
pub(super) mod damaged_files;
pub(super) mod folder;
pub(super) mod refusal;
