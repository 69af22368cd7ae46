//! Runs a future with a timeout.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use super::Env;

/// Runs `task` with a timeout. Returns its output, or drops it and returns `None` once `duration` has elapsed.
pub fn within<E: Env, T>(
    env: &E,
    duration: Duration,
    task: impl Future<Output = T>,
) -> impl Future<Output = Option<T>> {
    TimeoutFuture { task: Some(task), start_timer: move || env.sleep(duration), sleep: None }
}

pin_project_lite::pin_project! {
    /// The future returned by [`within`]. It is written by hand because an `async fn` would reserve space for the task
    /// twice, and would start a timer even for a task that is immediately ready.
    struct TimeoutFuture<F, B, S> {
        #[pin]
        task: Option<F>,
        start_timer: B,
        #[pin]
        sleep: Option<S>,
    }
}

impl<F: Future, B: Fn() -> S, S: Future> Future for TimeoutFuture<F, B, S> {
    type Output = Option<F::Output>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut this = self.project();
        let result = match this.task.as_mut().as_pin_mut().expect("polled after completion").poll(context) {
            Poll::Ready(value) => Some(value),
            Poll::Pending => {
                if this.sleep.is_none() {
                    this.sleep.set(Some((this.start_timer)()));
                }
                ready!(this.sleep.as_mut().as_pin_mut().expect("the timer was just started").poll(context));
                None
            }
        };
        this.sleep.set(None);
        this.task.set(None);
        Poll::Ready(result)
    }
}
