//! The requests beside a lasting fault. They go through the sound nodes, to keys of their own in every shard.

use std::time::Duration;

use futures_util::future::join_all;
use madsim::time::sleep;
use matrixkv::types::ShardId;

use super::Broken;
use crate::{
    check::Invariant,
    cluster::{
        Cluster,
        call::{Call, Called, encoded},
    },
    world::World,
};

/// Bytes of the values that fill a disk or a link.
pub(super) const VALUE_BYTES: u64 = 16 << 10;

/// The time for which a write is repeated, since its shard may have to elect a leader.
const WRITE_WITHIN: Duration = Duration::from_secs(20);
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// A client waits so much longer than the node's deadline.
const TRAVEL_MAX: Duration = Duration::from_secs(1);

/// The client.
pub(super) struct Load {
    pub world: World,
    sound: Vec<usize>,
}

/// One request of a steady load.
pub(super) struct Sample {
    pub call: Call,
    pub called: Called,
    pub took: Duration,
}

impl Load {
    pub fn new(world: &World, faulty: usize) -> Self {
        Load { world: world.clone(), sound: (0..world.knobs().nodes).filter(|node| *node != faulty).collect() }
    }

    /// Each key follows a register's key, and so lies in that register's shard.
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

    /// The value of the key with this number. Its first [`Self::marker`] is on no other key.
    pub fn value(number: u64, bytes: u64) -> String {
        let mut value = Self::marker(number);
        value.extend(std::iter::repeat_n('.', (bytes as usize).saturating_sub(value.len())));
        value
    }

    pub fn marker(number: u64) -> String {
        format!("<lasting {number}>")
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

    /// Sends `call` once, through the sound node that `turn` picks.
    pub async fn send(&self, call: Call, turn: u64) -> Sample {
        let (world, began) = (&self.world, self.world.now());
        let address = world.client_address(self.sound[turn as usize % self.sound.len()]);
        let called = call.at(world, address, world.knobs().request_deadline + TRAVEL_MAX).await;
        Sample { call, called, took: world.now() - began }
    }

    /// Repeats `call` until it is done.
    pub async fn insist(&self, call: Call) -> Result<(), Broken> {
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

    /// Sends a request at each `interval`, whether or not the earlier ones have been answered.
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
