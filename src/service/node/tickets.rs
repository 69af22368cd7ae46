//! The senders of requests that wait in the store or in Prophet.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use tokio::sync::oneshot;

use crate::{
    env::{Network, Via},
    types::CallId,
    wire::{Body, Response},
};

/// The sender of a request.
pub(super) enum ReplyTo {
    Remote(Via, CallId),
    Local(oneshot::Sender<Response>),
}

/// The senders of waiting requests, by ticket. The state machines limit their number.
#[derive(Clone, Default)]
pub(super) struct Tickets(Arc<Mutex<BTreeMap<u64, ReplyTo>>>, Arc<AtomicU64>);

impl Tickets {
    /// The number of waiting requests.
    pub fn len(&self) -> usize {
        self.0.lock().expect("no holder panics").len()
    }

    pub fn issue(&self, reply_to: ReplyTo) -> u64 {
        let ticket = self.1.fetch_add(1, Ordering::Relaxed);
        self.0.lock().expect("no holder panics").insert(ticket, reply_to);
        ticket
    }

    pub fn answer<N: Network>(&self, network: &N, ticket: u64, response: Response) {
        let waiting = self.0.lock().expect("no holder panics").remove(&ticket);
        match waiting {
            Some(ReplyTo::Remote(via, call)) => network.reply(&via, Body::Response { call, response }),
            // The sender may have gone away.
            Some(ReplyTo::Local(reply)) => drop(reply.send(response)),
            None => {}
        }
    }
}
