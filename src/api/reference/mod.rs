//! Generates `openapi.json` and `docs/reference/admin-api.md` from the types of the API. Only tests compile this
//! module, so the server carries the description and no generator. `BLESS=1 cargo test --lib reference` rewrites the
//! files.

#![allow(clippy::disallowed_methods, reason = "a test reads and writes generated files")]

mod openapi;
mod page;
mod routes;

use std::{env, fs, path::Path};

/// Fails unless the file at `path` in the repository has this text. With `BLESS` it writes the text instead.
pub(crate) fn keep_current(path: &str, text: &str) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    if env::var_os("BLESS").is_some() {
        return fs::write(file, text).unwrap();
    }
    let present = fs::read_to_string(file).unwrap_or_default();
    let lacking = text.lines().zip(present.lines()).find(|(wanted, present)| wanted != present);
    assert!(present == text, "{path} is outdated; `BLESS=1 cargo test --lib reference` rewrites it: {lacking:#?}");
}

/// A text as a cell of a table in Markdown.
pub(crate) fn cell(text: &str) -> String {
    text.replace('|', "\\|").replace('\n', " ")
}

#[test]
fn the_description_is_current() {
    keep_current("src/api/openapi.json", &format!("{:#}\n", routes::describe()));
}

#[test]
fn the_page_of_the_admin_api_is_current() {
    keep_current("docs/reference/admin-api.md", &page::page(&routes::describe()));
}
