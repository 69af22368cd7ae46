//! The store as a state machine of the driver, and the delivery of its messages.

use std::sync::Arc;

use tokio::sync::mpsc;

use super::{
    drive::{Driven, Turn},
    elections::Elections,
    parts::Parts,
};
use crate::{
    engine::{Batch, EngineError},
    env::{Channel, Env, Network, Space},
    store::{Input, Send, Store, StoreStats, Ticket},
    types::{Instant, ShardId, StoreId},
    wire::{Body, DataReply, MembershipAsk, Response, ShardHeartbeat},
};

impl Driven for Store {
    type Input = Input;
    type Send = Send;

    fn tick() -> Input {
        Input::Tick
    }

    /// One commit may use up most of the free space.
    fn space(Space { capacity, available }: Space) -> Option<Input> {
        Some(Input::Space { capacity, available })
    }

    fn deduct_wait(input: &mut Input, clock: Instant) {
        input.deduct_wait(clock);
    }

    fn step(&mut self, now: Instant, input: Input) {
        Store::step(self, now, input);
    }

    fn has_work(&self) -> bool {
        Store::has_work(self)
    }

    fn awaits_followers(&self) -> bool {
        Store::awaits_followers(self)
    }

    fn ready(&mut self, batch: &mut Batch) -> Result<Turn<Send>, EngineError> {
        let ready = Store::ready(self, batch)?;
        Ok(Turn {
            send_before_commit: ready.send_before_commit,
            send_after_commit: ready.send_after_commit,
            facts: ready.facts,
        })
    }

    fn advance(&mut self) -> Vec<Send> {
        Store::advance(self)
    }
}

/// A question of the store to Prophet.
#[derive(Debug)]
pub(super) enum Ask {
    Membership(Vec<MembershipAsk>),
    SplitIds { shard: ShardId, replicas: u32 },
}

/// Delivers the messages of a store.
pub(super) struct Outbox<E: Env> {
    pub parts: Arc<Parts<E>>,
    pub stats_sender: mpsc::Sender<StoreStats>,
    pub heartbeats: mpsc::Sender<Vec<ShardHeartbeat>>,
    pub asks: mpsc::Sender<Ask>,
    pub elections: Elections,
}

impl<E: Env> Outbox<E> {
    pub fn deliver(&mut self, sends: Vec<Send>) {
        for send in sends {
            self.send(send);
        }
    }

    fn send(&mut self, send: Send) {
        match send {
            Send::Raft { to, bulk, message } => {
                self.send_to_store(if bulk { Channel::Bulk } else { Channel::Raft }, to, Body::Raft(message));
            }
            Send::Chunk { to, chunk } => self.send_to_store(Channel::Bulk, to, Body::Chunk(chunk)),
            Send::ChunkAck { to, ack } => self.send_to_store(Channel::Raft, to, Body::ChunkAck(ack)),
            Send::Reply { ticket: Ticket(ticket), reply } => self.reply(ticket, reply),
            // A full queue means that Prophet is slow. Both heartbeats are sent again soon.
            Send::StoreHeartbeat(stats) => {
                let StoreStats { shard_count, leader_count, capacity, available, .. } = stats;
                self.parts.metrics.replicas(shard_count, leader_count, stats.quarantined.len() as u64);
                self.parts.metrics.disk(capacity, available);
                let _ = self.stats_sender.try_send(stats);
                self.log_elections();
            }
            Send::ShardHeartbeats(heartbeats) => drop(self.heartbeats.try_send(heartbeats)),
            Send::AskMembership(asks) => drop(self.asks.try_send(Ask::Membership(asks))),
            Send::AskSplitIds { shard, replicas } => drop(self.asks.try_send(Ask::SplitIds { shard, replicas })),
            Send::Removed { to, removal } => self.send_to_store(Channel::Raft, to, Body::Removed(removal)),
            Send::Alive { to, without } => self.send_to_store(Channel::Raft, to, Body::Alive { without }),
            Send::Status(change) => {
                self.elections.count(&change);
                self.parts.router.learn_local(change.changed, &change.gone, change.quarantined);
            }
        }
    }

    /// Logs the elections since the store's last heartbeat.
    fn log_elections(&mut self) {
        let address_book = self.parts.address_book.lock().expect("no holder panics");
        if let Some(shards) = self.elections.take(&address_book) {
            tracing::info!(shards, "new leaders were elected");
        }
    }

    fn reply(&self, ticket: u64, reply: DataReply) {
        self.parts.store_tickets.answer(&self.parts.network, ticket, Response::Data(reply));
    }

    /// Sends to another store, if its address is known.
    fn send_to_store(&self, channel: Channel, store: StoreId, body: Body) {
        let address_book = self.parts.address_book.lock().expect("no holder panics");
        let address = address_book.stores.get(&store).map(|store| store.raft_address.clone());
        drop(address_book);
        if let Some(address) = address {
            self.parts.network.send(channel, &address, body);
        }
    }
}
