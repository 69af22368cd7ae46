//! A small gRPC client, for the import from an etcd and for tests. It has no timeouts and retries nothing.

use std::fmt::Display;

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use http::{HeaderMap, HeaderValue, Request, header};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::{
    body::{Frame, Incoming},
    client::conn::http2::{Builder, SendRequest},
    rt::Executor,
};
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::sync::mpsc;

use crate::format::{
    Code, Status,
    grpc::{self, Body, Socket, Spawner},
};

/// One HTTP/2 connection. Its clones share it.
#[derive(Clone)]
pub struct Connection {
    sender: SendRequest<Body>,
    address: String,
    /// The token that `Authenticate` has returned.
    pub token: Option<HeaderValue>,
    /// Further headers of each call.
    pub metadata: HeaderMap,
}

/// The sending half of a streaming call. Dropping it ends the requests.
pub struct Requests(mpsc::UnboundedSender<Bytes>);

/// The receiving half of a call.
pub struct Responses {
    body: Incoming,
    buffer: BytesMut,
}

/// The connection has failed, so a write may have happened. A server uses this code only for locks and elections.
fn broken(why: impl Display) -> Status {
    Status::new(Code::UNKNOWN, format!("the connection has failed: {why}"))
}

impl Connection {
    /// Speaks gRPC on `socket`, which leads to `address` (`host:port`).
    pub async fn open(socket: Box<dyn Socket>, address: &str, spawner: Spawner) -> Result<Connection, Status> {
        Connection::with_window(socket, address, spawner, None).await
    }

    /// As [`Self::open`]. The server can send at most `window` bytes of a call ahead of its reader.
    pub async fn with_window(
        socket: Box<dyn Socket>,
        address: &str,
        spawner: Spawner,
        window: Option<u32>,
    ) -> Result<Connection, Status> {
        let mut builder = Builder::new(spawner.clone());
        let handshake = builder.initial_stream_window_size(window).handshake(TokioIo::new(socket));
        let (sender, driver) = handshake.await.map_err(broken)?;
        // Each call learns of a failure by itself.
        spawner.execute(async move { drop(driver.await) });
        Ok(Connection { sender, address: address.to_owned(), token: None, metadata: HeaderMap::new() })
    }

    /// Whether no further call can succeed.
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Calls a method such as `KV/Range`, or `v3lockpb.Lock/Lock` with its package.
    pub async fn call<R: Message + Default>(&self, method: &str, request: &impl Message) -> Result<R, Status> {
        let mut responses = self.responses(method, request).await?;
        let response = responses.next().await?.ok_or_else(|| broken("the call has no response"))?;
        // The status comes last.
        responses.next::<R>().await?;
        Ok(response)
    }

    /// Begins a call with one request and any number of responses.
    pub async fn responses(&self, method: &str, request: &impl Message) -> Result<Responses, Status> {
        self.send(method, Full::new(grpc::frame(request)).boxed_unsync()).await
    }

    /// Begins a streaming call such as `Watch/Watch`. It needs a first request, since etcd sends nothing before one.
    pub async fn stream(&self, method: &str, first: &impl Message) -> Result<(Requests, Responses), Status> {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let requests = Requests(sender);
        requests.send(first);
        let frames = stream::poll_fn(move |context| receiver.poll_recv(context).map(|it| it.map(Frame::data).map(Ok)));
        Ok((requests, self.send(method, StreamBody::new(frames).boxed_unsync()).await?))
    }

    async fn send(&self, method: &str, body: Body) -> Result<Responses, Status> {
        let package = if method.contains('.') { "" } else { "etcdserverpb." };
        let mut request = Request::post(format!("http://{}/{package}{method}", self.address))
            .header(header::CONTENT_TYPE, grpc::CONTENT_TYPE)
            .header(header::TE, "trailers");
        if let Some(token) = &self.token {
            request = request.header("token", token);
        }
        let mut request = request.body(body).map_err(Status::invalid)?;
        request.headers_mut().extend(self.metadata.clone());
        let response = self.sender.clone().send_request(request).await.map_err(broken)?;
        grpc::outcome(response.headers()).transpose()?;
        if !response.status().is_success() {
            return Err(broken(format_args!("the server answers {}, and may not be an etcd", response.status())));
        }
        Ok(Responses { body: response.into_body(), buffer: BytesMut::new() })
    }
}

impl Requests {
    /// Queues a request. If the call has ended, its responses say why.
    pub fn send(&self, request: &impl Message) {
        let _ = self.0.send(grpc::frame(request));
    }
}

impl Responses {
    /// The next response; `None` if the call has ended well. Nothing is lost if the future is dropped.
    pub async fn next<R: Message + Default>(&mut self) -> Result<Option<R>, Status> {
        loop {
            if let Some(message) = grpc::take_message(&mut self.buffer, i32::MAX as usize)? {
                return R::decode(message).map(Some).map_err(broken);
            }
            let frame = self.body.frame().await.ok_or_else(|| broken("the call has no status"))?;
            match frame.map_err(broken)?.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                Err(frame) => {
                    let outcome = frame.trailers_ref().and_then(grpc::outcome);
                    return outcome.ok_or_else(|| broken("the call has no status"))?.map(|()| None);
                }
            }
        }
    }
}
