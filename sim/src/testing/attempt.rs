//! One run of a user's test.

use std::{
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::{LocalBoxFuture, select};
use madsim::time::timeout;
use tokio::sync::Notify;

use super::{
    env::Shared,
    notes,
    sim::{Sim, start_machine},
};
use crate::{
    check::{Invariant, Violation},
    minimise::Case,
    nemesis::Tasks,
    orders::{Orders, wait_until_replicated},
    plan::Plan,
    record::Transcript,
    run::{Options, Report, run_simulation, start_nodes},
    show,
    world::World,
};

/// The closure of a test.
pub(super) type Program = Arc<dyn Fn(Sim) -> LocalBoxFuture<'static, ()> + Send + Sync>;

/// The invariants that apply to a user's test. The others rely on the simulator's own clients and administrators.
const JUDGED: [Invariant; 3] = [Invariant::Panic, Invariant::Stopped, Invariant::Program];

/// Runs `program` with the knobs and plan of `case`. If `recording` is set, the report includes the data for a page.
pub(super) fn attempt(program: &Program, case: &Case, time_limit: Duration, recording: bool) -> Report {
    let (transcript, machines) = (Transcript::new(recording), Arc::<Mutex<Vec<String>>>::default());
    let given = (program.clone(), case.plan.clone(), transcript.clone(), machines.clone());
    let course = async move |world: World| {
        let (program, plan, transcript, machines) = given;
        let _listening = notes::listen(&world, &transcript);
        let shared = Arc::new(Shared { world: world.clone(), transcript, end: Notify::new() });
        if let Err(why) = drive(shared, program, &plan, time_limit).await {
            world.record().violation(Invariant::Program, world.now(), why);
        }
        let end = world.now();
        *machines.lock().expect("no holder panics") = world.end_machines();
        world.abandon().await;
        end
    };
    let options = Options { recording, ..Options::of_plan(case.knobs.clone(), case.plan.clone()) };
    let mut report = run_simulation(options, course);
    report.violations.retain(|violation| JUDGED.contains(&violation.invariant));
    report.violations.iter_mut().for_each(explain);
    if let Some(recorded) = &mut report.recorded {
        recorded.program = transcript.take(std::mem::take(&mut *machines.lock().expect("no holder panics")));
    }
    report
}

async fn drive(shared: Arc<Shared>, program: Program, plan: &Plan, time_limit: Duration) -> Result<(), String> {
    let world = &shared.world;
    start_nodes(world);
    wait_until_replicated(world).await?;
    let (orders, obey) = Orders::start::<Tasks>(world, plan);
    let ending = shared.clone();
    let test = move |sim| {
        let (test, shared) = (program(sim), ending.clone());
        async move {
            test.await;
            shared.end.notify_one();
        }
    };
    start_machine((shared.clone(), orders, world.now()), "test", test);
    let limit = plan.heal_at + time_limit;
    timeout(limit, select(pin!(shared.end.notified()), pin!(obey))).await.map(drop).map_err(|_| {
        let after = show::time(time_limit);
        format!("the test still runs {after} after the time of its faults; if it needs longer, set `time_limit`")
    })
}

/// Appends advice to the message of a failure that a limitation of the simulator caused.
fn explain(violation: &mut Violation) {
    let has = |words: &str| violation.message.contains(words);
    let remedy = if has("Tokio 1.x") {
        "tokio's sockets do not exist in a simulation: give `Client::new` the addresses of `sim.nodes()`, and replace \
         other servers with fakes"
    } else if has("failed to spawn thread") || has("/sys/thread/") {
        "a thread is not deterministic: use `sim.machine` or `tokio::spawn`, and no `spawn_blocking` or `tokio::fs`"
    } else if has("loops without waiting") {
        "simulated time passes only while all tasks wait: put `sim.sleep` into the loop, and hold no lock across `await`"
    } else {
        return;
    };
    violation.message = format!("{}\n{remedy}", violation.message);
}
