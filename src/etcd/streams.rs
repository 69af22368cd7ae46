//! The calls whose answer comes in pieces: watches, keep-alives, observers and long lists. Each runs in a task of its own.

use std::{sync::Arc, time::Duration};

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use matrixkv_base::types::Instant;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use crate::{
    Status,
    backlog::Backlog,
    grpc::{self, PREFIX_BYTES},
    host::holding,
    inbound::Inbound,
    json,
    keyspace::{Keyspace, Shared},
    layer::Session,
    list::LongList,
    proto::LockRequest,
    schema::Field,
    watch,
};

/// The interval at which the user of a stream, and the contact of its node with the cluster, are checked.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// A stream that demands a leader reads the head if its node has not done so for this time.
const HEAD_AGE_MAX: Duration = Duration::from_secs(1);
/// It ends if the cluster gives no answer in this time, so that its client tries another node. etcd waits as long.
pub(crate) const LEADER_WITHIN: Duration = Duration::from_secs(3);

/// The responses of a streaming call.
pub(crate) struct Outbound {
    sender: mpsc::Sender<Result<Bytes, Status>>,
    session: Arc<Session>,
    backlog: Arc<Backlog>,
}

impl Outbound {
    /// Sends a framed response, when the client has taken the earlier ones.
    pub async fn send(&self, response: Bytes) -> Result<(), Status> {
        let response = self.backlog.track(response, self.session.keyspace.host().now());
        let place = self.sender.reserve().await.map_err(|_| Status::unavailable("the client has gone"))?;
        // A user who was removed gets nothing more, however long the guard still sleeps.
        self.session.demand_current()?;
        place.send(Ok(response));
        Ok(())
    }
}

/// All that the head of a call asks for.
#[derive(Clone, Copy)]
pub(crate) struct Wishes {
    /// Whether the call is to fail on a node that is cut off, so that its client tries another one.
    pub needs_leader: bool,
    /// The time at which its client gives up.
    pub deadline: Option<Instant>,
    /// The fields of a response, if it has JSON.
    pub json: Option<&'static [Field]>,
}

/// The job of a stream.
pub(crate) enum Work {
    Watch(Inbound),
    KeepAlive(Inbound),
    Observe(LockRequest),
    /// With its framed response without the keys.
    List(Bytes, Box<LongList>),
}

/// Begins a stream, and returns the body of its answer.
pub(crate) fn begin(session: Session, work: Work, wishes: Wishes, backlog: Arc<Backlog>) -> Result<Body, Status> {
    let (shared, session) = (session.keyspace.shared.clone(), Arc::new(session));
    let place = take_place(&shared)?;
    let (sender, mut receiver) = mpsc::channel(1);
    let out = Outbound { sender, session: session.clone(), backlog };
    let is_one_document = wishes.json.is_some() && matches!(work, Work::List(..));
    let run = async move {
        let _place = place;
        let work = async {
            match work {
                Work::Watch(requests) => watch::serve(&session, requests, &out).await,
                Work::KeepAlive(requests) => session.keep_alive(requests, &out).await,
                Work::Observe(request) => session.observe(request, &out).await,
                Work::List(opening, list) => list.send(&session.keyspace, opening, wishes.json.is_some(), &out).await,
            }
        };
        let outcome = tokio::select! {
            biased;
            () = out.sender.closed() => return,
            () = session.keyspace.host().stopped() => Err(Status::STOPPED),
            outcome = guard(&session, wishes) => outcome,
            outcome = work => outcome,
        };
        if let Err(status) = outcome {
            // The client may have gone.
            let _ = out.sender.send(Err(status)).await;
        }
    };
    shared.host.spawn("etcd stream", Box::pin(run));
    let mut has_ended = false;
    let frames = stream::poll_fn(move |context| {
        if has_ended {
            return None.into();
        }
        receiver.poll_recv(context).map(|item| {
            has_ended = !matches!(item, Some(Ok(_)));
            // The status of its head is sent, so only a body that breaks off tells the client of a failure.
            if is_one_document { item.map(|piece| piece.map(Frame::data)) } else { frame_of(item, wishes.json).map(Ok) }
        })
    });
    Ok(Body::new(StreamBody::new(frames)))
}

/// Counts a call that may last for ever, unless the node has too many.
pub(crate) fn take_place(shared: &Shared) -> Result<OwnedSemaphorePermit, Status> {
    let place = shared.streams.clone().try_acquire_owned();
    place.map_err(|_| Status::unavailable("this node has too many streams (limits.watchers-max)"))
}

/// Fails when a stream must end, whether it is busy, idle or waits for its client.
pub(crate) async fn guard(session: &Session, wishes: Wishes) -> Result<(), Status> {
    let host = session.keyspace.host();
    loop {
        let left = wishes.deadline.map(|deadline| deadline.since(host.now()));
        if left == Some(Duration::ZERO) {
            return Err(Status::DEADLINE_EXCEEDED);
        }
        host.sleep(left.unwrap_or(CHECK_EVERY).min(CHECK_EVERY)).await;
        session.demand_current()?;
        if wishes.needs_leader && (host.is_cut_off() || !has_leader(&session.keyspace).await) {
            return Err(Status::NO_LEADER);
        }
    }
}

async fn has_leader(keyspace: &Keyspace) -> bool {
    let host = keyspace.host();
    let head_age = || host.now().since(keyspace.confirmed());
    if head_age() <= HEAD_AGE_MAX {
        return true;
    }
    let timeout = host.patience(LEADER_WITHIN);
    // A quick refusal, such as one for overload, counts only if it lasts.
    host.within(timeout, keyspace.sync()).await.is_some() && head_age() <= HEAD_AGE_MAX + timeout
}

/// The frame for a response of a stream, for its failure, or for its end.
fn frame_of(item: Option<Result<Bytes, Status>>, json: Option<&[Field]>) -> Option<Frame<Bytes>> {
    Some(match (item, json) {
        (Some(Ok(response)), None) => Frame::data(response),
        (end, None) => Frame::trailers(grpc::trailers(end.and_then(Result::err).as_ref())),
        (Some(Ok(response)), Some(fields)) => {
            let mut line = b"{\"result\":".to_vec();
            json::write(&response[PREFIX_BYTES..], fields, &mut line);
            line.extend_from_slice(b"}\n");
            Frame::data(holding(line.into(), Box::new(response)))
        }
        (Some(Err(status)), Some(_)) => Frame::data(json::stream_error(&status).into()),
        (None, Some(_)) => return None,
    })
}
