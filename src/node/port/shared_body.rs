//! A request body that the connection shares with its handler, so that it can drain the rest after the handler has
//! responded.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use matrixkv_env::{Platform, within};

use super::guarded::RequestProgress;

/// Maximum size of an unread body that is discarded in order to keep the connection open. It must arrive within
/// [`DISCARD_TIMEOUT`].
const DISCARDED_BODY_BYTES_MAX: usize = 64 << 10;
const DISCARD_TIMEOUT: Duration = Duration::from_millis(100);

/// A request body that both the handler and its connection hold. Clones share the same body.
#[derive(Clone)]
pub(super) struct SharedRequestBody(Arc<Mutex<SharedBodyState>>);

struct SharedBodyState {
    /// The underlying body. `None` once it has been read to the end.
    body: Option<Incoming>,
    /// The connection's request tracker, which is notified when the request body has been read to its end. Set only if
    /// the response begins before that.
    request_progress: Option<Arc<RequestProgress>>,
}

impl SharedRequestBody {
    pub fn new(body: Incoming) -> SharedRequestBody {
        SharedRequestBody(Arc::new(Mutex::new(SharedBodyState { body: Some(body), request_progress: None })))
    }

    /// Returns whether the handler still holds the body.
    pub fn is_held_by_handler(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Registers `progress`, the connection's request tracker, to be told that the request has ended once the handler
    /// has read the whole body.
    pub fn notify_when_fully_read(&self, progress: Arc<RequestProgress>) {
        let mut state = self.lock();
        state.request_progress = Some(progress);
        state.report_if_body_ended();
    }

    /// Reads and discards the rest of the body if it is small and arrives promptly. Returns whether the body was read
    /// to the end.
    pub async fn discard(mut self, env: &Platform) -> bool {
        let discarding = async {
            let mut bytes = 0;
            while self.size_hint().lower().saturating_add(bytes) <= DISCARDED_BODY_BYTES_MAX as u64 {
                match poll_fn(|context| Pin::new(&mut self).poll_frame(context)).await {
                    Some(Ok(frame)) => bytes += frame.data_ref().map_or(0, Bytes::len) as u64,
                    end => return end.is_none(),
                }
            }
            false
        };
        within(env, DISCARD_TIMEOUT, discarding).await.unwrap_or(false)
    }

    fn lock(&self) -> MutexGuard<'_, SharedBodyState> {
        self.0.lock().expect("lock poisoned")
    }
}

impl SharedBodyState {
    fn report_if_body_ended(&mut self) {
        if let Some(progress) =
            self.request_progress.take_if(|_| self.body.as_ref().is_none_or(Incoming::is_end_stream))
        {
            progress.end_streamed_request();
        }
    }
}

impl Body for SharedRequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let mut state = self.lock();
        let Some(incoming) = &mut state.body else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(incoming).poll_frame(context));
        if frame.is_none() {
            state.body = None;
        }
        state.report_if_body_ended();
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.lock().body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.lock().body.as_ref().map_or_else(SizeHint::default, Incoming::size_hint)
    }
}
