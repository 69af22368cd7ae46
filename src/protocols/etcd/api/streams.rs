//! Runs the calls with a streamed response: watches, keep-alives, election observers and large range reads. Each runs
//! in its own task.

use std::sync::Arc;

use axum_core::body::Body;
use bytes::Bytes;
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use tokio::sync::mpsc;

use super::{
    backlog::ResponseBacklog,
    guard::{CallOptions, wait_for_stream_termination},
    inbound::RequestReader,
    json,
    list::StreamedRangeResponse,
    outbound::ResponseSender,
    padding::MessagePadder,
    session::Session,
    watch,
};
use crate::{
    format::{
        Status,
        grpc::{self, MESSAGE_PREFIX_BYTES},
        proto::LockRequest,
        schema::Field,
    },
    host::attach_permit,
};

/// The kind of streaming call that a task serves, with its input.
pub(crate) enum StreamKind {
    Watch(RequestReader),
    KeepAlive(RequestReader),
    Observe(LockRequest),
    /// A large range read: the framed response without its key-value pairs, and the read that streams those pairs.
    LargeRangeRead(Bytes, Box<StreamedRangeResponse>),
}

/// Spawns the task of a streaming call, and returns the body of its HTTP response.
pub(crate) fn spawn_stream(
    session: Session,
    kind: StreamKind,
    options: CallOptions,
    backlog: Arc<ResponseBacklog>,
) -> Result<Body, Status> {
    let shared = session.cache().shared_resources.clone();
    let session = Arc::new(session);
    let permit = shared.try_acquire_stream_permit()?;
    let (sender, mut receiver) = mpsc::channel(1);
    let out = ResponseSender { sender, session: session.clone(), backlog };
    let is_one_document = options.json_response_schema.is_some() && matches!(kind, StreamKind::LargeRangeRead(..));
    let mut padder = match &kind {
        StreamKind::LargeRangeRead(response_prefix, streamed_range) if !is_one_document => {
            Some(MessagePadder::new(response_prefix.len() + streamed_range.encoded_bytes()))
        }
        _ => None,
    };
    let run = async move {
        let _permit = permit;
        let work = async {
            match kind {
                StreamKind::Watch(requests) => watch::serve(&session, requests, &out).await,
                StreamKind::KeepAlive(requests) => session.keep_alive(requests, &out).await,
                StreamKind::Observe(request) => session.observe(request, &out).await,
                StreamKind::LargeRangeRead(response_prefix, streamed_range) => {
                    streamed_range
                        .send(session.cache(), response_prefix, options.json_response_schema.is_some(), &out)
                        .await
                }
            }
        };
        let outcome = tokio::select! {
            biased;
            () = out.sender.closed() => return,
            () = session.cache().host().stopped() => Err(Status::STOPPED),
            outcome = wait_for_stream_termination(&session, options) => outcome,
            outcome = work => outcome,
        };
        if let Err(status) = outcome {
            // Ignore the error: the client may have disconnected.
            let _ = out.sender.send(Err(status)).await;
        }
    };
    shared.host.spawn("etcd stream", Box::pin(run));
    let mut has_ended = false;
    let frames = stream::poll_fn(move |context| {
        if has_ended {
            return None.into();
        }
        let item = match &mut padder {
            Some(padder) => padder.poll_padded_chunk(|| receiver.poll_recv(context)),
            None => receiver.poll_recv(context),
        };
        item.map(|item| {
            has_ended = !matches!(item, Some(Ok(_)));
            // If the response is a single JSON document, pass an error on as a failure of the HTTP body. The HTTP
            // status has already been sent, so aborting the body is the only way to report it.
            if is_one_document {
                item.map(|chunk| chunk.map(Frame::data))
            } else {
                to_body_frame(item, options.json_response_schema).map(Ok)
            }
        })
    });
    Ok(Body::new(StreamBody::new(frames)))
}

/// Converts a stream's response, error or end into an HTTP body frame, as gRPC or as a line of JSON.
fn to_body_frame(item: Option<Result<Bytes, Status>>, json: Option<&[Field]>) -> Option<Frame<Bytes>> {
    Some(match (item, json) {
        (Some(Ok(response)), None) => Frame::data(response),
        (end, None) => Frame::trailers(grpc::trailers(end.and_then(Result::err).as_ref())),
        (Some(Ok(response)), Some(fields)) => {
            let mut line = b"{\"result\":".to_vec();
            json::write_message(&response[MESSAGE_PREFIX_BYTES..], fields, &mut line);
            line.extend_from_slice(b"}\n");
            Frame::data(attach_permit(line.into(), Box::new(response)))
        }
        (Some(Err(status)), Some(_)) => Frame::data(json::stream_error_line(&status).into()),
        (None, Some(_)) => return None,
    })
}
