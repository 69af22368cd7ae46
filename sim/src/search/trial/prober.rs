//! A client that requests all keys concurrently, to measure how soon they are served after a fault. Its operations are
//! recorded in the history like any others.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::{join, join_all};

use crate::{
    client::{Client, Error, Outcome, register::Operation},
    cluster::Cluster,
    history::Function,
    show,
    world::World,
};

/// First number for the prober's values and processes. It is above those used by the earlier client with the same
/// client number.
const FIRST_OPERATION: u64 = 10_000;

/// Delay before retrying a failed request.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Number of concurrent requests through a node whose request limit is deliberately low.
const FEW_REQUESTS: usize = 4;

/// The time within which a Redis command gets a reply, whatever the request deadline is.
const REDIS_REPLY_MAX: Duration = Duration::from_millis(2500);

/// A key that was read and written.
pub struct Served {
    /// The key and the node, for messages.
    pub words: String,
    /// When the write completed.
    pub at: Duration,
    /// Duration of the first write with an unknown outcome. A write that reaches a silent node takes its whole
    /// deadline.
    pub unanswered: Duration,
}

/// The probing client. Clones are cheap and share one operation counter.
#[derive(Clone)]
pub struct Prober {
    world: World,
    operations: Arc<AtomicU64>,
}

impl Prober {
    /// Creates the prober. A run must have only one, so that its process numbers are unique.
    pub fn new(world: World) -> Self {
        Prober { world, operations: Arc::new(AtomicU64::new(FIRST_OPERATION)) }
    }

    /// Reads and then writes each key through one of `nodes`, retrying until `until`. Right after its write, each key
    /// is read once through `deposed`, which must not return the old value. Returns an error that names a key that was
    /// not served.
    pub async fn serve_each_key(
        &self,
        nodes: &[usize],
        deposed: Option<usize>,
        until: Duration,
    ) -> Result<Vec<Served>, String> {
        let keys = self.keys(nodes.len()).into_iter().zip(nodes.iter().cycle());
        join_all(keys.map(|(key, node)| self.serve(key, *node, deposed, until))).await.into_iter().collect()
    }

    /// Writes some keys through `node`, and calls `stop` once the requests have reached it. Returns an error if a write
    /// does not succeed.
    pub async fn write_while(&self, node: usize, stop: impl FnOnce()) -> Result<(), String> {
        let keys = self.keys(1).into_iter().take(FEW_REQUESTS);
        // Open the connection with a read first, so that the time for the write to arrive is predictable.
        let connected = keys.map(|key| async move {
            let mut client = self.client();
            self.ask(&mut client, node, Function::Get, &key).await.map(|_| (client, key))
        });
        let clients: Vec<_> = join_all(connected).await.into_iter().collect::<Result<_, _>>()?;
        let writes = clients.into_iter().map(|(mut client, key)| async move {
            match self.ask(&mut client, node, Function::Set, &key).await? {
                Ok(_) => Ok(()),
                _ => Err(format!("the write of {} that was in flight is not done", self.words(&key))),
            }
        });
        let stopping = async {
            self.world.sleep(self.world.knobs().latency_max() + Duration::from_micros(100)).await;
            stop();
        };
        join(join_all(writes), stopping).await.0.into_iter().collect()
    }

    /// Repeatedly writes some keys through `nodes` until `is_over`. Returns an error if a write ends with an unknown
    /// outcome well before its deadline.
    pub async fn write_beside(&self, nodes: &[usize], is_over: impl Fn() -> bool) -> Result<(), String> {
        let write = async |(key, node): (String, &usize)| {
            let mut client = self.client();
            while !is_over() {
                let asked_at = self.world.now();
                let answered = self.ask(&mut client, *node, Function::Set, &key).await?;
                let took = self.world.now() - asked_at;
                if matches!(answered, Err(Error::Unknown(_))) && took < self.world.knobs().request_deadline / 2 {
                    return Err(format!("a write of {} through node{node} has an unknown outcome", self.words(&key)));
                }
                self.world.sleep(RETRY_DELAY).await;
            }
            Ok(())
        };
        let keys = self.keys(1).into_iter().rev().take(FEW_REQUESTS);
        join_all(keys.zip(nodes.iter().cycle()).map(write)).await.into_iter().collect()
    }

    /// Tries once to delete `key` through `node`.
    pub async fn delete(&self, key: &str, node: usize) {
        let _ = self.operate(&mut self.client(), node, Function::Delete, key).await;
    }

    /// Does the same as [`Self::serve_each_key`] for one key.
    pub async fn serve(
        &self,
        key: String,
        node: usize,
        deposed: Option<usize>,
        until: Duration,
    ) -> Result<Served, String> {
        let mut client = self.client();
        let words = format!("{} through node{node}", self.words(&key));
        let mut unanswered = None;
        // The read comes first, since it shows the value from before the fault.
        for f in [Function::Get, Function::Set] {
            loop {
                let asked_at = self.world.now();
                match self.ask(&mut client, node, f, &key).await? {
                    Ok(_) => break,
                    _ if self.world.now() >= until => return Err(format!("{words} is not served")),
                    Err(Error::Unknown(_)) => _ = unanswered.get_or_insert(self.world.now() - asked_at),
                    _ => {}
                }
                self.world.sleep(RETRY_DELAY).await;
            }
        }
        let served = Served { words, at: self.world.now(), unanswered: unanswered.unwrap_or_default() };
        if let Some(deposed) = deposed {
            let _ = self.operate(&mut client, deposed, Function::Get, &key).await;
        }
        Ok(served)
    }

    /// Performs one operation through a healthy node. Returns an error if the response takes longer than the request's
    /// deadline.
    async fn ask(
        &self,
        client: &mut Client<World>,
        node: usize,
        f: Function,
        key: &str,
    ) -> Result<Outcome<Option<String>>, String> {
        let (knobs, asked_at) = (self.world.knobs(), self.world.now());
        let answered = self.operate(client, node, f, key).await;
        let deadline = if knobs.speaks_redis { REDIS_REPLY_MAX } else { knobs.request_deadline };
        // A connection, a login and the request take a round trip each.
        let way = knobs.latency_max() * 6 + Duration::from_millis(10);
        match self.world.now() - asked_at {
            took if took <= deadline + way => Ok(answered),
            took => Err(format!("node{node} takes {} to answer for {}", show::time(took), self.words(key))),
        }
    }

    async fn operate(
        &self,
        client: &mut Client<World>,
        node: usize,
        f: Function,
        key: &str,
    ) -> Outcome<Option<String>> {
        // Give each operation its own process number, because they overlap.
        let number = self.operations.fetch_add(1, Ordering::Relaxed);
        client.process = client.number as u64 + number * self.world.knobs().lanes() as u64;
        let value = (f == Function::Set).then(|| format!("c{}-{number}", client.number));
        client.operate(node, &Operation::new(f, key.to_owned(), value)).await
    }

    /// Returns all keys or, if the nodes are deliberately overloaded, as many evenly spaced keys as `nodes` nodes
    /// accept at once.
    fn keys(&self, nodes: usize) -> Vec<String> {
        let knobs = self.world.knobs();
        let count = if knobs.is_overloaded_on_purpose() { knobs.keys.min(FEW_REQUESTS * nodes) } else { knobs.keys };
        (0..count).map(|index| knobs.key(index * knobs.keys / count)).collect()
    }

    fn client(&self) -> Client<World> {
        Client::new(self.world.clone(), self.world.knobs().prober())
    }

    fn words(&self, key: &str) -> String {
        self.world.record().observer.reporter().key(key)
    }
}
