//! Keeps a cut alive while a remote storage blocks the backup. A store ends a cut after ten seconds without a page, and
//! the backup would then begin again at its first key.

use std::time::Duration;

use matrixkv_client::{Client, api::export};
use matrixkv_env::{Platform, SignalSender};

const INTERVAL: Duration = Duration::from_secs(2);
/// The escaped key from which a row is read. A page from the empty key would be logged as a new export.
const FROM: &str = "\\x00";

/// Reads one row of `cut` again and again, in a task of its own, until the result is dropped.
pub(super) fn keep_alive(env: &Platform, nodes: &[String], cut: &str) -> SignalSender {
    let stop = SignalSender::new();
    let stopped = stop.signal();
    let client = Client::with_env(env.clone(), nodes);
    let path = format!("{}&{}", export::page_request_path(FROM, None, 1), export::snapshot_parameter(cut));
    let clock = env.clone();
    env.spawn("keep-alive of a cut", async move {
        loop {
            clock.sleep(INTERVAL).await;
            if stopped.is_raised() {
                return;
            }
            // The backup learns from its own pages if the cut is over.
            let _ = client.request("GET", &path, None, &[]).await;
        }
    });
    stop
}
