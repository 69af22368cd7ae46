//! Runs blocking work as a coroutine that pauses at each sync. Other tasks can then observe it half done, as they would
//! if it ran on a real thread.
//!
//! The work has its own stack but runs on the run's thread, which keeps a seed deterministic. It keeps its locks while
//! paused, so a task that blocks on one of them deadlocks the run, which the watchdog reports.

use std::{
    cell::{Cell, RefCell},
    ptr::NonNull,
};

use corosensei::{Coroutine, CoroutineResult, Yielder, stack::DefaultStack};

/// The stack size of a coroutine. Only the pages that are used take memory.
const STACK_BYTES: usize = 8 << 20;

thread_local! {
    /// Stacks kept for reuse, since allocating one costs several system calls.
    static STACKS: RefCell<Vec<DefaultStack>> = const { RefCell::new(Vec::new()) };
    /// The yielder of the running coroutine, or `None` outside of one.
    static RUNNING: Cell<Option<NonNull<Yielder<(), ()>>>> = const { Cell::new(None) };
}

/// Suspends the current coroutine, so that [`Pausing::resume`] returns. Does nothing outside a coroutine.
#[allow(unsafe_code, reason = "corosensei has no safe way to pause from a function that does not get its yielder")]
pub(crate) fn pause() {
    if let Some(yielder) = RUNNING.take() {
        // SAFETY: a yielder lives as long as the function of its coroutine, and `RUNNING` is cleared whenever that
        // function pauses, returns or unwinds.
        unsafe { yielder.as_ref() }.suspend(());
        RUNNING.set(Some(yielder));
    }
}

/// Clears [`RUNNING`] when it is dropped.
struct Running;

impl Drop for Running {
    fn drop(&mut self) {
        RUNNING.set(None);
    }
}

/// Work that may pause, or `None` once it has finished. It cannot leave the thread that created it.
pub(crate) struct Pausing<T>(Option<Coroutine<(), (), T>>);

impl<T: 'static> Pausing<T> {
    /// Wraps `work`, which does not start until [`Self::resume`] is called. It is boxed, because corosensei limits the
    /// size of a coroutine's closure.
    pub fn new(work: Box<dyn FnOnce() -> T>) -> Self {
        let stack = STACKS.with_borrow_mut(Vec::pop);
        let stack = stack.unwrap_or_else(|| DefaultStack::new(STACK_BYTES).expect("the system has memory for a stack"));
        Pausing(Some(Coroutine::with_stack(stack, move |yielder, ()| {
            RUNNING.set(Some(NonNull::from(yielder)));
            let _running = Running;
            work()
        })))
    }
}

impl<T> Pausing<T> {
    /// Runs the work up to its next pause. Returns its result if it has finished.
    pub fn resume(&mut self) -> Option<T> {
        let mut coroutine = self.0.take().expect("it has not ended");
        assert!(RUNNING.get().is_none(), "blocking work does not wait for other work");
        let CoroutineResult::Return(value) = coroutine.resume(()) else {
            self.0 = Some(coroutine);
            return None;
        };
        STACKS.with_borrow_mut(|stacks| stacks.push(coroutine.into_stack()));
        Some(value)
    }
}

/// Runs the work to completion, just as a real thread continues when its caller stops waiting. If the process is dead,
/// its disk rejects the remaining operations.
impl<T> Drop for Pausing<T> {
    fn drop(&mut self) {
        while self.0.is_some() {
            self.resume();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn work_is_seen_half_done_and_ends_even_if_it_is_dropped() {
        let steps = Rc::new(Cell::new(0));
        let work = |steps: Rc<Cell<u32>>| {
            Pausing::new(Box::new(move || {
                steps.set(steps.get() + 1);
                pause();
                steps.replace(steps.get() + 10)
            }))
        };
        let (mut first, mut second) = (work(steps.clone()), work(steps.clone()));
        assert_eq!((first.resume(), second.resume()), (None, None));
        // Outside of the work a pause does nothing.
        pause();
        assert_eq!(first.resume(), Some(2));
        drop(second);
        assert_eq!(steps.get(), 22);
    }
}
