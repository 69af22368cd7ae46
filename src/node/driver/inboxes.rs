//! The inboxes of a node's state machines, bounded in messages and in bytes. Client requests have their own queue, so
//! raft messages are neither delayed nor dropped because of them.

use std::{future::poll_fn, sync::Arc, task::Poll};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::budget::semaphore;

/// Every n-th input is taken from the queue of client requests if possible, so that a flood of other inputs cannot
/// starve clients.
const INPUTS_PER_CLIENT_TURN: u32 = 4;
/// A request counts as small if its size is at most the inbox's byte limit divided by this number.
const INBOX_TO_SMALL_REQUEST_RATIO: usize = 1024;

/// An input that waits in a state machine's inbox, with the semaphore permits (one per byte) that count it against the
/// inbox's size limit.
type QueuedInput<I> = (I, OwnedSemaphorePermit);

/// The sending side of an inbox.
pub(super) struct InboxSender<I> {
    queue: mpsc::Sender<QueuedInput<I>>,
    requests: mpsc::Sender<QueuedInput<I>>,
    byte_permits: Arc<Semaphore>,
    bytes_max: usize,
}

/// The receiving side of an inbox.
pub(crate) struct Inbox<I> {
    queue: mpsc::Receiver<QueuedInput<I>>,
    requests: mpsc::Receiver<QueuedInput<I>>,
    received_count: u32,
}

/// Creates an inbox with two queues, for client requests and for all other inputs. Each holds up to `inputs_max`
/// inputs, and both together up to `bytes_max` bytes.
pub(super) fn inbox_channel<I>(inputs_max: usize, bytes_max: usize) -> (InboxSender<I>, Inbox<I>) {
    let bytes_max = bytes_max.min(u32::MAX as usize);
    let ((queue, queued), (requests, requested)) = (mpsc::channel(inputs_max), mpsc::channel(inputs_max));
    let sender = InboxSender { queue, requests, byte_permits: semaphore("bytes in an inbox", bytes_max), bytes_max };
    (sender, Inbox { queue: queued, requests: requested, received_count: 0 })
}

impl<I> InboxSender<I> {
    /// Queues an input of `bytes` bytes. Returns `false` if the inbox is full. An input that exceeds the byte limit is
    /// accepted if no other bytes are queued.
    pub fn send(&self, bytes: usize, input: I) -> bool {
        self.try_enqueue(&self.queue, bytes, input)
    }

    /// Queues a client request, or returns `false` if there is no room. A large request must leave half of the byte
    /// limit free for other inputs, and a small one a quarter.
    pub fn send_request(&self, bytes: usize, input: I) -> bool {
        let headroom =
            if bytes > self.bytes_max / INBOX_TO_SMALL_REQUEST_RATIO { self.bytes_max / 2 } else { self.bytes_max / 4 };
        let fits = self.byte_permits.available_permits() >= (bytes + headroom).min(self.bytes_max);
        fits && self.try_enqueue(&self.requests, bytes, input)
    }

    /// Queues an input, waiting for a free slot if necessary. The input is not charged against the byte limit, because
    /// its sender has already accounted for it.
    pub async fn send_with_backpressure(&self, input: I) {
        let no_bytes = self.byte_permits.clone().try_acquire_many_owned(0).expect("the semaphore is never closed");
        // Sending fails only if the state machine has stopped.
        let _ = self.queue.send((input, no_bytes)).await;
    }

    pub fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    fn try_enqueue(&self, queue: &mpsc::Sender<QueuedInput<I>>, bytes: usize, input: I) -> bool {
        let permit = self.byte_permits.clone().try_acquire_many_owned(bytes.min(self.bytes_max) as u32);
        permit.is_ok_and(|permit| queue.try_send((input, permit)).is_ok())
    }
}

impl<I> Inbox<I> {
    /// Waits for the next input, and returns it with its size in bytes. Returns `None` once the sender is dropped.
    pub async fn recv(&mut self) -> Option<(I, usize)> {
        let next = poll_fn(|context| match self.queue.poll_recv(context) {
            Poll::Pending => self.requests.poll_recv(context),
            ready => ready,
        });
        next.await.map(|(input, permit)| (input, permit.num_permits()))
    }

    /// Rejects further inputs. Inputs that are already queued can still be received.
    pub fn close(&mut self) {
        self.queue.close();
        self.requests.close();
    }

    /// Returns the next input with its size in bytes, without waiting.
    pub fn try_recv(&mut self) -> Result<(I, usize), mpsc::error::TryRecvError> {
        let [first, second] = match self.received_count.wrapping_add(1).is_multiple_of(INPUTS_PER_CLIENT_TURN) {
            true => [&mut self.requests, &mut self.queue],
            false => [&mut self.queue, &mut self.requests],
        };
        let (input, permit) = first.try_recv().or_else(|_| second.try_recv())?;
        self.received_count = self.received_count.wrapping_add(1);
        Ok((input, permit.num_permits()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inbox_is_limited_in_bytes() {
        let (sender, mut inbox) = inbox_channel(10, 100);
        assert!(sender.send(60, 'a') && !sender.send(60, 'b') && sender.send(40, 'c') && sender.send(0, 'd'));
        assert!(!sender.send(1000, 'e'), "an oversized input needs an empty inbox");
        assert_eq!(std::iter::from_fn(|| inbox.try_recv().ok()).map(|(input, _)| input).collect::<String>(), "acd");
        assert!(sender.send(1000, 'f') && !sender.send(1, 'g'));
        assert_eq!(inbox.try_recv(), Ok(('f', 100)));
        assert!(sender.send(100, 'h'));
    }

    #[test]
    fn client_requests_have_lower_priority_and_cannot_fill_the_inbox() {
        let (sender, mut inbox) = inbox_channel(5, 4096);
        assert!(sender.send_request(2000, 'r') && !sender.send_request(2000, 'x'));
        assert!("stuv".chars().all(|request| sender.send_request(1, request)) && !sender.send_request(1, 'x'));
        assert!("abcd".chars().all(|other| sender.send(500, other)));
        let received: String = std::iter::from_fn(|| inbox.try_recv().ok()).map(|(input, _)| input).collect();
        assert_eq!(received, "abcrdstuv");
    }

    #[test]
    fn an_inbox_is_limited_in_messages() {
        let (sender, _inbox) = inbox_channel(2, 100);
        assert!(sender.send(0, 1) && sender.send(0, 2) && !sender.send(0, 3));
    }
}
