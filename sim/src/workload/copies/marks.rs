//! Marks are keys that are written only once, so that no later write can hide their loss. They go through the ordinary
//! client, and are checked as part of the ordinary history.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use futures_util::future::join_all;
use matrixkv::types::Rng;

use crate::{
    client::{
        Client,
        register::{Operation, scan},
    },
    cluster::Cluster,
    knobs::{millis, pick},
    workload::second::eventually,
    world::{FIRST_CLIENT, World},
};

const PREFIX: &str = "mark/";

/// The history's process number for the first request. It is above those of all other clients.
const FIRST_PROCESS: u64 = 500_000;

/// A written key, and when the write was acknowledged.
pub struct Mark {
    pub key: String,
    pub acknowledged: Option<Duration>,
}

/// The writes that must not be lost, in the order they were sent.
#[derive(Default)]
pub struct Marks {
    written: RefCell<Vec<Mark>>,
    requests: Cell<u64>,
}

/// Draws one of a few split keys that lie between the marks.
pub fn draw_boundary(rng: &mut Rng) -> String {
    format!("{PREFIX}{}", rng.below(8))
}

fn client(world: &World) -> Client<World> {
    Client::new(world.clone(), world.watcher_number() - FIRST_CLIENT)
}

impl Marks {
    /// Sends a request, and returns whether it succeeded. The request runs in its own task, so that the history records
    /// its outcome even if the caller is cancelled.
    async fn request(&self, world: &World, node: usize, operation: Operation) -> bool {
        let (own, process) = (world.clone(), FIRST_PROCESS + self.requests.replace(self.requests.get() + 1));
        let sending = world.watcher().spawn(async move {
            let mut client = client(&own);
            client.process = process;
            client.operate(node, &operation).await
        });
        matches!(sending.await, Ok(Ok(_)))
    }

    /// Sends one write to one of `nodes`.
    pub async fn try_write(&self, world: &World, nodes: &[usize], rng: &mut Rng) -> Result<(), String> {
        let key = format!("{}-{}", draw_boundary(rng), self.requests.get());
        let node = if nodes.is_empty() { return Err("no node runs".into()) } else { pick(rng, nodes) };
        self.written.borrow_mut().push(Mark { key: key.clone(), acknowledged: None });
        if !self.request(world, node, Operation::set(key.clone(), "v".into())).await {
            return Err(format!("node{node} does not write {key}"));
        }
        let mut written = self.written.borrow_mut();
        written.iter_mut().filter(|mark| mark.key == key).for_each(|mark| mark.acknowledged = Some(world.now()));
        Ok(())
    }

    /// Writes marks through random nodes until `count` are acknowledged.
    pub async fn write(&self, world: &World, count: u64, rng: &mut Rng) -> Option<()> {
        for _ in 0..count {
            eventually(world, async || self.try_write(world, &world.nodes_up(), rng).await).await?;
        }
        Some(())
    }

    /// Runs `work` while writing and reading marks through `nodes`. Any of these requests may fail.
    pub async fn during<T>(&self, world: &World, nodes: &[usize], mut rng: Rng, work: impl Future<Output = T>) -> T {
        // Use one reader per node, so that an unresponsive node does not hold up the reads of the others.
        let readers = join_all(nodes.iter().map(|node| self.keep_reading(world, *node, rng.fork())));
        let writer = async {
            loop {
                world.sleep(rng.duration(millis(10), millis(600))).await;
                let _ = self.try_write(world, nodes, &mut rng).await;
            }
        };
        tokio::select! {
            biased;
            result = work => result,
            _ = readers => unreachable!("readers never end"),
            result = writer => result,
        }
    }

    async fn keep_reading(&self, world: &World, node: usize, mut rng: Rng) {
        loop {
            world.sleep(rng.duration(millis(10), millis(600))).await;
            // Prefer recent marks, which an old copy lacks, but read older ones too: a faulty recovery may lose any.
            let among = self.written.borrow().len().clamp(1, pick(&mut rng, &[1, 5, usize::MAX]));
            let back = rng.below(among as u64) as usize;
            let key = self
                .written
                .borrow()
                .iter()
                .filter(|mark| mark.acknowledged.is_some())
                .nth_back(back)
                .map(|mark| mark.key.clone());
            if let Some(key) = key {
                self.request(world, node, Operation::get(key)).await;
            }
        }
    }

    /// Reads all marks through each running node.
    pub async fn read_all(&self, world: &World) -> Option<()> {
        for node in world.nodes_up() {
            let read = async || {
                let own = world.clone();
                let reading = world.watcher().spawn(async move { scan::read(&mut client(&own), PREFIX, node).await });
                reading
                    .await
                    .expect("clients do not die")
                    .map_err(|why| format!("a scan through node{node} fails: {why}"))
            };
            eventually(world, read).await?;
        }
        Some(())
    }

    /// Returns the keys of the acknowledged marks.
    pub fn acknowledged(&self) -> Vec<String> {
        self.written.borrow().iter().filter(|mark| mark.acknowledged.is_some()).map(|mark| mark.key.clone()).collect()
    }

    /// Allows the writes that match `may_be_lost` to be lost from now on.
    pub fn excuse(&self, world: &World, may_be_lost: impl Fn(&Mark) -> bool) {
        let mut written = self.written.borrow_mut();
        written.extract_if(.., |mark| may_be_lost(mark)).for_each(|mark| world.record().excuse(mark.key));
    }
}
