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

use crate::env::{Env, within};

/// So much of a refused body is dropped to keep its connection, if it arrives within [`DISCARD_PATIENCE`].
const DISCARD_BYTES_MAX: usize = 64 << 10;
const DISCARD_PATIENCE: Duration = Duration::from_millis(100);

/// `None` inside after the end of the body.
#[derive(Clone)]
pub struct Lent(Arc<Mutex<Option<Incoming>>>);

impl Lent {
    pub fn new(body: Incoming) -> Lent {
        Lent(Arc::new(Mutex::new(Some(body))))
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

    fn lock(&self) -> MutexGuard<'_, Option<Incoming>> {
        self.0.lock().expect("no holder panics")
    }
}

impl Body for Lent {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let mut body = self.lock();
        let Some(incoming) = &mut *body else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(incoming).poll_frame(context));
        if frame.is_none() {
            *body = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.lock().as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.lock().as_ref().map_or_else(SizeHint::default, Incoming::size_hint)
    }
}
