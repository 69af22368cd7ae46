//! An event that happens once, and for which many tasks may wait.
//!
//! tokio's `watch` wakes its waiters in a random order, seeded by a counter of the process. So the same seed would run
//! differently within a sweep. Here tasks wake in the order in which they came.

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
struct Shared {
    raised: AtomicBool,
    notify: Notify,
}

/// Raises the signal, at the latest when it is dropped.
#[derive(Debug, Default)]
pub struct Raise(Arc<Shared>);

/// Waits for the signal. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Signal(Arc<Shared>);

impl Raise {
    /// A signal that is not raised yet.
    pub fn new() -> Raise {
        Raise::default()
    }

    /// A handle to wait with.
    pub fn signal(&self) -> Signal {
        Signal(self.0.clone())
    }

    /// Raises the signal.
    pub fn raise(&self) {
        self.0.raised.store(true, Ordering::Release);
        self.0.notify.notify_waiters();
    }
}

impl Drop for Raise {
    fn drop(&mut self) {
        self.raise();
    }
}

impl Signal {
    /// Whether it is raised.
    pub fn is_raised(&self) -> bool {
        self.0.raised.load(Ordering::Acquire)
    }

    /// Resolves once it is raised.
    pub async fn raised(&self) {
        let mut notified = pin!(self.0.notify.notified());
        // The task is in line before it looks, so that it misses nothing in between.
        notified.as_mut().enable();
        // Each connection waits for the stop of its node, and each poll of `notified` takes a lock that all share.
        let mut known: Option<Waker> = None;
        poll_fn(|context| {
            if self.is_raised() {
                return Poll::Ready(());
            }
            if known.as_ref().is_some_and(|known| known.will_wake(context.waker())) {
                return Poll::Pending;
            }
            known = Some(context.waker().clone());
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
    fn the_task_that_has_polled_last_is_woken() {
        let (raise, tasks) = (Raise::new(), <[Arc<Task>; 2]>::default());
        let signal = raise.signal();
        let mut raised = pin!(signal.raised());
        let mut poll = |task: usize| raised.as_mut().poll(&mut Context::from_waker(&tasks[task].clone().into()));
        assert!([0, 0, 1, 1].into_iter().all(|task| poll(task).is_pending()));
        raise.raise();
        assert!(tasks[1].0.load(Ordering::Relaxed) && poll(1).is_ready());
    }
}
