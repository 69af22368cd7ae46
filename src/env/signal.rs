//! A one-shot event that many tasks can wait for.
//!
//! tokio's `watch` wakes its waiters in a random order, seeded by a process-wide counter, so a simulation would depend
//! on the seeds that ran before it in the same process. A [`Signal`] wakes tasks in the order in which they started
//! waiting.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Poll, Waker},
};

use tokio::sync::Notify;

#[derive(Debug, Default)]
struct SignalState {
    raised: AtomicBool,
    notify: Notify,
}

/// The sending side of a [`Signal`]. Dropping it also raises the signal.
#[derive(Debug, Default)]
pub struct SignalSender(Arc<SignalState>);

/// The receiving side of a one-shot event. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Signal(Arc<SignalState>);

impl SignalSender {
    /// Creates a signal that has not been raised.
    pub fn new() -> SignalSender {
        SignalSender::default()
    }

    /// Returns a handle for waiting on the signal.
    pub fn signal(&self) -> Signal {
        Signal(self.0.clone())
    }

    /// Raises the signal and wakes all waiting tasks.
    pub fn raise(&self) {
        self.0.raised.store(true, Ordering::Release);
        self.0.notify.notify_waiters();
    }
}

impl Drop for SignalSender {
    fn drop(&mut self) {
        self.raise();
    }
}

impl Signal {
    /// Returns whether the signal has been raised.
    pub fn is_raised(&self) -> bool {
        self.0.raised.load(Ordering::Acquire)
    }

    /// Resolves once the signal has been raised.
    pub async fn raised(&self) {
        let mut notified = pin!(self.0.notify.notified());
        // Register as a waiter before checking the flag, so that a raise between the two is not missed.
        notified.as_mut().enable();
        // Poll `notified` again only if the waker has changed. Every connection waits for the node's shutdown signal,
        // and each poll takes a lock that all of them share.
        let mut last_waker: Option<Waker> = None;
        poll_fn(|context| {
            if self.is_raised() {
                return Poll::Ready(());
            }
            if last_waker.as_ref().is_some_and(|last_waker| last_waker.will_wake(context.waker())) {
                return Poll::Pending;
            }
            last_waker = Some(context.waker().clone());
            notified.as_mut().poll(context)
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Wake};

    use super::*;

    #[derive(Default)]
    struct Task(AtomicBool);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[test]
    fn wakes_the_task_that_polled_last() {
        let raise = SignalSender::new();
        let tasks = <[Arc<Task>; 2]>::default();
        let signal = raise.signal();
        let mut raised = pin!(signal.raised());
        let mut poll = |task: usize| raised.as_mut().poll(&mut Context::from_waker(&tasks[task].clone().into()));
        assert!([0, 0, 1, 1].into_iter().all(|task| poll(task).is_pending()));
        raise.raise();
        assert!(tasks[1].0.load(Ordering::Relaxed) && poll(1).is_ready());
    }
}
