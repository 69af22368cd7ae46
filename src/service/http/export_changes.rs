//! The routes through which a continuous backup reads the changes between two consistent snapshots. Keys are sent in
//! request bodies, because they may be too long for a URL. All these routes include the rows of the etcd layer.

use axum::{body::Body, http::StatusCode, response::Response};
use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::{
    answers::json,
    bodies::read_long_json,
    error::ApiError,
    export::{BYTES_MAX, write_page},
    parse,
    rows::{escape, unescape},
};
use crate::{
    api::export::{ChangesPage, ChangesRequest, EscapedRange, Revisions, RevisionsRequest, RowsRequest, ShardRevision},
    env::Env,
    front::Exporter,
    types::KeyRange,
};

async fn read<E: Env, T: DeserializeOwned>(front: &Exporter<E>, body: Body) -> Result<T, ApiError> {
    let request = read_long_json(front, body, "the body is not valid").await?;
    Ok(request)
}

fn range_of(range: &EscapedRange) -> Result<KeyRange, ApiError> {
    range
        .unescaped()
        .ok_or_else(|| ApiError::bad("", "range: a start before the end, escaped as in the answers, is valid"))
}

fn escape_all(keys: &[Bytes]) -> Vec<String> {
    keys.iter().map(|key| escape(key)).collect()
}

/// Handles `POST /export/revisions`: returns each shard's revision and locked keys in a consistent snapshot.
pub(super) async fn revisions<E: Env>(front: Exporter<E>, body: Body) -> Result<Response, ApiError> {
    let RevisionsRequest { cut } = read(&front, body).await?;
    let found = front.revisions(parse::cut(&cut)?).await?;
    let stores = found.stores.iter().map(|(store, incarnation)| format!("{}.{}", store.0, incarnation.0)).collect();
    let shards = found.pieces.iter().map(|piece| ShardRevision {
        start: escape(&piece.range.start),
        revision: piece.revision,
        locked: escape_all(&piece.locked),
    });
    let times = found.times.iter().map(|piece| (piece.shard.0, piece.time)).collect();
    let stamp = found.times.iter().map(|piece| piece.stamp).max();
    let cluster_id = front.cluster().0;
    Ok(json(
        StatusCode::OK,
        &Revisions { cluster_id, stores, shards: shards.collect(), times, stamp, error: String::new() },
    ))
}

/// Handles `POST /export/changes`: returns a page of the keys and ranges that changed between a revision and a
/// consistent snapshot.
pub(super) async fn changes<E: Env>(front: Exporter<E>, body: Body) -> Result<Response, ApiError> {
    let ChangesRequest { cut, range, after } = read(&front, body).await?;
    let changed = front.changed_keys(parse::cut(&cut)?, range_of(&range)?, after).await?;
    let ranges = changed.ranges.iter().map(EscapedRange::from).collect();
    let page = ChangesPage { keys: escape_all(&changed.keys), ranges, next: changed.next, error: String::new() };
    Ok(json(StatusCode::OK, &page))
}

/// Handles `POST /export/rows`: returns the rows for a list of keys, or for a range, from a consistent snapshot.
pub(super) async fn rows<E: Env>(front: Exporter<E>, body: Body) -> Result<Response, ApiError> {
    let RowsRequest { cut, keys, range, bytes } = read(&front, body).await?;
    let cut = parse::cut(&cut)?;
    let bytes_max = bytes.unwrap_or(BYTES_MAX);
    if !(1..=BYTES_MAX).contains(&bytes_max) {
        return Err(ApiError::bad("", format!("bytes: 1 to {BYTES_MAX} is valid")));
    }
    let page = match range {
        Some(range) if keys.is_empty() => front.export_range(cut, range_of(&range)?, bytes_max).await?,
        None if !keys.is_empty() => {
            let keys: Option<Vec<Bytes>> = keys.iter().map(|key| unescape(key).map(Bytes::from)).collect();
            let keys = keys.filter(|keys| keys.is_sorted_by(|one, other| one < other));
            let keys =
                keys.ok_or_else(|| ApiError::bad("", "keys: ascending keys, escaped as in the answers, are valid"))?;
            front.export_keys(cut, keys, bytes_max).await?
        }
        _ => return Err(ApiError::bad("", "the body needs either keys or range")),
    };
    write_page(&front, page, true).map_err(|full| ApiError::of("", full))
}
