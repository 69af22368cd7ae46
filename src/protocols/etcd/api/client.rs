//! A small gRPC client, used by tests and to import data from an etcd cluster. It has no timeouts and never retries.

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

/// An HTTP/2 connection to an etcd server. Clones share the connection.
#[derive(Clone)]
pub struct Connection {
    sender: SendRequest<Body>,
    address: String,
    /// The auth token returned by `Authenticate`, which is sent with each call.
    pub token: Option<HeaderValue>,
    /// Additional headers to send with each call.
    pub metadata: HeaderMap,
}

/// The sending half of a streaming call. Dropping it closes the request stream.
pub struct RequestSender(mpsc::UnboundedSender<Bytes>);

/// The half of a gRPC call from which the client reads the server's response messages.
pub struct ResponseReceiver {
    body: Incoming,
    buffer: BytesMut,
}

/// Returns the status for a failed connection, after which a write may or may not have been applied. Its code is
/// `UNKNOWN`, which a server itself sends only for errors of locks and elections.
fn connection_error(error: impl Display) -> Status {
    Status::new(Code::UNKNOWN, format!("the connection has failed: {error}"))
}

impl Connection {
    /// Opens a gRPC connection over `socket`, which must be connected to `address` (`host:port`).
    pub async fn open(socket: Box<dyn Socket>, address: &str, spawner: Spawner) -> Result<Connection, Status> {
        Connection::open_with_flow_window(socket, address, spawner, None).await
    }

    /// Opens a gRPC connection like [`Self::open`], with a flow control `window`. The server can send at most that many
    /// unread bytes per call.
    pub async fn open_with_flow_window(
        socket: Box<dyn Socket>,
        address: &str,
        spawner: Spawner,
        window: Option<u32>,
    ) -> Result<Connection, Status> {
        let mut builder = Builder::new(spawner.clone());
        let handshake = builder.initial_stream_window_size(window).handshake(TokioIo::new(socket));
        let (sender, driver) = handshake.await.map_err(connection_error)?;
        // Ignore the connection's result: each call gets its own error if the connection fails.
        spawner.execute(async move { drop(driver.await) });
        Ok(Connection { sender, address: address.to_owned(), token: None, metadata: HeaderMap::new() })
    }

    /// Returns whether the connection is closed, so that no further call can succeed.
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Calls a unary method such as `KV/Range`. A method outside `etcdserverpb` needs its package, as in
    /// `v3lockpb.Lock/Lock`.
    pub async fn call<R: Message + Default>(&self, method: &str, request: &impl Message) -> Result<R, Status> {
        let mut responses = self.call_server_streaming(method, request).await?;
        let response = responses.next().await?.ok_or_else(|| connection_error("the call ended without a response"))?;
        // Read to the end of the stream, because the status is in the trailers.
        responses.next::<R>().await?;
        Ok(response)
    }

    /// Starts a call with one request and a stream of responses.
    pub async fn call_server_streaming(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<ResponseReceiver, Status> {
        self.send(method, Full::new(grpc::frame(request)).boxed_unsync()).await
    }

    /// Starts a bidirectional streaming call such as `Watch/Watch`. A first request is required, because etcd sends
    /// nothing until it has received one.
    pub async fn stream(
        &self,
        method: &str,
        first: &impl Message,
    ) -> Result<(RequestSender, ResponseReceiver), Status> {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let requests = RequestSender(sender);
        requests.send(first);
        let frames =
            stream::poll_fn(move |context| receiver.poll_recv(context).map(|frame| frame.map(Frame::data).map(Ok)));
        Ok((requests, self.send(method, StreamBody::new(frames).boxed_unsync()).await?))
    }

    async fn send(&self, method: &str, body: Body) -> Result<ResponseReceiver, Status> {
        let package = if method.contains('.') { "" } else { "etcdserverpb." };
        let mut request = Request::post(format!("http://{}/{package}{method}", self.address))
            .header(header::CONTENT_TYPE, grpc::CONTENT_TYPE)
            .header(header::TE, "trailers");
        if let Some(token) = &self.token {
            request = request.header("token", token);
        }
        let mut request = request.body(body).map_err(Status::invalid)?;
        request.headers_mut().extend(self.metadata.clone());
        let response = self.sender.clone().send_request(request).await.map_err(connection_error)?;
        grpc::parse_status(response.headers()).transpose()?;
        if !response.status().is_success() {
            return Err(connection_error(format_args!(
                "the server responded with HTTP {}, and may not be an etcd server",
                response.status()
            )));
        }
        Ok(ResponseReceiver { body: response.into_body(), buffer: BytesMut::new() })
    }
}

impl RequestSender {
    /// Queues a request. If the call has already ended, the request is dropped and the response stream reports the
    /// reason.
    pub fn send(&self, request: &impl Message) {
        let _ = self.0.send(grpc::frame(request));
    }
}

impl ResponseReceiver {
    /// Returns the next response, or `None` if the call has ended successfully. This method is cancel-safe.
    pub async fn next<R: Message + Default>(&mut self) -> Result<Option<R>, Status> {
        loop {
            if let Some(message) = grpc::take_message(&mut self.buffer, i32::MAX as usize)? {
                return R::decode(message).map(Some).map_err(connection_error);
            }
            let frame = self.body.frame().await.ok_or_else(|| connection_error("the call ended without a status"))?;
            match frame.map_err(connection_error)?.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                Err(frame) => {
                    let outcome = frame.trailers_ref().and_then(grpc::parse_status);
                    return outcome.ok_or_else(|| connection_error("the call ended without a status"))?.map(|()| None);
                }
            }
        }
    }
}
