//! Serves a watch stream: it passes the client's requests to a [`Stream`], and sends the responses of its rounds.

use std::time::Duration;

use futures_util::FutureExt;

use super::{inbound::Inbound, outbound::Outbound, session::Session};
use crate::{
    format::{Status, proto::WatchRequest},
    watch::{Next, Stream},
};

/// An idle stream has a round at this interval, in which a notification of progress may be due.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The pause after a failed read, and while there is no memory for events.
const PAUSE: Duration = Duration::from_millis(200);
/// Requests that are taken together, if they have all arrived. They share one read of the head.
const REQUESTS_AT_ONCE: usize = 256;
/// etcd's reason for canceling a watch of keys that its user may not read. Clients compare the text.
const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

/// Serves a stream until it fails. After the last request it goes on for as long as it has a watcher.
pub(crate) async fn serve(session: &Session, mut requests: Inbound, out: &Outbound) -> Result<(), Status> {
    let host = session.mirror().host();
    let mut stream = Stream::open(session.mirror()).await?;
    let mut check = host.sleep(CHECK_EVERY);
    let mut has_requests = true;

    loop {
        let next = stream.round().await?;
        for response in stream.take_responses() {
            out.send(response).await?;
        }
        if !has_requests && !stream.has_watchers() {
            return Ok(());
        }
        let work = async {
            match next {
                Next::Now => host.let_others_run().await,
                Next::AfterPause => host.sleep(PAUSE).await,
                Next::WhenWoken => stream.woken().await,
            }
        };
        tokio::select! {
            biased;
            () = &mut check => check = host.sleep(CHECK_EVERY),
            request = requests.next::<WatchRequest>(), if has_requests => match request? {
                Some(first) => has_requests = take(session, first, &mut requests, &mut stream).boxed().await?,
                None => has_requests = false,
            },
            () = work => {}
        }
    }
}

/// Takes `first` and the requests that have arrived behind it. Whether more may come.
async fn take(
    session: &Session,
    first: WatchRequest,
    requests: &mut Inbound,
    stream: &mut Stream<'_>,
) -> Result<bool, Status> {
    let mut arrived = vec![first];
    let mut has_more = Ok(true);
    while arrived.len() < REQUESTS_AT_ONCE && has_more == Ok(true) {
        let Some(next) = requests.next().now_or_never() else { break };
        has_more = next.map(|next| next.map(|request| arrived.push(request)).is_some());
    }
    // All have arrived before the first read of the head begins, so that read serves them all.
    let mut is_synced = false;
    for request in arrived {
        match (request.create_request, request.cancel_request, request.progress_request) {
            (Some(create), None, None) => {
                if is_synced {
                    session.count("etcd_watch", &create.key).await?;
                } else {
                    session.measured_sync("etcd_watch", &create.key).await?;
                    is_synced = true;
                }
                let head = session.mirror().known().expect("there was a sync").if_open()?;
                match session.demand_watch(&create) {
                    Ok(()) => stream.create(create, &head),
                    Err(_) => stream.refuse(DENIED.into(), &head),
                }
            }
            (None, Some(cancel), None) => stream.remove(cancel.watch_id),
            // Kubernetes reads a revision, and then asks whether its cache has reached it.
            (None, None, Some(_)) => stream.ask_for_progress(session.mirror().sync().await?.revision),
            _ => return Err(Status::invalid("a watch request must create, cancel or ask for progress")),
        }
    }
    has_more
}
