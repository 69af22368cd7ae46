//! The client load during a lasting fault. Requests go through the healthy nodes, to dedicated keys in every shard.

use std::{ops::Range, time::Duration};

use futures_util::future::join_all;
use madsim::time::sleep;
use matrixkv::{
    api::status::{Problem, Status},
    types::ShardId,
};

use super::Failure;
use crate::{
    check::{Invariant, sums::VALUES},
    cluster::{
        Cluster,
        call::{Call, Called, encoded},
        verification,
    },
    world::{State, World},
};

/// Size of the values that fill a disk or saturate a link.
pub(super) const VALUE_BYTES: u64 = 16 << 10;

/// How long a write is retried, because its shard may have to elect a leader.
const WRITE_WITHIN: Duration = Duration::from_secs(20);
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// How much longer than the node's request deadline a client waits.
const TRAVEL_MAX: Duration = Duration::from_secs(1);

/// A client that sends requests through the healthy nodes.
pub(super) struct Load {
    pub world: World,
    healthy: Vec<usize>,
}

/// One request, with its response and latency.
pub(super) struct Sample {
    pub call: Call,
    pub called: Called,
    pub took: Duration,
}

impl Load {
    pub fn new(world: &World, faulty: usize) -> Self {
        Load { world: world.clone(), healthy: (0..world.knobs().nodes).filter(|node| *node != faulty).collect() }
    }

    /// Returns the key with this `number`. It sorts right after a register's key, and so lies in that register's shard.
    pub fn key(&self, number: u64) -> String {
        let knobs = self.world.knobs();
        format!("{}-{number}", knobs.key(number as usize % knobs.keys))
    }

    pub fn shard_of(&self, number: u64) -> ShardId {
        let (key, observer) = (self.key(number), &self.world.record().observer);
        let mut shards = observer.model().shards.unabsorbed().into_iter();
        shards
            .find(|shard| shard.id != ShardId::METADATA && shard.range.contains(key.as_bytes()))
            .expect("shards cover all keys")
            .id
    }

    fn path(&self, number: u64) -> String {
        format!("/kv/{}", encoded(&self.key(number)))
    }

    /// Returns the value for the key with this `number`. It starts with a [`Self::marker`] that no other key's value
    /// has.
    pub fn value(number: u64, bytes: u64) -> String {
        let mut value = Self::marker(number);
        value.extend(std::iter::repeat_n('.', (bytes as usize).saturating_sub(value.len())));
        value
    }

    pub fn marker(number: u64) -> String {
        format!("<lasting {number}>")
    }

    /// Returns where the value with this `number` begins in the file of long values on `node`, if it has been flushed.
    pub fn place(&self, node: usize, number: u64) -> Option<Range<u64>> {
        self.world.disk(node).find(VALUES, Self::marker(number).as_bytes())
    }

    pub fn put(&self, number: u64, bytes: u64) -> Call {
        Call::new("PUT", self.path(number), Self::value(number, bytes))
    }

    pub fn get(&self, number: u64) -> Call {
        Call::get(self.path(number))
    }

    pub fn delete(&self, number: u64) -> Call {
        Call::new("DELETE", self.path(number), "")
    }

    /// Sends `call` once, through the healthy node that `turn` selects.
    pub async fn send(&self, call: Call, turn: u64) -> Sample {
        let (world, began) = (&self.world, self.world.now());
        let address = world.client_address(self.healthy[turn as usize % self.healthy.len()]);
        let called = call.at(world, address, world.knobs().request_deadline + TRAVEL_MAX).await;
        Sample { call, called, took: world.now() - began }
    }

    /// Returns the problems that the status reports.
    pub async fn problems(&self) -> Result<Vec<Problem>, String> {
        let called = self.send(Call::get("/status"), 0).await.called;
        let status = serde_json::from_str::<Status>(&called.text());
        status.map(|status| status.problems).map_err(|_| format!("the request for the status gets {called}"))
    }

    /// Retries `call` until it succeeds or times out.
    pub async fn insist(&self, call: Call) -> Result<(), Failure> {
        let until = self.world.now() + WRITE_WITHIN;
        for turn in 0.. {
            let sample = self.send(call.clone(), turn).await;
            // An earlier attempt with an unknown outcome may have deleted the key.
            if sample.is_done() || call.method == "DELETE" && sample.called.status() == Some(404) {
                break;
            }
            if self.world.now() >= until {
                return Err((Invariant::Service, sample.failure()));
            }
            sleep(RETRY_AFTER).await;
        }
        Ok(())
    }

    /// Writes values of `bytes` bytes to the keys with these `numbers`, one after the other.
    pub async fn write(&self, numbers: impl Iterator<Item = u64>, bytes: u64) -> Result<(), Failure> {
        for number in numbers {
            self.insist(self.put(number, bytes)).await?;
        }
        Ok(())
    }

    /// Reads each of these long values through each node, and fails at the first response that lacks the value.
    pub async fn read_everywhere(&self, numbers: impl IntoIterator<Item = u64>) -> Result<(), Failure> {
        for number in numbers {
            self.require_value(number, Some(&Self::value(number, VALUE_BYTES))).await?;
        }
        Ok(())
    }

    /// Checks without retrying that each node returns `value` for this key, or reports it missing if `value` is `None`.
    pub async fn require_value(&self, number: u64, value: Option<&str>) -> Result<(), Failure> {
        let (world, call) = (&self.world, self.get(number));
        for node in 0..world.knobs().nodes {
            let called = call.to(world, node).await;
            let why = match (value, called.status()) {
                (None, Some(404)) => continue,
                (Some(value), Some(200)) if called.text() == value => continue,
                _ if world.state(node) == State::Up => format!("node{node} answers {call} with {called}"),
                _ => format!("node{node} has exited"),
            };
            return Err((if called.is_undecided() { Invariant::Recovery } else { Invariant::Durable }, why));
        }
        Ok(())
    }

    /// Repeats verification until it finds no corruption, for at most `limit`.
    pub async fn verify(&self, limit: Duration) -> Result<(), Failure> {
        verification::wait_until_verified(&self.world, limit).await.map_err(|why| (Invariant::Recovery, why))
    }

    /// Sends one request every `interval`, without waiting for earlier responses.
    pub async fn steady(&self, calls: impl Iterator<Item = Call>, interval: Duration) -> Vec<Sample> {
        let send = async |(turn, call): (u32, Call)| {
            sleep(interval * turn).await;
            self.send(call, u64::from(turn)).await
        };
        join_all((0..).zip(calls).map(send)).await
    }
}

impl Sample {
    pub fn is_done(&self) -> bool {
        self.called.status().is_some_and(|status| (200..300).contains(&status))
    }

    pub fn failure(&self) -> String {
        format!("{} {} through a sound node gets {}", self.call.method, self.call.path, self.called)
    }
}
