//! Keys that are written once each, so that no later write hides their loss. The ordinary client asks for them, and the
//! ordinary history judges them.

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

/// The number of the first request as a process of the history. It is beyond those of the other clients.
const FIRST_PROCESS: u64 = 500_000;

/// A write, and the time of its acknowledgement.
pub struct Mark {
    pub key: String,
    pub acknowledged: Option<Duration>,
}

/// The writes that may not be lost, in their order.
#[derive(Default)]
pub struct Marks {
    written: RefCell<Vec<Mark>>,
    requests: Cell<u64>,
}

/// One of some keys between which the marks lie.
pub fn draw_boundary(rng: &mut Rng) -> String {
    format!("{PREFIX}{}", rng.below(8))
}

fn client(world: &World) -> Client<World> {
    Client::new(world.clone(), world.watcher_number() - FIRST_CLIENT)
}

impl Marks {
    /// Whether the request was done. It ends in a task of its own, so the history has its outcome in any case.
    async fn ask(&self, world: &World, node: usize, operation: Operation) -> bool {
        let (own, process) = (world.clone(), FIRST_PROCESS + self.requests.replace(self.requests.get() + 1));
        let asking = world.watcher().spawn(async move {
            let mut client = client(&own);
            client.process = process;
            client.operate(node, &operation).await
        });
        matches!(asking.await, Ok(Ok(_)))
    }

    /// Sends one write to one of `nodes`.
    pub async fn try_write(&self, world: &World, nodes: &[usize], rng: &mut Rng) -> Result<(), String> {
        let key = format!("{}-{}", draw_boundary(rng), self.requests.get());
        let node = if nodes.is_empty() { return Err("no node runs".into()) } else { pick(rng, nodes) };
        self.written.borrow_mut().push(Mark { key: key.clone(), acknowledged: None });
        if !self.ask(world, node, Operation::set(key.clone(), "v".into())).await {
            return Err(format!("node{node} does not write {key}"));
        }
        let mut written = self.written.borrow_mut();
        written.iter_mut().filter(|mark| mark.key == key).for_each(|mark| mark.acknowledged = Some(world.now()));
        Ok(())
    }

    /// Has so many writes acknowledged, through any nodes.
    pub async fn write(&self, world: &World, count: u64, rng: &mut Rng) -> Option<()> {
        for _ in 0..count {
            eventually(world, async || self.try_write(world, &world.nodes_up(), rng).await).await?;
        }
        Some(())
    }

    /// Does `work`, while marks are written and read through `nodes`. Any of these requests may fail.
    pub async fn during<T>(&self, world: &World, nodes: &[usize], mut rng: Rng, work: impl Future<Output = T>) -> T {
        // Each node has a reader of its own, so that a node which does not answer hides no other.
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
            // An old copy lacks the last writes, and a wrong recovery may lose any.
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
                self.ask(world, node, Operation::get(key)).await;
            }
        }
    }

    /// Reads all marks through each node that runs.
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

    /// These writes may be lost from now on.
    pub fn excuse(&self, world: &World, may_be_lost: impl Fn(&Mark) -> bool) {
        let mut written = self.written.borrow_mut();
        written.extract_if(.., |mark| may_be_lost(mark)).for_each(|mark| world.record().excuse(mark.key));
    }
}
