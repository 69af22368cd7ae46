//! The few unknown parameters that a node ignores: the cache buster `_`, and those that monitors add to `/status`.
//!
//! They are taken out of the URL before the handler sees it, and the answer names them. Any other one stays, so the
//! handler of a write refuses it: it may be another store's condition, as in `/set?cas=0`.

use axum::{extract::Request, http::HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

/// Names in a warning, and the characters of each. nginx answers 502 if the headers of an answer exceed 4 KB.
const NAMES_MAX: usize = 16;
const NAME_CHARS_MAX: usize = 64;

/// Bytes that would end a name in the quoted text of a warning.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'"').add(b'\\').add(b',');

/// Takes the harmless unknown parameters out of `request`. Returns a `Warning` that names them, if there are any.
pub fn remove(request: &mut Request) -> Option<HeaderValue> {
    let query = request.uri().query()?;
    let path = request.uri().path();
    let is_ignored = |pair: &&str| is_harmless(path, pair);
    let pairs = || query.split('&').filter(|pair| !pair.is_empty());
    let names: Vec<_> = pairs().filter(is_ignored).take(NAMES_MAX).map(shown_name).collect();
    if names.is_empty() {
        return None;
    }
    let kept = pairs().filter(|pair| !is_ignored(pair)).collect::<Vec<_>>().join("&");
    let target = if kept.is_empty() { path.to_owned() } else { format!("{path}?{kept}") };
    let warning = format!("299 - \"unknown parameters had no effect: {}\"", names.join(", ")).try_into().ok()?;
    *request.uri_mut() = target.parse().ok()?;
    Some(warning)
}

fn name_and_value(pair: &str) -> (&str, &str) {
    pair.split_once('=').unwrap_or((pair, ""))
}

fn shown_name(pair: &str) -> String {
    utf8_percent_encode(name_and_value(pair).0, ESCAPED).flat_map(str::chars).take(NAME_CHARS_MAX).collect()
}

fn is_harmless(path: &str, pair: &str) -> bool {
    let (name, value) = name_and_value(pair);
    if path == "/status" {
        return !resembles_can_stop(name);
    }
    // Another value may be the rest of a key, or hide a parameter that was joined wrongly, as in `?_=1?ttl=3s`.
    name == "_" && !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
}

/// Whether `name` is `can-stop` in any spelling, perhaps with a typing error or a suffix.
fn resembles_can_stop(name: &str) -> bool {
    const WORD: &str = "canstop";
    let letters = percent_decode_str(name).filter(u8::is_ascii_alphanumeric).take(NAME_CHARS_MAX);
    let name: String = letters.map(|letter| char::from(letter.to_ascii_lowercase())).collect();
    name.starts_with(WORD) || name.len().abs_diff(WORD.len()) <= 1 && strsim::osa_distance(&name, WORD) <= 2
}
