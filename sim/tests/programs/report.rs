//! Tests the failure report: the requests that it shows, its replay commands and its files.

use std::{
    collections::BTreeSet,
    io::Read,
    process::Command,
    sync::{Arc, Mutex},
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use matrixkv::client::{Keys, Start, Step, Txn, When};
use matrixkv_sim::testing::{Sim, Test, TestFailure};
use serde_json::Value;

const JOBS: u64 = 30;
const PAUSE: Duration = Duration::from_millis(100);

/// The job that goes missing, and its key in a report.
const LOST: u64 = 7;
const LOST_KEY: &str = r#""jobs/\xff\x00\x00\x00\x00\x00\x00\x00\x07""#;

fn key(job: u64) -> Vec<u8> {
    [&b"jobs/\xff"[..], &job.to_be_bytes()].concat()
}

#[derive(Clone, Copy, PartialEq)]
enum Mishap {
    LostAnswer,
    Crash,
    /// The worker drops the job without any fault.
    Slip,
}

/// Processes the jobs. The bug is that it removes each job from the queue before doing it.
async fn work(sim: Sim, mishap: Mishap, done: Arc<Mutex<BTreeSet<u64>>>) {
    let client = sim.client();
    for job in 0..JOBS {
        let _ = client.set_for("lock", "worker", PAUSE * 20).await;
        let take = Txn::new().when(key(job), When::Present).then(Step::get(key(job))).then(Step::add("taken", 1));
        if job == LOST && mishap == Mishap::LostAnswer {
            assert!(sim.inject("fault = 'lost-answers', share = 1.0, lasts = '1s'").await);
        }
        match client.txn(&take.then(Step::delete(key(job)))).await {
            Ok(taken) if !taken.is_then => continue,
            Ok(_) if job == LOST && mishap == Mishap::Slip => continue,
            Ok(_) if job == LOST => {
                client.set_for("lock", "worker", PAUSE * 20).await.unwrap();
                assert!(sim.inject("fault = 'crash-machine', down = '1s'").await);
                sim.sleep(PAUSE).await;
            }
            Ok(_) => tracing::info!(job, "done"),
            Err(_) => {
                sim.note(format_args!("gave up on <b>job</b> {job}\x1b[2J"));
                // These later writes have unknown outcomes too.
                while client.set_for("lock", "worker", PAUSE * 20).await.is_err() {
                    sim.sleep(PAUSE).await;
                }
                continue;
            }
        }
        done.lock().unwrap().insert(job);
        sim.sleep(PAUSE).await;
    }
}

async fn queue(sim: Sim, mishap: Mishap) {
    let client = sim.client();
    for job in 0..JOBS {
        client.set(key(job), format!("mail {job} {}.", "x".repeat(150))).await.unwrap();
    }
    let mut watch = client.watch(Keys::prefix("jobs/"), Start::Now).await.unwrap();
    let done = Arc::<Mutex<BTreeSet<u64>>>::default();
    let shared = done.clone();
    let worker = sim.machine("worker", move |sim| work(sim, mishap, shared.clone()));
    while watch.event().await.unwrap() != matrixkv::client::Event::Delete(key(JOBS - 1).into()) {}
    worker.join().await;
    let missing = (0..JOBS).find(|job| !done.lock().unwrap().contains(job));
    if let Some(job) = missing {
        // Only `Slip` involves no fault that points to the request, so only its message needs to name the job.
        panic!("{}", if mishap == Mishap::Slip { format!("job {job} is lost") } else { "a job is lost".into() });
    }
}

/// Runs a test that loses a job. Returns the failure, and the report line marked `>` joined with the next line. Asserts
/// that these lines show the request that took the job.
#[track_caller]
fn lose_a_job(mishap: Mishap) -> (TestFailure, String) {
    let test = Test::new().seeds(0..1).faults_for(Duration::ZERO);
    let failure = test.try_run(move |sim| queue(sim, mishap)).unwrap_err();
    let report = failure.to_string();
    println!("{report}");
    let marked: String = report.lines().skip_while(|line| !line.starts_with('>')).take(2).collect();
    let request = format!(r#"if=[{LOST_KEY} exists=true] then=[get {LOST_KEY}, add "taken" by=1, delete {LOST_KEY}]"#);
    assert!(marked.contains(&format!("worker: POST /txn {request}")), "{marked}");
    assert!(marked.contains("branch=then") && marked.contains(&format!("mail 7 {}.", "x".repeat(150))), "{marked}");
    assert!(report.contains(&format!("test: PUT {LOST_KEY} value=\"mail 7")), "the history of the key is missing");
    assert!(report.contains(&format!("test watches: delete {LOST_KEY}")));
    assert!(report.lines().count() < 70);
    (failure, marked)
}

/// Returns the rest of the report line that starts with `label`.
fn entry<'a>(report: &'a str, label: &str) -> Option<&'a str> {
    report.lines().find_map(|line| line.strip_prefix(label)).map(str::trim)
}

