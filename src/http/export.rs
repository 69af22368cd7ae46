//! Exports: the rows of a shard as text, page by page, for backups.

use axum::{
    http::{StatusCode, Uri},
    response::Response,
};
use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use super::{
    answers::{json, plain_error, refused},
    authorized::Authorized,
    bodies::hold,
    parse::{self, ApiError},
    rows::{escape, unescape},
};
use crate::{
    client::{Answer, Failure},
    env::Env,
    front::Front,
    types::{Incarnation, StoreId},
    wire::{Exported, HeldView, Op},
};

/// Bytes of keys and values in a page, about.
pub const BYTES_MAX: u32 = 1 << 20;

/// A page of an export. Its keys are escaped.
#[derive(Serialize, Deserialize)]
pub struct Page {
    /// Lines as [`super::rows`] has them.
    pub rows: String,
    /// The end of the shard's keys; empty if no other shard follows.
    pub end: String,
    /// The parameters of the next page; `None` at the end of the shard.
    pub next: Option<Next>,
    error: String,
}

/// The parameters of a later page.
#[derive(Serialize, Deserialize)]
pub struct Next {
    /// Its first key.
    pub from: String,
    /// The view that all pages of the export come from.
    pub view: String,
}

/// The path of the page that begins at the escaped key `from`. Only the first page names no `view`.
pub fn path(from: &str, view: Option<&str>, bytes_max: u32) -> String {
    let view = view.map_or_else(String::new, |view| format!("&view={view}"));
    format!("/export?bytes={bytes_max}{view}&from={}", utf8_percent_encode(from, NON_ALPHANUMERIC))
}

impl From<Exported> for Page {
    fn from(Exported { rows, end, next }: Exported) -> Page {
        let lines = rows.iter().map(|(key, value)| format!("{}\t{}\n", escape(key), escape(value)));
        let next = next.map(|(from, HeldView { store, incarnation, number })| Next {
            from: escape(&from),
            view: format!("{}.{}.{number}", store.0, incarnation.0),
        });
        Page { rows: lines.collect(), end: escape(&end), next, error: String::new() }
    }
}

/// `GET /export?from=&view=&bytes=`.
pub(super) async fn export<E: Env>(Authorized(front): Authorized<E>, uri: Uri) -> Response {
    let op = match asked(&uri, &front) {
        Ok(op) => op,
        Err(error) => return plain_error(&error),
    };
    match front.execute(op).await {
        Ok(Answer::Exported(page)) => {
            let answer = json(StatusCode::OK, &Page::from(page));
            hold(&front.memory, answer).await.unwrap_or_else(|full| plain_error(&ApiError::overloaded("", &full)))
        }
        Ok(_) => refused(&Failure::NotNow("an export got a reply of an unexpected type".into())),
        Err(failure) => refused(&failure),
    }
}

fn asked<E: Env>(uri: &Uri, front: &Front<E>) -> Result<Op, ApiError> {
    let (mut from, mut view, mut bytes_max) = (Bytes::new(), None, BYTES_MAX);
    for (name, value) in parse::query(uri)? {
        let wrong = |valid: &str| ApiError::bad("", format!("{name}={value}: {valid} is valid"));
        match name.as_str() {
            "from" => {
                let key = unescape(&value).filter(|key| key.len() <= front.limits.key_bytes_max);
                from = key.ok_or_else(|| wrong("a key, escaped as in the answers,"))?.into();
            }
            "view" => view = Some(held_view(&value).ok_or_else(|| wrong("the view of the page before"))?),
            "bytes" => {
                let bytes = value.parse().ok().filter(|bytes| (1..=BYTES_MAX).contains(bytes));
                bytes_max = bytes.ok_or_else(|| wrong(&format!("1 to {BYTES_MAX}")))?;
            }
            _ => {
                let why = format!("unknown parameter {name:?}; /export takes from, view and bytes");
                return Err(ApiError::bad("", why));
            }
        }
    }
    Ok(Op::Export { from, view, bytes_max })
}

fn held_view(text: &str) -> Option<HeldView> {
    let numbers: Result<Vec<u64>, _> = text.split('.').map(str::parse).collect();
    let [store, incarnation, number] = numbers.ok()?[..] else { return None };
    Some(HeldView { store: StoreId(store), incarnation: Incarnation(incarnation), number })
}
