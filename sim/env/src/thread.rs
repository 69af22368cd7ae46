//! Simulates a task that has a thread of its own, and blocks that thread between its awaits.
//!
//! While such a task is blocked, none of its futures is polled, although their timers keep running and other tasks go
//! on. That is how a request can time out because its own task was writing to a slow storage.

use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use matrixkv::env::Task;

use crate::{
    disk::coroutine::{self, Pausing},
    time,
};

/// Why the task has paused.
#[derive(Clone, Copy)]
enum Wait {
    Waker,
    Blocked(Duration),
}

#[derive(Default)]
struct Thread {
    waker: RefCell<Option<Waker>>,
    wait: Cell<Option<Wait>>,
    is_killed: Cell<bool>,
}

thread_local! {
    /// The simulated thread that is running, if any.
    static CURRENT: RefCell<Option<Rc<Thread>>> = const { RefCell::new(None) };
}

/// The payload with which a killed task unwinds out of its blocked call.
struct Killed;

impl Thread {
    fn wait_for(self: &Rc<Thread>, wait: Wait) {
        // The destructors of a killed task may block too.
        if self.is_killed.get() {
            return;
        }
        self.wait.set(Some(wait));
        CURRENT.set(None);
        coroutine::pause();
        if self.is_killed.get() {
            resume_unwind(Box::new(Killed));
        }
        CURRENT.set(Some(self.clone()));
    }
}

/// Blocks the calling task for `duration` of simulated time. Returns at once unless [`run_on_thread`] runs that task.
pub fn block_thread(duration: Duration) {
    if let Some(thread) = CURRENT.with_borrow(Clone::clone).filter(|_| !duration.is_zero()) {
        thread.wait_for(Wait::Blocked(duration));
    }
}

/// Ends the task when its future is dropped.
struct KillOnDrop(Rc<Thread>);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.is_killed.set(true);
    }
}

/// Runs `task`, which may call [`block_thread`].
pub async fn run_on_thread(mut task: Task) {
    let thread = Rc::new(Thread::default());
    let inner = thread.clone();
    let mut work = Pausing::new(Box::new(move || {
        CURRENT.set(Some(inner.clone()));
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            while !inner.is_killed.get() {
                let waker = inner.waker.borrow().clone().expect("the waker is set before each resumption");
                if task.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                    break;
                }
                inner.wait_for(Wait::Waker);
            }
        }));
        CURRENT.set(None);
        if let Some(panic) = outcome.err().filter(|payload| !payload.is::<Killed>()) {
            resume_unwind(panic);
        }
    }));
    // This is declared last so that it is dropped first, since dropping `work` runs it to its end.
    let _kill = KillOnDrop(thread.clone());
    let mut blocked: Option<Task> = None;
    poll_fn(|context| {
        loop {
            if blocked.as_mut().is_some_and(|timer| timer.as_mut().poll(context).is_pending()) {
                return Poll::Pending;
            }
            thread.waker.replace(Some(context.waker().clone()));
            let was_blocked = blocked.take().is_some();
            if work.resume().is_some() {
                return Poll::Ready(());
            }
            match thread.wait.take().expect("the task uses no simulated disk, which would pause it too") {
                Wait::Blocked(duration) => blocked = Some(Box::pin(time::pause(duration))),
                // A wake-up may have come while the task was blocked, so poll the task again.
                Wait::Waker if was_blocked => {}
                Wait::Waker => return Poll::Pending,
            }
        }
    })
    .await;
}
