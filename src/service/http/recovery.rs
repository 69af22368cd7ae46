//! `GET /recovery?lost=NAME&lost=NAME`: a dry run that shows what giving up the listed stores would do.

use axum::{
    http::{StatusCode, Uri},
    response::Response,
};

use super::{
    answers::{json, plain_error, refused},
    error::ApiError,
    parse,
    rows::escape,
};
use crate::{
    api::{
        cluster::Range,
        recovery::{NamedStore, Outlook, Recovery},
    },
    coordinator::recovery::Preview,
    env::Env,
    front::Viewer,
    types::KeyRange,
    wire::StoreInfo,
};

impl From<Preview> for Recovery {
    fn from(
        Preview { left, silent, running, files_aside, shards, unsettled, locked, keeps_prophet, users }: Preview,
    ) -> Recovery {
        let stores = |all: Vec<StoreInfo>| {
            all.into_iter().map(|store| NamedStore { store_id: store.id.0, name: store.name }).collect()
        };
        let shards = shards.into_iter().map(|(KeyRange { start, end }, id, fate)| Outlook {
            shard_id: id.map(|id| id.0),
            is_final: unsettled.binary_search_by(|range| range.start.cmp(&start)).is_err(),
            range: Range::new(&start, &end),
            fate,
        });
        Recovery {
            left: stores(left),
            silent: stores(silent),
            running: stores(running),
            files_aside: stores(files_aside),
            shards: shards.collect(),
            locked_keys: locked.keys.iter().map(|key| escape(key)).collect(),
            locked_keys_complete: locked.is_complete,
            prophet_keeps_majority: keeps_prophet,
            users,
            error: String::new(),
        }
    }
}

pub(super) async fn preview<E: Env>(front: Viewer<E>, uri: Uri) -> Response {
    let lost = match lost(&uri) {
        Ok(lost) => lost,
        Err(error) => return plain_error(&error),
    };
    match front.preview_recovery(&lost).await {
        Ok(preview) => json(StatusCode::OK, &Recovery::from(preview)),
        Err(failure) => refused(&failure),
    }
}

/// Returns the node names in the repeated query parameter `lost`.
fn lost(uri: &Uri) -> Result<Vec<String>, ApiError> {
    let value = |(name, value): (String, String)| match name.as_str() {
        "lost" => Ok(value),
        other => Err(ApiError::bad("", format!("unknown parameter {other:?}; /recovery takes lost"))),
    };
    parse::query(uri)?.into_iter().map(value).collect()
}
