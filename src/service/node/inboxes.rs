//! The inboxes of a node's state machines, limited in messages and in bytes.

use std::sync::{Arc, OnceLock};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::{prophet, store};

/// The inboxes of store and Prophet. The store's exists once the store is registered, Prophet's on a Prophet node.
#[derive(Clone, Default)]
pub(super) struct Inboxes {
    pub store: Arc<OnceLock<Sender<store::Input>>>,
    pub prophet: Arc<OnceLock<Sender<prophet::Input>>>,
}

impl Inboxes {
    /// False if there is no store yet, or its inbox is full.
    pub fn to_store(&self, input: store::Input) -> bool {
        self.store.get().is_some_and(|inbox| inbox.send(input.bytes(), input))
    }

    /// Whether this node is a member of Prophet, or is to be one.
    pub fn has_prophet(&self) -> bool {
        self.prophet.get().is_some_and(|inbox| !inbox.queue.is_closed())
    }

    /// False if this node is no member of Prophet, or its inbox is full.
    pub fn to_prophet(&self, input: prophet::Input) -> bool {
        self.prophet.get().is_some_and(|inbox| inbox.send(input.bytes(), input))
    }
}

/// An input that waits, with a permit for each of its bytes.
type Waiting<I> = (I, OwnedSemaphorePermit);

/// The sending side of an inbox.
pub(super) struct Sender<I> {
    queue: mpsc::Sender<Waiting<I>>,
    memory: Arc<Semaphore>,
    bytes_max: usize,
}

/// The receiving side of an inbox.
pub(super) struct Inbox<I>(mpsc::Receiver<Waiting<I>>);

/// An inbox for so many inputs, which take so many bytes together.
pub(super) fn inbox<I>(inputs_max: usize, bytes_max: usize) -> (Sender<I>, Inbox<I>) {
    let bytes_max = bytes_max.min(u32::MAX as usize);
    let (queue, inbox) = mpsc::channel(inputs_max);
    (Sender { queue, memory: Arc::new(Semaphore::new(bytes_max)), bytes_max }, Inbox(inbox))
}

impl<I> Sender<I> {
    /// Puts an input of `bytes` into the inbox; false if that is full. An input that is longer than the limit passes
    /// if no other waits.
    fn send(&self, bytes: usize, input: I) -> bool {
        let permit = self.memory.clone().try_acquire_many_owned(bytes.min(self.bytes_max) as u32);
        permit.is_ok_and(|permit| self.queue.try_send((input, permit)).is_ok())
    }
}

impl<I> Inbox<I> {
    /// The next input with its bytes; `None` once the sender is gone.
    pub async fn recv(&mut self) -> Option<(I, usize)> {
        self.0.recv().await.map(|(input, permit)| (input, permit.num_permits()))
    }

    /// The next input with its bytes, if there is one now.
    pub fn try_recv(&mut self) -> Result<(I, usize), mpsc::error::TryRecvError> {
        self.0.try_recv().map(|(input, permit)| (input, permit.num_permits()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inbox_is_limited_in_bytes() {
        let (sender, mut inbox) = inbox(10, 100);
        assert!(sender.send(60, 'a') && !sender.send(60, 'b') && sender.send(40, 'c') && sender.send(0, 'd'));
        assert!(!sender.send(1000, 'e'), "others wait");
        assert_eq!(std::iter::from_fn(|| inbox.try_recv().ok()).map(|(input, _)| input).collect::<String>(), "acd");
        assert!(sender.send(1000, 'f') && !sender.send(1, 'g'));
        assert_eq!(inbox.try_recv(), Ok(('f', 100)));
        assert!(sender.send(100, 'h'));
    }

    #[test]
    fn an_inbox_is_limited_in_messages() {
        let (sender, _inbox) = inbox(2, 100);
        assert!(sender.send(0, 1) && sender.send(0, 2) && !sender.send(0, 3));
    }
}
