//! Unknown parameters, such as those that libraries add for tracing or to get past a cache.
//!
//! A harmless parameter is taken out of the URL before the handler sees it, and the answer names it. A name that
//! resembles a word of ours stays, so the handler refuses it: after `/set?tll=30s` the key would never expire.

use axum::{
    extract::Request,
    http::{HeaderValue, Method},
};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use super::head::is_read;
use crate::client::KEY_PATH;

/// Options that restrict a write, as our headers, `ctl` and Redis commands call them. Like all words here, they are
/// [`normalized`]. A client that asks for a dry run wants no write at all.
const OPTIONS: [&str; 13] = [
    "ttl",
    "ifmatch",
    "ifnonematch",
    "ifabsent",
    "ifpresent",
    "ifversion",
    "idempotencykey",
    "clientsession",
    "nx",
    "xx",
    "ex",
    "px",
    "dryrun",
];

/// Names in a warning, and the characters of each. nginx answers 502 if the headers of an answer exceed 4 KB.
const NAMES_MAX: usize = 16;
const NAME_CHARS_MAX: usize = 64;

/// Bytes that would end a name in the quoted text of a warning.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'"').add(b'\\').add(b',');

/// Takes the harmless unknown parameters out of `request`. Returns a `Warning` that names them, if there are any.
pub fn remove(request: &mut Request) -> Option<HeaderValue> {
    let query = request.uri().query()?;
    let path = request.uri().path();
    let is_ignored = |pair: &&str| is_harmless(request.method(), path, pair);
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

fn is_harmless(method: &Method, path: &str, pair: &str) -> bool {
    let (name, value) = name_and_value(pair);
    if path == "/status" {
        return !resembles(&normalized(name), "canstop");
    }
    // A read would answer another question, and the query after a key may be the rest of that key. So these take only
    // the time stamp with which jQuery gets past a cache.
    if is_read(method) || path.starts_with(KEY_PATH) || matches!(path, "/export" | "/watch") {
        return name == "_" && !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit());
    }
    // The parameters of the route, and the words with which a client would try to narrow its range.
    let own: &[&str] = match path {
        "/import" => &["keybytes"],
        "/cuts" => &["cut", "prefix", "start", "end"],
        "/delete-range" => {
            &["prefix", "start", "end", "limit", "from", "to", "after", "before", "max", "count", "preview"]
        }
        _ => &[],
    };
    // `?_=1?ttl=3s` and `?a=1&amp;ttl=3s` are parameters that were joined wrongly.
    let mut names = pair.split(['?', ';']).map(|part| normalized(name_and_value(part).0));
    !names.any(|name| OPTIONS.iter().chain(own).any(|word| resembles(&name, word)))
}

/// The letters and digits of a name in lower case, so that `If_Match` and `ifMatch` are one word.
fn normalized(name: &str) -> String {
    let letters = percent_decode_str(name).filter(u8::is_ascii_alphanumeric).take(NAME_CHARS_MAX);
    letters.map(|letter| char::from(letter.to_ascii_lowercase())).collect()
}

/// Whether `name` is `word`, perhaps with a typing error or with a suffix, as in `ttl_ms`.
fn resembles(name: &str, word: &str) -> bool {
    let errors_max = match word.len() {
        ..=2 => return name == word,
        3..=6 => 1,
        _ => 2,
    };
    // Two missing letters make another word: `version` is no misspelling of `ifversion`.
    let is_near = name.len().abs_diff(word.len()) <= 1 && strsim::osa_distance(name, word) <= errors_max;
    is_near || name.starts_with(word)
}
