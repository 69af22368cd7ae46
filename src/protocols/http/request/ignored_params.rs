//! Strips the few unknown query parameters that are safe to ignore: the cache buster `_`, and whatever monitoring tools
//! add to `/status`.
//!
//! These parameters are removed before the handler sees the URL, and a `Warning` header in the response lists them. All
//! others are kept, so that a write handler rejects them: they may be conditions meant for another database, as in
//! `/set?cas=0`.

use axum_core::extract::Request;
use http::HeaderValue;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

/// Maximum number of parameter names in a warning. nginx returns 502 if the response headers exceed 4 KB.
const IGNORED_PARAM_NAMES_MAX: usize = 16;
/// Maximum length of each parameter name in a warning, in characters.
const IGNORED_PARAM_NAME_CHARS_MAX: usize = 64;

/// The bytes of a parameter name that are percent-encoded in a `Warning` header, because they could end the header's
/// quoted string or be taken for a separator between names.
const PERCENT_ENCODED_CHARS: &AsciiSet = &CONTROLS.add(b'"').add(b'\\').add(b',');

/// Removes from the URL of `request` the unknown query parameters that can safely be ignored. If there were any,
/// returns a `Warning` header value that lists them.
pub fn strip_ignored_params(request: &mut Request) -> Option<HeaderValue> {
    let query = request.uri().query()?;
    let path = request.uri().path();
    let is_ignored = |pair: &&str| is_param_safe_to_ignore(path, pair);
    let pairs = || query.split('&').filter(|pair| !pair.is_empty());
    let names: Vec<_> = pairs().filter(is_ignored).take(IGNORED_PARAM_NAMES_MAX).map(name_for_warning).collect();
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

fn name_for_warning(pair: &str) -> String {
    utf8_percent_encode(name_and_value(pair).0, PERCENT_ENCODED_CHARS)
        .flat_map(str::chars)
        .take(IGNORED_PARAM_NAME_CHARS_MAX)
        .collect()
}

fn is_param_safe_to_ignore(path: &str, pair: &str) -> bool {
    let (name, value) = name_and_value(pair);
    if path == "/status" {
        return !resembles_can_stop_param(name);
    }
    // Ignore the cache-busting parameter `_` only if its value is numeric. Any other value may be the tail of an
    // unescaped key, or contain a parameter that was appended with `?` instead of `&`, as in `?_=1?ttl=3s`.
    name == "_" && !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
}

/// Returns whether `name` looks like `can-stop`, allowing for case, punctuation, typos and a suffix.
fn resembles_can_stop_param(name: &str) -> bool {
    const LETTERS_OF_CAN_STOP: &str = "canstop";
    let letters = percent_decode_str(name).filter(u8::is_ascii_alphanumeric).take(IGNORED_PARAM_NAME_CHARS_MAX);
    let name: String = letters.map(|letter| char::from(letter.to_ascii_lowercase())).collect();
    name.starts_with(LETTERS_OF_CAN_STOP)
        || name.len().abs_diff(LETTERS_OF_CAN_STOP.len()) <= 1 && strsim::osa_distance(&name, LETTERS_OF_CAN_STOP) <= 2
}
