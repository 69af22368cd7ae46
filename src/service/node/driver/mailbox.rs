//! The way into a state machine and back: its inbox, and the senders of the requests that wait in it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use tokio::sync::oneshot;

use super::inboxes::{Inbox, Sender, inbox};
use crate::{
    config::Config,
    env::{Env, Network, Restricted, Via},
    gauge::gauge,
    invariant::invariant,
    prophet, store,
    types::CallId,
    wire::{Body, Response},
};

/// The sender of a request.
pub(in crate::node) enum ReplyTo {
    Remote(Via, CallId),
    Local(oneshot::Sender<Response>),
}

/// It is opened once the store is registered.
pub(in crate::node) type StoreMailbox<E> = Arc<Mailbox<E, store::Input>>;
/// It is opened only on a Prophet node.
pub(in crate::node) type ProphetMailbox<E> = Arc<Mailbox<E, prophet::Input>>;

pub(in crate::node) struct Mailbox<E: Env, I> {
    sender: OnceLock<Sender<I>>,
    /// The senders of waiting requests, by ticket. The state machines limit their number.
    tickets: Mutex<BTreeMap<u64, ReplyTo>>,
    next_ticket: AtomicU64,
    network: Restricted<E::Network>,
}

impl<E: Env, I: 'static> Mailbox<E, I> {
    pub fn new(network: Restricted<E::Network>) -> Arc<Self> {
        let mailbox = Arc::new(Mailbox {
            sender: OnceLock::new(),
            tickets: Mutex::default(),
            next_ticket: AtomicU64::new(0),
            network,
        });
        gauge("tickets", &mailbox, Self::waiting);
        mailbox
    }

    /// Gives the inbox for the state machine's driver. Until then all inputs are refused.
    pub fn open(&self, config: &Config) -> Inbox<I> {
        let (sender, inbox) = inbox(config.limits.inbox_messages_max, config.limits.inbox_bytes_max());
        assert!(self.sender.set(sender).is_ok(), "a state machine is started once");
        inbox
    }

    pub fn was_opened(&self) -> bool {
        self.sender.get().is_some()
    }

    /// Whether the state machine runs, or is about to.
    pub fn is_open(&self) -> bool {
        self.sender.get().is_some_and(|sender| !sender.is_closed())
    }

    /// The number of requests that wait for their answers.
    pub fn waiting(&self) -> usize {
        self.tickets.lock().expect("no holder panics").len()
    }

    /// A ticket for a request. It must be answered, also if the inbox refuses the request.
    pub fn issue(&self, reply_to: ReplyTo) -> u64 {
        let ticket = self.next_ticket.fetch_add(1, Ordering::Relaxed);
        self.tickets.lock().expect("no holder panics").insert(ticket, reply_to);
        ticket
    }

    pub fn answer(&self, ticket: u64, response: Response) {
        let waiting = self.tickets.lock().expect("no holder panics").remove(&ticket);
        invariant!(waiting.is_some(), "a request gets a second answer: {:.200}", format!("{response:?}"));
        match waiting {
            Some(ReplyTo::Remote(via, call)) => self.network.reply(&via, Body::Response { call, response }),
            // The sender may have gone away.
            Some(ReplyTo::Local(reply)) => drop(reply.send(response)),
            None => {}
        }
    }
}

impl<E: Env> Mailbox<E, store::Input> {
    /// False if there is no store yet, or its inbox is full.
    pub fn send(&self, input: store::Input) -> bool {
        self.sender.get().is_some_and(|sender| match input {
            store::Input::Request { .. } => sender.send_request(input.bytes(), input),
            _ => sender.send(input.bytes(), input),
        })
    }

    /// For an input that the store waits for, and that must not be lost.
    pub async fn send_surely(&self, input: store::Input) {
        if let Some(sender) = self.sender.get() {
            sender.send_surely(input).await;
        }
    }
}

impl<E: Env> Mailbox<E, prophet::Input> {
    /// False if this node is no member of Prophet, or its inbox is full.
    pub fn send(&self, input: prophet::Input) -> bool {
        self.sender.get().is_some_and(|sender| sender.send(input.bytes(), input))
    }
}
