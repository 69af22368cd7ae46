//! Serves a watch stream: passes the client's requests to a [`WatchStream`], and sends the responses that it produces.

use std::time::Duration;

use futures_util::FutureExt;

use super::{inbound::RequestReader, outbound::ResponseSender, session::Session};
use crate::{
    format::{Status, proto::WatchRequest},
    watch::{NextResponseCheck, WatchStream},
};

/// The interval at which an idle watch stream wakes up to send any progress notifications that are due.
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before retrying after a failed read, or while there is no memory for events.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The maximum number of already received watch requests that are handled as a batch, which shares one read of the
/// keyspace's current revision.
const REQUEST_BATCH_MAX: usize = 256;
/// etcd's cancel reason for a watch on keys that the user may not read. Clients match on this text.
const PERMISSION_DENIED_REASON: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

/// Serves a watch stream until it fails. After the client has closed its side, the stream continues as long as it has
/// watchers.
pub(crate) async fn serve(session: &Session, mut requests: RequestReader, out: &ResponseSender) -> Result<(), Status> {
    let host = session.cache().host();
    let mut stream = WatchStream::open(session.cache()).await?;
    let mut check = host.sleep(PROGRESS_CHECK_INTERVAL);
    let mut has_requests = true;

    loop {
        let next = stream.queue_due_responses().await?;
        for response in stream.take_responses() {
            out.send(response).await?;
        }
        if !has_requests && !stream.has_watchers() {
            return Ok(());
        }
        let work = async {
            match next {
                NextResponseCheck::Immediately => host.yield_now().await,
                NextResponseCheck::AfterDelay => host.sleep(RETRY_DELAY).await,
                NextResponseCheck::OnNotification => stream.wait_for_new_events().await,
            }
        };
        tokio::select! {
            biased;
            () = &mut check => check = host.sleep(PROGRESS_CHECK_INTERVAL),
            request = requests.next::<WatchRequest>(), if has_requests => match request? {
                Some(first) => has_requests = handle_requests(session, first, &mut requests, &mut stream).boxed().await?,
                None => has_requests = false,
            },
            () = work => {}
        }
    }
}

/// Handles `first` and any further requests that have already arrived. Returns whether the client may send more.
async fn handle_requests(
    session: &Session,
    first: WatchRequest,
    requests: &mut RequestReader,
    stream: &mut WatchStream<'_>,
) -> Result<bool, Status> {
    let mut arrived = vec![first];
    let mut has_more = Ok(true);
    while arrived.len() < REQUEST_BATCH_MAX && has_more == Ok(true) {
        let Some(next) = requests.next().now_or_never() else { break };
        has_more = next.map(|next| next.map(|request| arrived.push(request)).is_some());
    }
    // Read the keyspace's head (metadata) row only once for all new watchers. Every request of the batch arrived before
    // that read begins, so it is linearizable for each of them.
    let mut is_synced = false;
    for request in arrived {
        match (request.create_request, request.cancel_request, request.progress_request) {
            (Some(create), None, None) => {
                if is_synced {
                    session.record_request_metrics("etcd_watch", &create.key).await?;
                } else {
                    session.read_head_and_record_metrics("etcd_watch", &create.key).await?;
                    is_synced = true;
                }
                let head = session
                    .cache()
                    .cached_head()
                    .expect("the keyspace's head was read when the stream opened")
                    .ensure_keyspace_open()?;
                match session.require_watchable(&create) {
                    Ok(()) => stream.create(create, &head),
                    Err(_) => stream.refuse(PERMISSION_DENIED_REASON.into(), &head),
                }
            }
            (None, Some(cancel), None) => stream.remove(cancel.watch_id),
            // Read the latest revision from the cluster rather than from the cache: Kubernetes reads a revision, and
            // then requests progress to learn whether its own cache has reached it.
            (None, None, Some(_)) => stream.request_progress(session.cache().read_linearizable_head().await?.revision),
            _ => return Err(Status::invalid("a watch request must create, cancel or ask for progress")),
        }
    }
    has_more
}
