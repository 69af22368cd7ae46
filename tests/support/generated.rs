//! Files of the repository that a test generates.

#![allow(clippy::disallowed_methods, reason = "a test reads and writes generated files")]

use std::{env, fs, path::Path};

/// Fails unless the file at `path` in the repository has this text. With `BLESS` it writes the text instead.
pub(crate) fn keep_current(path: &str, text: &str) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().find(|folder| folder.join("Cargo.lock").exists());
    let file = root.expect("tests run in a checkout").join(path);
    let present = fs::read_to_string(&file).unwrap_or_default();
    // Programs include some of these files, and would be built again after a write that changes nothing.
    if env::var_os("BLESS").is_some() && present != text {
        return fs::write(file, text).unwrap();
    }
    let lacking = text.lines().zip(present.lines()).find(|(wanted, present)| wanted != present);
    assert!(present == text, "{path} is outdated; `BLESS=1 cargo test --lib reference` rewrites it: {lacking:#?}");
}

/// A text as a cell of a table in Markdown.
pub(crate) fn cell(text: &str) -> String {
    text.replace('|', "\\|").replace('\n', " ")
}
