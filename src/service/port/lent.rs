//! The body of a request, which its connection takes back once the handler has answered.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};

use super::guarded::Progress;
use crate::env::{Env, within};

/// So much of a refused body is dropped to keep its connection, if it arrives within [`DISCARD_PATIENCE`].
const DISCARD_BYTES_MAX: usize = 64 << 10;
const DISCARD_PATIENCE: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(super) struct Lent(Arc<Mutex<State>>);

struct State {
    /// `None` after its end.
    body: Option<Incoming>,
    /// Hears of the end, if that comes after the answer has begun.
    progress: Option<Arc<Progress>>,
}

impl Lent {
    pub fn new(body: Incoming) -> Lent {
        Lent(Arc::new(Mutex::new(State { body: Some(body), progress: None })))
    }

    /// Whether the handler still has the body.
    pub fn is_kept(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Ends the request when the handler has read the body.
    pub fn report_end_to(&self, progress: Arc<Progress>) {
        let mut state = self.lock();
        state.progress = Some(progress);
        state.report_end();
    }

    /// Drops the rest of the body if that is cheap. Returns whether the body has ended.
    pub async fn discard<E: Env>(mut self, env: &E) -> bool {
        let discarding = async {
            let mut bytes = 0;
            while self.size_hint().lower().saturating_add(bytes) <= DISCARD_BYTES_MAX as u64 {
                match poll_fn(|context| Pin::new(&mut self).poll_frame(context)).await {
                    Some(Ok(frame)) => bytes += frame.data_ref().map_or(0, Bytes::len) as u64,
                    end => return end.is_none(),
                }
            }
            false
        };
        within(env, DISCARD_PATIENCE, discarding).await.unwrap_or(false)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no holder panics")
    }
}

impl State {
    fn report_end(&mut self) {
        if let Some(progress) = self.progress.take_if(|_| self.body.as_ref().is_none_or(Incoming::is_end_stream)) {
            progress.end_streamed_request();
        }
    }
}

impl Body for Lent {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let mut state = self.lock();
        let Some(incoming) = &mut state.body else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(incoming).poll_frame(context));
        if frame.is_none() {
            state.body = None;
        }
        state.report_end();
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.lock().body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.lock().body.as_ref().map_or_else(SizeHint::default, Incoming::size_hint)
    }
}
