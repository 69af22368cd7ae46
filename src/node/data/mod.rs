//! The files of the data directory, and the metadata rows in which a node stores its own state.

pub(super) mod address_book;
pub(super) mod ballast;
pub(super) mod corruption_files;
pub(super) mod data_dir;
pub(super) mod fencing_errors;
