//! One connection of a watch. The socket is read only while the caller waits for a message.

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use matrixkv::{
    api::watch::{EventWithResumeToken, Parser},
    env::Platform,
};

use crate::{
    client::{Error, Outcome},
    cluster::call::Call,
};

/// The body of a response with status 200.
pub(super) struct Stream {
    body: Incoming,
    parser: Parser,
}

fn connection_error(error: impl ToString) -> Error {
    Error::Refused(error.to_string())
}

impl Stream {
    /// Sends `call` to `address`, which may begin with a user's token. A watcher's requests are well-formed and
    /// permitted, so the statuses 400 and 403 are invalid responses.
    pub async fn open(env: &Platform, address: &str, call: Call) -> Outcome<Stream> {
        let (token, host) = address.rsplit_once('@').map_or((None, address), |(token, host)| (Some(token), host));
        let socket = env.connect(host).await.map_err(connection_error)?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(socket)).await.map_err(connection_error)?;
        // Ignore the connection's result, because reading the body shows how it ended.
        env.spawn("watcher", async move { drop(connection.await) });
        let headers = token.map(|token| ("authorization", format!("Bearer {token}"))).into_iter().chain(call.header);
        let request = Request::builder().method(call.method).uri(call.path).header("host", host);
        let request = headers.fold(request, |request, (name, value)| request.header(name, value));
        let request = request.body(Full::new(Bytes::from(call.body))).expect("the simulator writes valid requests");
        let (head, body) = sender.send_request(request).await.map_err(connection_error)?.into_parts();
        if head.status != 200 {
            let body = body.collect().await.map_err(connection_error)?.to_bytes();
            let why = format!("{} {}", head.status, String::from_utf8_lossy(&body).trim_end());
            return Err(if matches!(head.status.as_u16(), 400 | 403) {
                Error::Invalid(why)
            } else {
                Error::Refused(why)
            });
        }
        Ok(Stream { body, parser: Parser::default() })
    }

    /// Returns the next message, or `None` once the connection has closed. Fails if an event cannot be parsed.
    pub async fn next(&mut self) -> Result<Option<EventWithResumeToken>, String> {
        loop {
            if let Some(message) = self.parser.next_message().map_err(|error| error.to_string())? {
                return Ok(Some(message));
            }
            let Some(Ok(frame)) = self.body.frame().await else { return Ok(None) };
            self.parser.push(frame.data_ref().map_or(&[], |bytes| bytes));
        }
    }
}
