//! Tests code written for plain tokio, with a client from `Client::new`. `tests/soak/own-program.sh` runs a whole
//! service.

#![allow(unexpected_cfgs, reason = "the guide sets `tokio_unstable`, and this workspace does not")]

use std::{
    assert_matches,
    future::{pending, ready},
    panic::catch_unwind,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use matrixkv::client::{Client, Failure, Step, Txn};
use matrixkv_sim::testing::Test;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

const SECOND: Duration = Duration::from_secs(1);

fn calm() -> Test {
    Test::new().seeds(0..1).faults_for(Duration::ZERO)
}

#[test]
fn a_client_from_new_meets_the_simulated_cluster_and_its_faults() {
    calm().run(|sim| async move {
        let client: Arc<Client> = Arc::new(Client::new(sim.nodes()));
        let mut tasks = JoinSet::new();
        for _ in 0..4 {
            let client = client.clone();
            tasks.spawn(async move { client.txn(&Txn::new().then(Step::add("visits", 1))).await.unwrap() });
        }
        tasks.join_all().await;
        assert_eq!(sim.client().get("visits").await.unwrap().unwrap().value, "4");

        assert!(sim.inject("lost-answers").await);
        assert_matches!(client.set("key", "value").await, Err(Failure::Unknown(_)));
    });
}

#[test]
fn timers_follow_the_simulated_clock() {
    calm().run(|sim| async move {
        let (began, began_by_sim) = (Instant::now(), sim.now());
        tokio::spawn(timeout(SECOND * 2, pending::<()>())).await.unwrap().unwrap_err();
        sleep(SECOND).await;
        for elapsed in [began.elapsed(), sim.now() - began_by_sim] {
            assert!((3000..3010).contains(&elapsed.as_millis()), "{elapsed:?}");
        }
    });
}

/// Spawns a task from its destructor, as async cleanup code often does.
struct SpawnsOnDrop;

impl Drop for SpawnsOnDrop {
    fn drop(&mut self) {
        tokio::spawn(async { panic!("a crashed machine runs a task") });
    }
}

#[test]
fn tasks_pause_and_crash_with_their_machine() {
    calm().run(|sim| async move {
        let ticks = Arc::new(AtomicU64::new(0));
        let counted = ticks.clone();
        let machine = sim.machine("ticker", move |sim| {
            let (ticks, client) = (counted.clone(), Client::new(sim.nodes()));
            async move {
                let _guard = SpawnsOnDrop;
                let ticker = tokio::spawn(async move {
                    let _guard = SpawnsOnDrop;
                    loop {
                        sleep(SECOND).await;
                        client.set("tick", "").await.unwrap();
                        ticks.fetch_add(1, Relaxed);
                    }
                });
                ticker.await.unwrap()
            }
        });
        sleep(SECOND * 3 / 2).await;
        machine.pause();
        sleep(SECOND * 2).await;
        assert_eq!(ticks.load(Relaxed), 1);
        machine.resume();
        sleep(SECOND / 2).await;
        machine.crash();
        sleep(SECOND * 2).await;
        assert_eq!((ticks.load(Relaxed), Arc::strong_count(&ticks)), (2, 2), "the task is dropped");
        machine.restart();
        sleep(SECOND * 3 / 2).await;
        assert_eq!(ticks.load(Relaxed), 3);
    });
}

#[test]
fn the_panic_of_a_detached_task_ends_the_run() {
    let run = calm().try_run(|_| async {
        tokio::spawn(async { panic!("on purpose") });
        pending().await
    });
    assert!(run.unwrap_err().message().starts_with("on purpose"));
    let blocking = calm().try_run(|_| async { tokio::task::spawn_blocking(|| ()).await.unwrap() }).unwrap_err();
    assert!(blocking.message().contains("a thread is not deterministic"), "{blocking}");
}

#[test]
fn select_repeats_with_tokio_unstable_and_is_refused_without() {
    let verdict = catch_unwind(|| {
        calm().run(|sim| async move {
            let mut picks = String::new();
            for _ in 0..64 {
                picks.push(tokio::select! { pick = ready('a') => pick, pick = ready('b') => pick });
            }
            assert!(picks.contains("ab") && picks.contains("ba"));
            sim.client().set("picks", picks).await.unwrap();
        });
    });
    if cfg!(tokio_unstable) {
        verdict.unwrap();
    } else {
        let advice: String = *verdict.unwrap_err().downcast().unwrap();
        assert!(advice.contains("not deterministic"), "{advice}");
    }
}
