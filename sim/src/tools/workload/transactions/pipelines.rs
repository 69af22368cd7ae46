//! The commands of a Redis pipeline take effect in their order, also across shards. One client numbers its writes, and
//! sends them in pipelines to a few keys. Others read those keys in pipelines. Once a reader has seen a write, its later
//! commands must see every acknowledged write with a lower number.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::{join, join_all};
use matrixkv::{client::http::RequestError, types::Rng};

use crate::{
    check::{Invariant, reads::Write},
    client::{
        Client,
        redis::{connect, read_reply},
        resp::{Reply, encode},
    },
    history::Outcome,
    knobs::{READERS, pick, seeded_rng},
    plan::Plan,
    world::World,
};

/// The first boundary of the transactions lies between the two prefixes.
const KEYS: [&str; 4] = ["txm/piped0", "txm/piped1", "txo/piped2", "txo/piped3"];

/// The time between two rounds. A client that still waits for a reply leaves a round out.
const ROUND: Duration = Duration::from_millis(400);

/// Commands of a pipeline, at most.
const COMMANDS_MAX: u64 = 6;

/// The clients are numbered from here, behind those of the other workloads.
const FIRST_TWIN: usize = 40;

/// The key and the outcome of each write, by its number.
type Writes = BTreeMap<u64, (&'static str, Outcome)>;

/// The reads of one pipeline that were answered, in their order.
struct Reads {
    node: usize,
    answered: Duration,
    /// Each key with the number of its value; zero if it was missing.
    found: Vec<(&'static str, u64)>,
}

/// A client with a generator of its own.
struct Piper {
    client: Client<World>,
    rng: Rng,
    until: Duration,
}

/// Asks until the end of `plan`, and judges the replies. To be run on the watcher's machine.
pub async fn ask_all(world: World, plan: Plan) {
    let client = Client::new(world.clone(), world.knobs().clients + READERS);
    let [writer, readers @ ..] = [0, 1, 2].map(|nth| Piper {
        client: client.twin(FIRST_TWIN + nth),
        rng: seeded_rng(world.knobs().seed, &format!("pipelines {nth}")),
        until: plan.end_at,
    });
    let (writes, reads) = join(writer.write_all(), join_all(readers.map(Piper::read_all))).await;
    // A recovery from a lost majority may undo the writes of one shard.
    if world.knobs().orders_by_shard || world.model().shards.recovered() > 0 {
        return;
    }
    for reads in reads.iter().flatten() {
        world.record().count("pipelines judged", 1);
        if let Err(why) = judge(&reads.found, &writes) {
            let why = format!("a pipeline through node{} reads {:?}, {why}", reads.node, reads.found);
            return world.record().violation(Invariant::Linearizable, reads.answered, why);
        }
    }
}

/// A write with an unknown outcome may take effect after later ones, so its value shows nothing about them.
fn judge(found: &[(&str, u64)], writes: &Writes) -> Result<(), String> {
    let mut newest = 0;
    for &(key, number) in found {
        let is_in_order = number == 0 || writes.get(&number) == Some(&(key, Outcome::Done));
        if is_in_order {
            let mut missed = writes.range(number + 1..).take_while(|(later, _)| **later <= newest);
            if let Some((missed, _)) = missed.find(|(_, write)| **write == (key, Outcome::Done)) {
                return Err(format!("although {key} was set to {missed} no later than write {newest}"));
            }
        }
        newest = newest.max(number);
    }
    Ok(())
}

impl Piper {
    /// Waits for the next round and up to so many `commits` more, and chooses a node. `None` at the end.
    async fn next_round(&mut self, commits: u32) -> Option<usize> {
        let world = &self.client.cluster;
        let commit = world.knobs().latency_max() * 2 + world.knobs().sync_max();
        let round = ROUND * (world.now().div_duration_f64(ROUND) as u32 + 1);
        world.sleep_until(round + self.rng.duration(Duration::ZERO, commit * commits)).await;
        (world.now() < self.until).then(|| self.rng.below(world.knobs().nodes as u64) as usize)
    }

    fn draw_keys(&mut self) -> Vec<&'static str> {
        (0..self.rng.between(2, COMMANDS_MAX)).map(|_| pick(&mut self.rng, &KEYS)).collect()
    }

    async fn write_all(mut self) -> Writes {
        let mut writes = Writes::new();
        while let Some(node) = self.next_round(1).await {
            let numbered = Vec::from_iter((writes.len() as u64 + 1..).zip(self.draw_keys()));
            let mut requests = Vec::new();
            for (number, key) in &numbered {
                // `GETSET` makes the node read the key, and write it under a condition.
                requests.push(encode(&[
                    pick(&mut self.rng, &["SET", "SET", "SET", "GETSET"]),
                    key,
                    &number.to_string(),
                ]));
            }
            let replies = self.exchange(node, &requests).await;
            let world = &self.client.cluster;
            for ((number, key), reply) in numbered.into_iter().zip(replies) {
                let outcome = read_reply(reply).0.outcome();
                let write = Write::new(key.as_bytes(), number.to_string().as_bytes(), outcome, world.now());
                world.record().observer.requests().note_write(write);
                writes.insert(number, (key, outcome));
            }
        }
        writes
    }

    async fn read_all(mut self) -> Vec<Reads> {
        let mut all = Vec::new();
        while let Some(node) = self.next_round(2).await {
            let keys = self.draw_keys();
            let replies = self.exchange(node, &Vec::from_iter(keys.iter().map(|key| encode(&["GET", key])))).await;
            let mut found = Vec::new();
            for (key, reply) in keys.into_iter().zip(replies) {
                if let Ok(Reply::Text(value)) = reply {
                    let number = value.map(|value| String::from_utf8_lossy(&value).parse().expect("it is a number"));
                    found.push((key, number.unwrap_or(0)));
                }
            }
            all.push(Reads { node, answered: self.client.cluster.now(), found });
        }
        all
    }

    /// Sends the requests at once. Gives a result for each.
    async fn exchange(&mut self, node: usize, requests: &[Vec<u8>]) -> Vec<Result<Reply, RequestError>> {
        let kept = self.client.take_redis(node);
        let mut replies = Vec::new();
        let talk = async {
            let mut connection = match kept {
                Some(connection) => connection,
                None => connect(&self.client, node).await?,
            };
            connection.send(&requests.concat()).await?;
            for _ in requests {
                replies.push(Ok(connection.receive().await?));
            }
            Ok::<_, RequestError>(connection)
        };
        if let Some(Ok(connection)) = self.client.in_time(talk).await {
            self.client.keep_redis(node, connection);
        }
        replies.resize_with(requests.len(), || Err(RequestError::Lost("no reply".into())));
        replies
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_without_its_data_is_wrong_unless_a_write_is_in_doubt() {
        let writes = |first, third| {
            Writes::from([
                (1, ("data", first)),
                (2, ("flag", Outcome::Done)),
                (3, ("data", third)),
                (4, ("flag", Outcome::Done)),
            ])
        };
        let acknowledged = writes(Outcome::Done, Outcome::Done);
        assert!(judge(&[("data", 1), ("flag", 4), ("data", 3)], &acknowledged).is_ok());
        assert!(judge(&[("flag", 2), ("data", 0)], &acknowledged).is_err());
        let stale = [("flag", 4), ("data", 1)];
        assert!(judge(&stale, &acknowledged).is_err());
        assert!(judge(&stale, &writes(Outcome::Done, Outcome::Unknown)).is_ok());
        assert!(judge(&stale, &writes(Outcome::Unknown, Outcome::Done)).is_ok());
    }
}
