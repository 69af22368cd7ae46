//! Keeps a consistent snapshot alive while a slow storage blocks the backup. A store releases a snapshot after ten
//! seconds without a read, and the backup would then start over at its first key.

use std::time::Duration;

use matrixkv_client::api::export;
use matrixkv_env::{SignalSender, within};

use crate::Context;

const INTERVAL: Duration = Duration::from_secs(2);
/// The escaped key from which a row is read. A page from the empty key would be logged as a new export.
const FROM: &str = "\\x00";

/// Reads one row of `snapshot` periodically, in a task of its own, until the result is dropped.
pub(crate) fn keep_alive(context: &Context, snapshot: &str) -> SignalSender {
    let stop = SignalSender::new();
    let stopped = stop.signal();
    let path = format!("{}&{}", export::page_request_path(FROM, None, 1), export::snapshot_parameter(snapshot));
    let own = context.clone();
    context.env.spawn("keep-alive of a snapshot", async move {
        while within(&own.env, INTERVAL, stopped.raised()).await.is_none() {
            // The backup learns from its own reads if the snapshot has expired.
            let _ = own.request("GET", &path, &[]).await;
        }
    });
    stop
}
