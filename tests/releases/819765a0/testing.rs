//! A program against `matrixkv_sim::testing` of 819765a0: a service for plain tokio, with a lock and with notes.

use std::time::Duration;

use matrixkv::client::{Client, Step, Txn};
use matrixkv_sim::testing::Test;

const MINUTE: Duration = Duration::from_secs(60);
const WORKERS: usize = 3;

pub fn main() {
    Test::new().seeds(0..1).faults_for(Duration::ZERO).run(|sim| async move {
        let machine = sim.machine("service", |sim| async move {
            let client = Client::new(sim.nodes()).with_retries(MINUTE);
            let workers = Vec::from_iter((0..WORKERS).map(|_| tokio::spawn(work(client.clone()))));
            for worker in workers {
                tokio::time::timeout(MINUTE, worker).await.unwrap().unwrap();
            }
            sim.note("all workers are done");
        });
        machine.join().await;
        assert_eq!(sim.client().get("count").await.unwrap().unwrap().value, WORKERS.to_string());
    });
}

/// Without the lock, the workers would overwrite each other's counts.
async fn work(client: Client) {
    let lock = client.lock("lock", MINUTE).await.unwrap();
    let count = client.get("count").await.unwrap().map_or(0, |count| count.value[0] - b'0');
    tokio::time::sleep(Duration::from_secs(1)).await;
    let write = Txn::new().when_held(&lock).then(Step::set("count", (count + 1).to_string()));
    assert!(client.txn(&write).await.unwrap().is_then && lock.unlock().await.unwrap());
}
