//! Generates `openapi.json` and `tests/snapshots/admin-api.md` from the API types. This module is only compiled for
//! tests, so the server embeds the description but not the generator. `BLESS=1 cargo test --lib reference` rewrites the
//! files.

#[path = "../../../../tests/support/generated.rs"]
mod generated;
mod openapi;
mod page;
mod routes;

use generated::{cell, keep_current};

#[test]
fn openapi_json_is_up_to_date() {
    keep_current("src/client/api/openapi.json", &format!("{:#}\n", routes::openapi_document()));
}

#[test]
fn the_manual_explains_each_error_code() {
    let page = include_str!("../../../../docs/reference/http.md");
    for code in <super::ErrorCode as strum::VariantNames>::VARIANTS {
        assert!(page.contains(&format!("`{code}`")), "docs/reference/http.md lacks {code}");
    }
}

#[test]
fn admin_api_page_is_up_to_date() {
    keep_current("tests/snapshots/admin-api.md", &page::render_reference_page(&routes::openapi_document()));
}
