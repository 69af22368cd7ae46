//! The request path into a state machine and back: its inbox, and the reply destinations of its pending requests.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use matrixkv_base::{
    config::Config,
    gauge::gauge,
    invariant::invariant,
    types::CallId,
    wire::{Body, Response},
};
use matrixkv_core::{prophet, store};
use matrixkv_env::{ReplyPath, Transport};
use tokio::sync::oneshot;

use super::inboxes::{Inbox, InboxSender, inbox_channel};

/// Where to send the response to a request: to another node, or to a local caller.
pub(crate) enum ReplyTo {
    Remote(ReplyPath, CallId),
    Local(oneshot::Sender<Response>),
}

/// The store's mailbox, which is opened once the store has registered with Prophet.
pub(crate) type StoreMailbox = Arc<Mailbox<store::Input>>;
/// Prophet's mailbox, which is opened only on a Prophet node.
pub(crate) type ProphetMailbox = Arc<Mailbox<prophet::Input>>;

/// Queues inputs of type `I` for a state machine, and routes its responses back to the requesters.
pub(crate) struct Mailbox<I> {
    sender: OnceLock<InboxSender<I>>,
    /// Where to send the response to each pending request, by ticket (the id that the state machine returns with its
    /// response). The map cannot grow without bound, because each state machine limits its pending requests.
    reply_targets_by_ticket: Mutex<BTreeMap<u64, ReplyTo>>,
    next_ticket: AtomicU64,
    network: Transport,
}

impl<I: 'static> Mailbox<I> {
    pub fn new(network: Transport) -> Arc<Self> {
        let mailbox = Arc::new(Mailbox {
            sender: OnceLock::new(),
            reply_targets_by_ticket: Mutex::default(),
            next_ticket: AtomicU64::new(0),
            network,
        });
        gauge("tickets", &mailbox, Self::pending_count);
        mailbox
    }

    /// Creates the inbox, and returns its receiving side for the driver. All inputs are rejected until this is called.
    pub fn open(&self, config: &Config) -> Inbox<I> {
        let (sender, inbox) = inbox_channel(config.limits.inbox_messages_max, config.limits.inbox_bytes_max());
        assert!(self.sender.set(sender).is_ok(), "mailbox opened twice");
        inbox
    }

    pub fn was_opened(&self) -> bool {
        self.sender.get().is_some()
    }

    /// Returns whether the state machine is running or about to start.
    pub fn is_open(&self) -> bool {
        self.sender.get().is_some_and(|sender| !sender.is_closed())
    }

    /// Returns the number of requests that are waiting for a response.
    pub fn pending_count(&self) -> usize {
        self.reply_targets_by_ticket.lock().expect("lock poisoned").len()
    }

    /// Records where to send the response to a request, and returns the ticket (request id) to pass to
    /// [`Self::respond`]. Every ticket must get a response, even if the inbox rejects the request.
    pub fn issue_reply_ticket(&self, reply_to: ReplyTo) -> u64 {
        let ticket = self.next_ticket.fetch_add(1, Ordering::Relaxed);
        self.reply_targets_by_ticket.lock().expect("lock poisoned").insert(ticket, reply_to);
        ticket
    }

    pub fn respond(&self, ticket: u64, response: Response) {
        let waiting = self.reply_targets_by_ticket.lock().expect("lock poisoned").remove(&ticket);
        invariant!(waiting.is_some(), "second response to a request: {:.200}", format!("{response:?}"));
        match waiting {
            Some(ReplyTo::Remote(via, call)) => self.network.reply(&via, Body::Response { call, response }),
            // The requester may have stopped waiting.
            Some(ReplyTo::Local(reply)) => drop(reply.send(response)),
            None => {}
        }
    }
}

impl Mailbox<store::Input> {
    /// Queues `input` for the store. Returns `false` if the store has not started or its inbox is full.
    pub fn send(&self, input: store::Input) -> bool {
        self.sender.get().is_some_and(|sender| match input {
            store::Input::Request { .. } => sender.send_request(input.bytes(), input),
            _ => sender.send(input.bytes(), input),
        })
    }

    /// Queues an input that the store is waiting for and that must not be lost. Waits if the inbox is full.
    pub async fn send_reliably(&self, input: store::Input) {
        if let Some(sender) = self.sender.get() {
            sender.send_with_backpressure(input).await;
        }
    }
}

impl Mailbox<prophet::Input> {
    /// Queues `input` for Prophet. Returns `false` if this node is not a member or the inbox is full.
    pub fn send(&self, input: prophet::Input) -> bool {
        self.sender.get().is_some_and(|sender| sender.send(input.payload_bytes(), input))
    }
}
