//! The inboxes of a node's state machines, limited in messages and in bytes. The requests of clients have a lane of
//! their own, so raft's messages neither wait behind them nor are dropped for them.

use std::{future::poll_fn, sync::Arc, task::Poll};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::budget::semaphore;

/// One in so many inputs is a request if there is one, so that a flood of other inputs starves no client.
const REQUEST_EVERY: u32 = 4;
/// A request is short if it has at most this part of the inbox's bytes.
const SHORT_PART: usize = 1024;

/// An input that waits, with a permit for each of its bytes.
type Waiting<I> = (I, OwnedSemaphorePermit);

/// The sending side of an inbox.
pub(super) struct Sender<I> {
    queue: mpsc::Sender<Waiting<I>>,
    requests: mpsc::Sender<Waiting<I>>,
    memory: Arc<Semaphore>,
    bytes_max: usize,
}

/// The receiving side of an inbox.
pub(in crate::node) struct Inbox<I> {
    queue: mpsc::Receiver<Waiting<I>>,
    requests: mpsc::Receiver<Waiting<I>>,
    taken: u32,
}

/// An inbox for so many inputs in each lane, which take so many bytes together.
pub(super) fn inbox<I>(inputs_max: usize, bytes_max: usize) -> (Sender<I>, Inbox<I>) {
    let bytes_max = bytes_max.min(u32::MAX as usize);
    let ((queue, queued), (requests, requested)) = (mpsc::channel(inputs_max), mpsc::channel(inputs_max));
    let sender = Sender { queue, requests, memory: semaphore("bytes in an inbox", bytes_max), bytes_max };
    (sender, Inbox { queue: queued, requests: requested, taken: 0 })
}

impl<I> Sender<I> {
    /// Puts an input of `bytes` into the inbox; false if that is full. An input that is longer than the limit passes
    /// if no other waits.
    pub fn send(&self, bytes: usize, input: I) -> bool {
        self.put(&self.queue, bytes, input)
    }

    /// As [`Self::send`]. A long request leaves half of the bytes to others, and a short one a quarter.
    pub fn send_request(&self, bytes: usize, input: I) -> bool {
        let spared = if bytes > self.bytes_max / SHORT_PART { self.bytes_max / 2 } else { self.bytes_max / 4 };
        let fits = self.memory.available_permits() >= (bytes + spared).min(self.bytes_max);
        fits && self.put(&self.requests, bytes, input)
    }

    /// Puts an input into the inbox as soon as there is a place. Its sender has counted its bytes.
    pub async fn send_surely(&self, input: I) {
        let no_bytes = self.memory.clone().try_acquire_many_owned(0).expect("the semaphore is never closed");
        // The inbox is closed if the machine has stopped.
        let _ = self.queue.send((input, no_bytes)).await;
    }

    pub fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    fn put(&self, lane: &mpsc::Sender<Waiting<I>>, bytes: usize, input: I) -> bool {
        let permit = self.memory.clone().try_acquire_many_owned(bytes.min(self.bytes_max) as u32);
        permit.is_ok_and(|permit| lane.try_send((input, permit)).is_ok())
    }
}

impl<I> Inbox<I> {
    /// The next input with its bytes; `None` once the sender is gone.
    pub async fn recv(&mut self) -> Option<(I, usize)> {
        let next = poll_fn(|context| match self.queue.poll_recv(context) {
            Poll::Pending => self.requests.poll_recv(context),
            ready => ready,
        });
        next.await.map(|(input, permit)| (input, permit.num_permits()))
    }

    /// Refuses further inputs. Those that wait can still be taken.
    pub fn close(&mut self) {
        self.queue.close();
        self.requests.close();
    }

    /// The next input with its bytes, if there is one now.
    pub fn try_recv(&mut self) -> Result<(I, usize), mpsc::error::TryRecvError> {
        let [first, second] = match self.taken.wrapping_add(1).is_multiple_of(REQUEST_EVERY) {
            true => [&mut self.requests, &mut self.queue],
            false => [&mut self.queue, &mut self.requests],
        };
        let (input, permit) = first.try_recv().or_else(|_| second.try_recv())?;
        self.taken = self.taken.wrapping_add(1);
        Ok((input, permit.num_permits()))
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
    fn other_inputs_pass_requests_and_keep_their_room() {
        let (sender, mut inbox) = inbox(5, 4096);
        assert!(sender.send_request(2000, 'r') && !sender.send_request(2000, 'x'));
        assert!("stuv".chars().all(|request| sender.send_request(1, request)) && !sender.send_request(1, 'x'));
        assert!("abcd".chars().all(|other| sender.send(500, other)));
        let taken: String = std::iter::from_fn(|| inbox.try_recv().ok()).map(|(input, _)| input).collect();
        assert_eq!(taken, "abcrdstuv");
    }

    #[test]
    fn an_inbox_is_limited_in_messages() {
        let (sender, _inbox) = inbox(2, 100);
        assert!(sender.send(0, 1) && sender.send(0, 2) && !sender.send(0, 3));
    }
}
