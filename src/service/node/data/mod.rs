//! The files of the data folder, and the rows in which a node keeps what it knows of itself.

pub(super) mod address_book;
pub(super) mod ballast;
pub(super) mod damaged_files;
pub(super) mod folder;
pub(super) mod refusal;
