//! Tests the API for users' tests: fault injection, machines, reports, and the rejection of invalid tests.

use std::{
    assert_matches,
    panic::catch_unwind,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use matrixkv::client::Failure;
use matrixkv_sim::testing::{Sim, Test};

const SECOND: Duration = Duration::from_secs(1);

fn calm() -> Test {
    Test::new().seeds(0..2).faults_for(Duration::ZERO)
}

/// Returns the message with which `test` panics.
fn refusal(test: fn()) -> String {
    *catch_unwind(test).expect_err("it has a verdict").downcast().unwrap()
}

#[test]
fn a_lost_answer_hides_a_write_that_happened() {
    calm().run(|sim| async move {
        assert!(sim.inject("lost-answers").await);
        assert_matches!(sim.client().set("key", "value").await, Err(Failure::Unknown(_)));
        sim.heal().await;
        assert_eq!(sim.client().get("key").await.unwrap().unwrap().value, "value");
    });
}

#[test]
fn a_fault_finds_the_leader_of_a_key() {
    calm().run(|sim| async move {
        let is_leader = async |node: &String| {
            let client = matrixkv::client::Client::with_env(sim.env(), [node]);
            let answer = client.request("GET", "/shards?local=true", None, b"").await.ok()?;
            let view: serde_json::Value = serde_json::from_slice(&answer.body).unwrap();
            let replicas = view["shards"][0]["replicas"].as_array().unwrap().clone();
            Some(replicas.iter().any(|replica| replica["role"] == "L" && replica["store-id"] == view["store-id"]))
        };
        let mut expected = Vec::new();
        for node in sim.nodes() {
            expected.push(!is_leader(&node).await.unwrap());
        }
        assert!(sim.inject("fault = 'kill', node = 'leader of key any', down = '1m'").await);
        for (node, is_up) in sim.nodes().iter().zip(&expected) {
            assert_eq!(is_leader(node).await.is_some(), *is_up, "{node}");
        }
        let dead = expected.iter().position(|is_up| !is_up).unwrap();
        assert!(!sim.inject(&format!("fault = 'kill'\nnode = {dead}")).await, "it is down already");
    });
}

#[test]
fn a_machine_pauses_crashes_and_starts_again() {
    calm().run(|sim| async move {
        let counts = Arc::new([AtomicU64::new(0), AtomicU64::new(0)]);
        let counted = counts.clone();
        let machine = sim.machine("ticker", move |sim| {
            let counts = counted.clone();
            async move {
                counts[0].fetch_add(1, Relaxed);
                for _ in 0..3 {
                    sim.sleep(SECOND).await;
                    counts[1].fetch_add(1, Relaxed);
                }
            }
        });
        let starts_and_ticks = || [counts[0].load(Relaxed), counts[1].load(Relaxed)];
        sim.sleep(SECOND * 3 / 2).await;
        machine.pause();
        sim.sleep(SECOND * 10).await;
        machine.crash();
        sim.sleep(SECOND * 10).await;
        assert_eq!(starts_and_ticks(), [1, 1]);
        machine.restart();
        machine.join().await;
        assert_eq!(starts_and_ticks(), [2, 4]);
    });
}

pub async fn writes_for_ever(sim: Sim) {
    while !sim.is_healed() {
        sim.client().set("a <b>", "1").await.unwrap();
        sim.sleep(SECOND / 2).await;
    }
}

/// This test also runs itself as a child process, with the environment variables that its report prints.
#[test]
fn a_failure_is_shrunk_drawn_and_replayed() {
    let plan = "fault = [{ at = '1s', fault = 'reset' }, { at = '3s', fault = 'lost-answers' }]";
    let failure = Test::new().seeds(5..9).plan(plan).try_run(writes_for_ever).unwrap_err();
    let report = failure.to_string();
    println!("{report}");
    assert_eq!(failure.seed(), 5);
    assert!(failure.message().contains("api.rs") && failure.page().unwrap().is_file());
    assert!(report.contains(r#"test: PUT "a <b>" value="1""#) && report.contains("-> 200, which is lost on its way"));
    if ["MATRIXKV_SEED", "MATRIXKV_PLAN"].iter().any(|name| std::env::var_os(name).is_some()) {
        return;
    }
    assert_matches!(failure.faults(), [only] if only.starts_with("lost-answers"));
    let replay = |name, value: &std::ffi::OsStr| {
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.args(["a_failure_is_shrunk", "--nocapture"]).env(name, value).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let moment_and_message = report.lines().next().unwrap().strip_prefix("seed 5").unwrap();
    assert!(replay("MATRIXKV_PLAN", failure.plan().unwrap().as_os_str()).contains(moment_and_message));
    assert!(report.contains("MATRIXKV_SEED=5 cargo test"));
    assert!(replay("MATRIXKV_SEED", "5".as_ref()).contains("2 of its 2 planned faults"));
}

#[test]
fn mistakes_of_a_test_are_explained() {
    let socket = calm().try_run(|_| async { drop(tokio::net::TcpListener::bind("127.0.0.1:0").await) }).unwrap_err();
    assert!(socket.message().contains("sockets do not exist in a simulation"), "{socket}");
    let thread = calm().try_run(|_| async { drop(std::thread::spawn(|| ())) }).unwrap_err();
    assert!(thread.message().contains("a thread is not deterministic"), "{thread}");
    let endless = calm().time_limit(SECOND).try_run(|_| std::future::pending()).unwrap_err();
    assert!(endless.message().contains("`time_limit`"), "{endless}");
    let unknown = calm().try_run(|sim| async move { _ = sim.inject("flood").await }).unwrap_err();
    assert!(unknown.message().contains("the kinds are"), "{unknown}");

    static RUNS: AtomicU64 = AtomicU64::new(0);
    let with_static = || {
        calm().run(|sim| async move { sim.client().set("run", RUNS.fetch_add(1, Relaxed).to_string()).await.unwrap() })
    };
    assert!(refusal(with_static).contains("not deterministic"));
    assert!(refusal(|| Test::new().seeds(0..2).run(|_| async {})).contains("before its first fault"));
    assert!(
        refusal(|| Test::new().plan("fault = [{ fault = 'kill' }]").run(|_| async {})).contains("at: it is missing")
    );
}

#[test]
fn the_manual_shows_the_example_that_runs() {
    let example = include_str!("visits.rs");
    assert!(include_str!("../../../docs/testing/your-program.md").contains(example.split_once("\n\n").unwrap().1));
}
