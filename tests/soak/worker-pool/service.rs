//! A pool of workers that book jobs in MatrixKV. It is written for plain tokio and knows nothing of the simulator.
//! `own-program.sh` makes it the library of a crate outside of the checkout.

use std::{sync::Arc, time::Duration};

use matrixkv::client::{Client, Failure, Step, Txn, When};
use tokio::{
    select,
    sync::{Mutex, mpsc, watch},
    task::JoinHandle,
    time::{interval, sleep, timeout},
};

const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
const BACKOFF: Duration = Duration::from_millis(100);
const HEARTBEAT: Duration = Duration::from_secs(1);

pub struct Pool {
    queue: mpsc::Sender<u64>,
    stop: watch::Sender<()>,
    workers: Vec<JoinHandle<()>>,
}

struct Worker {
    name: String,
    client: Arc<Client>,
    jobs: Arc<Mutex<mpsc::Receiver<u64>>>,
}

impl Pool {
    pub fn start(nodes: Vec<String>, size: usize) -> Pool {
        let client = Arc::new(Client::new(nodes));
        let (queue, jobs) = mpsc::channel(size);
        let jobs = Arc::new(Mutex::new(jobs));
        let stop = watch::Sender::new(());
        let worker = |number| Worker { name: format!("worker/{number}"), client: client.clone(), jobs: jobs.clone() };
        let workers = (0..size).map(|number| tokio::spawn(worker(number).run(stop.subscribe()))).collect();
        Pool { queue, stop, workers }
    }

    /// Queues `job`. A job counts once, however often it is submitted.
    pub async fn submit(&self, job: u64) {
        self.queue.send(job).await.expect("the workers run");
    }

    /// Waits until all submitted jobs are booked.
    pub async fn finish(self) {
        self.queue.reserve_many(self.queue.max_capacity()).await.map(drop).expect("the workers run");
        self.stop.send_replace(());
        for worker in self.workers {
            worker.await.expect("no worker panics");
        }
    }
}

impl Worker {
    async fn run(self, mut stop: watch::Receiver<()>) {
        let mut heartbeat = interval(HEARTBEAT);
        loop {
            // After a slow job several branches are ready, and tokio picks one at random.
            select! {
                Some(job) = async { self.jobs.lock().await.recv().await } => self.book(job).await,
                _ = heartbeat.tick() => {
                    let _ = timeout(ATTEMPT_TIMEOUT, self.client.set_for(&self.name, "alive", HEARTBEAT * 3)).await;
                }
                _ = stop.changed() => return,
            }
        }
    }

    async fn book(&self, job: u64) {
        while !matches!(timeout(ATTEMPT_TIMEOUT, try_to_book(&self.client, job)).await, Ok(Ok(()))) {
            sleep(BACKOFF).await;
        }
    }
}

async fn try_to_book(client: &Client, job: u64) -> Result<(), Failure> {
    let receipt = format!("done/{job}");
    if client.get(&receipt).await?.is_some() {
        return Ok(());
    }
    let txn = Txn::new().then(Step::set(&receipt, "")).then(Step::add("booked", 1));
    // The read above is not enough, since an attempt that has timed out may still be on its way.
    let txn = txn.when(&receipt, When::Absent); // The planted mistake deletes this line.
    client.txn(&txn).await.map(drop)
}