fn run_in_page(path: impl AsRef<std::path::Path>) -> Value {
    let page = std::fs::read_to_string(path).unwrap();
    let data = page.split_once("type=\"text/plain\">").unwrap().1.split_once('<').unwrap().0;
    let mut json = String::new();
    flate2::read::GzDecoder::new(&BASE64_STANDARD.decode(data).unwrap()[..]).read_to_string(&mut json).unwrap();
    serde_json::from_str(&json).unwrap()
}

/// `tests/soak/page.sh` opens the page of this test in a browser.
#[test]
fn a_job_is_lost_with_an_answer() {
    let (failure, marked) = lose_a_job(Mishap::LostAnswer);
    let report = failure.to_string();
    assert!(marked.contains("-> 200, which is lost on its way"));
    assert!(report.contains(r"worker notes: gave up on <b>job</b> 7\u{1b}[2J"));
    assert!(report.contains("worker notes: INFO done job=29"));
    let log = std::path::Path::new(entry(&report, "log:").unwrap());
    assert!(
        log.starts_with(std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("matrixkv-sim")),
        "{log:?}"
    );
    let log = std::fs::read_to_string(log).unwrap();
    assert_eq!(log.matches("POST /txn").count() as u64, JOBS);

    let run = run_in_page(failure.page().unwrap());
    let focus = &run["program"][run["focus"][0].as_u64().unwrap() as usize];
    let [request, answer] = [3, 4].map(|field| run["words"][focus[field].as_u64().unwrap() as usize].as_str().unwrap());
    assert!(request.contains(LOST_KEY) && marked.contains(request) && marked.ends_with(answer), "{focus}");
}

#[test]
fn a_job_is_lost_in_a_crash() {
    assert!(lose_a_job(Mishap::Crash).0.to_string().contains("its machine crashed"));
}

#[test]
fn a_job_is_lost_without_a_fault() {
    assert!(lose_a_job(Mishap::Slip).0.to_string().contains("the failure names"));
}

/// This test also runs itself as a child process, with the environment variables that its reports print.
#[test]
fn each_printed_command_repeats_its_run_and_spares_the_files_of_others() {
    let plan = "fault = [{ at = '1s', fault = 'reset' }, { at = '3s', fault = 'lost-answers' }]";
    let failure = Test::new().seeds(5..9).plan(plan).try_run(super::api::writes_for_ever).unwrap_err();
    let first = failure.to_string();
    println!("\n{first}");
    if ["MATRIXKV_SEED", "MATRIXKV_PLAN"].iter().any(|name| std::env::var_os(name).is_some()) {
        return;
    }
    let run = |command: &str| {
        let variables = command.split_once(" cargo test").unwrap().0;
        let script = format!("{variables} \"$0\" each_printed_command --nocapture");
        let output = Command::new("sh").args(["-c", &script]).arg(std::env::current_exe().unwrap()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let timeline = |report: &str| {
        let timed = report.lines().filter(|line| line.contains(" s  "));
        timed.map(String::from).collect::<Vec<_>>()
    };
    let files = || [failure.plan(), failure.page()].map(|path| std::fs::read(path.unwrap()).unwrap());
    let (before, again, shrunk) = (files(), entry(&first, "again:").unwrap(), entry(&first, "shrunk:").unwrap());

    let whole = run(again);
    assert_eq!((entry(&whole, "again:"), entry(&whole, "shrunk:")), (Some(again), None), "{whole}");
    assert!(whole.contains("fault reset") && !first.contains("fault reset"), "{whole}");
    assert_eq!(run_in_page(entry(&whole, "page:").unwrap())["command"], again);

    let replayed = run(shrunk);
    assert_eq!((entry(&replayed, "again:"), entry(&replayed, "shrunk:")), (Some(shrunk), None), "{replayed}");
    assert_eq!(timeline(&replayed), timeline(&first));

    // A range of seeds starts a search, with either the test's own faults or those of a plan file.
    let plan_of_whole = format!("MATRIXKV_PLAN='{}'", entry(&whole, "plan:").unwrap());
    for variable in ["", &plan_of_whole] {
        let searched = run(&format!("MATRIXKV_SEED=6..9 {variable} cargo test"));
        assert!(searched.contains("1 of its 2 planned faults are left"), "{searched}");
        let again = entry(&searched, "again:").unwrap();
        assert_eq!(again.contains("MATRIXKV_PLAN"), !variable.is_empty(), "{again}");
        assert!(run(again).contains("fault reset"));
        assert_eq!(timeline(&run(entry(&searched, "shrunk:").unwrap())), timeline(&searched));
    }
    assert!(files() == before, "a later run has overwritten the shrunk plan or its page");
}
