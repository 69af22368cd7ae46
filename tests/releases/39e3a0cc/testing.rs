//! A program against `matrixkv_sim::testing`. It uses each item of that module.

use std::{assert_matches, path::Path, time::Duration};

use matrixkv::{
    client::{Client, Failure, Step, Txn},
    env::Env,
};
use matrixkv_sim::testing::{Machine, Sim, Test, TestEnv, TestFailure};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const WORKERS: usize = 3;

pub fn main() {
    Test::new().seeds(3..4).faults_for(Duration::ZERO).time_limit(10 * MINUTE).run(|sim| async move {
        assert_eq!((sim.seed(), sim.nodes().len(), sim.random(4..5)), (3, 3, 4));
        retries(&sim).await;
        machines(&sim).await;
    });
    Test::default().seeds(0..1).profile("program").faults_for(5 * SECOND).run(|sim| async move {
        let client = sim.client().with_retries(MINUTE);
        let mut visits = 0;
        while !sim.is_healed() {
            visit(&client).await.unwrap();
            visits += 1;
            sim.sleep(SECOND).await;
        }
        sim.healed().await;
        assert_eq!(client.get("visits").await.unwrap().unwrap().value, visits.to_string());
    });
    report();
    service();
}

async fn visit<E: Env>(client: &Client<E>) -> Result<(), Failure> {
    client.txn(&Txn::new().then(Step::add("visits", 1))).await.map(drop)
}

/// A write whose answer is lost is unknown without retries, and is executed once with them.
async fn retries(sim: &Sim) {
    let (env, began): (TestEnv, Duration) = (sim.env(), sim.now());
    let client: Client<TestEnv> = Client::with_env(env, sim.nodes()).with_retries(MINUTE);
    visit(&client).await.unwrap();
    assert!(sim.inject("lost-answers").await);
    assert_matches!(visit(&sim.client()).await, Err(Failure::Unknown(_)));
    visit(&client).await.unwrap();
    assert!(sim.inject("fault = 'pause', node = 'leader of key visits', lasts = '3s'").await);
    visit(&client).await.unwrap();
    sim.heal().await;
    assert_eq!(client.get("visits").await.unwrap().unwrap().value, "4");
    assert!(sim.now() > began);
}

/// A machine that crashes runs its program again from the start.
async fn machines(sim: &Sim) {
    let machine: Machine = sim.machine("worker", |sim| async move {
        sim.client().txn(&Txn::new().then(Step::add("starts", 1))).await.unwrap();
        sim.sleep(3 * SECOND).await;
    });
    machine.pause();
    machine.resume();
    let client = sim.client();
    while client.get("starts").await.unwrap().is_none() {
        sim.sleep(SECOND / 10).await;
    }
    machine.crash();
    machine.restart();
    machine.join().await;
    assert_eq!(client.get("starts").await.unwrap().unwrap().value, "2");
}

/// A test with a plan fails, and the failure says why.
fn report() {
    let test = Test::new().seeds(5..6).plan("fault = [{ at = '1s', fault = 'lost-answers' }]");
    let failed = test.try_run(|sim| async move {
        while !sim.is_healed() {
            assert!(visit(&sim.client()).await.is_ok(), "a visit fails");
            sim.sleep(SECOND / 2).await;
        }
    });
    let failure: TestFailure = failed.unwrap_err();
    assert!(failure.seed() == 5 && failure.message().contains("a visit fails"), "{failure}");
    assert_matches!(failure.faults(), [only] if only.starts_with("lost-answers"), "{failure:?}");
    assert!(failure.plan().is_some_and(Path::is_file) && failure.page().is_some_and(Path::is_file));
}

/// A service for plain tokio, with a lock and with notes.
fn service() {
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
