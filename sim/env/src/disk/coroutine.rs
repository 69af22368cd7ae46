//! Blocking work that pauses at its syncs, so that other tasks see it half done, as they do beside a real thread.
//!
//! The work runs on a stack of its own and on the run's thread, which keeps a seed deterministic. It keeps its locks
//! while it pauses, so a task that blocks on one of them stops the run, and the run's watchdog reports that.

use std::{
    cell::{Cell, RefCell},
    mem::ManuallyDrop,
    ptr::NonNull,
    sync::mpsc,
};

use corosensei::{Coroutine, CoroutineResult, Yielder, stack::DefaultStack};

/// Bytes of a stack. Only the pages that are used take memory.
const STACK_BYTES: usize = 8 << 20;

/// The work of a task that madsim never drops is leaked too, since its destructors need the runtime.
type Paused = ManuallyDrop<Coroutine<(), (), ()>>;

thread_local! {
    /// A future must be `Send` and a coroutine is not, so [`Pausing`] holds only a place in this list.
    static PAUSED: RefCell<Vec<Option<Paused>>> = const { RefCell::new(Vec::new()) };
    /// Stacks for later work, since a new one costs several system calls.
    static STACKS: RefCell<Vec<DefaultStack>> = const { RefCell::new(Vec::new()) };
    /// Set only while the code of a coroutine runs.
    static RUNNING: Cell<Option<NonNull<Yielder<(), ()>>>> = const { Cell::new(None) };
}

/// Makes [`Pausing::resume`] return, if the caller runs inside it.
#[allow(unsafe_code, reason = "corosensei has no safe way to pause from a function that does not get its yielder")]
pub(super) fn pause() {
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

/// Work that may pause. It must stay on the thread that made it.
pub(super) struct Pausing<T> {
    /// Its place in [`PAUSED`], until it has ended.
    place: Option<usize>,
    result: mpsc::Receiver<T>,
}

impl<T: 'static> Pausing<T> {
    /// Nothing of `work` runs before [`Self::resume`].
    pub fn new(work: impl FnOnce() -> T + 'static) -> Self {
        let (sender, result) = mpsc::sync_channel(1);
        Pausing { place: Some(keep(coroutine(Box::new(move || drop(sender.send(work())))))), result }
    }
}

impl<T> Pausing<T> {
    /// Runs the work up to its next pause. Gives its result if it has ended.
    pub fn resume(&mut self) -> Option<T> {
        self.place = resume(self.place.take().expect("it has not ended"));
        self.place.is_none().then(|| self.result.try_recv().expect("work that ends has a result"))
    }
}

/// A thread is not stopped either when its caller stops waiting. If the process is dead, its disk refuses the rest.
impl<T> Drop for Pausing<T> {
    fn drop(&mut self) {
        while self.place.is_some() {
            self.resume();
        }
    }
}

fn coroutine(work: Box<dyn FnOnce()>) -> Coroutine<(), (), ()> {
    let stack = STACKS.with_borrow_mut(Vec::pop);
    let stack = stack.unwrap_or_else(|| DefaultStack::new(STACK_BYTES).expect("the system has memory for a stack"));
    Coroutine::with_stack(stack, move |yielder, ()| {
        RUNNING.set(Some(NonNull::from(yielder)));
        let _running = Running;
        work();
    })
}

/// Gives the coroutine a place in [`PAUSED`].
fn keep(coroutine: Coroutine<(), (), ()>) -> usize {
    PAUSED.with_borrow_mut(|paused| {
        let place = paused.iter().position(Option::is_none).unwrap_or(paused.len());
        paused.resize_with(paused.len().max(place + 1), || None);
        paused[place] = Some(ManuallyDrop::new(coroutine));
        place
    })
}

/// Gives the new place of the coroutine, unless it has ended.
fn resume(place: usize) -> Option<usize> {
    assert!(RUNNING.get().is_none(), "blocking work does not wait for other work");
    let paused = PAUSED.with_borrow_mut(|paused| paused[place].take());
    let mut coroutine = ManuallyDrop::into_inner(paused.expect("it stays on its thread"));
    match coroutine.resume(()) {
        CoroutineResult::Yield(()) => Some(keep(coroutine)),
        CoroutineResult::Return(()) => {
            STACKS.with_borrow_mut(|stacks| stacks.push(coroutine.into_stack()));
            None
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
            Pausing::new(move || {
                steps.set(steps.get() + 1);
                pause();
                steps.replace(steps.get() + 10)
            })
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
