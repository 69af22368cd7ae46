//! Runs a user's command against a cluster under faults. The command is the only client, and its exit status is the
//! verdict.

#![allow(clippy::disallowed_methods, reason = "real processes at the edge")]

use std::{
    ffi::OsString,
    process::ExitStatus,
    sync::{Arc, Mutex},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;

use super::{
    Finished, Options, client_proxies::ClientProxies, cluster::ProcessCluster, control, interruption, nemesis::Tasks,
    places::nested_cargo, report, traffic::Traffic, warn, with_cluster,
};
use crate::{
    check::Invariant,
    cluster::Cluster,
    fault::{CutAll, Fault, LostAnswers},
    interrupt,
    knobs::Knobs,
    orders::{Orders, wait_until_replicated},
    plan::{Plan, Profile, Timed},
    record::lock,
    run::is_quick_build,
    world::ClientLinks,
};

/// Duration of the fixed faults at the start of the default plan.
const OPENING: Duration = Duration::from_secs(10);

/// Fraction of responses that are dropped after the opening faults. A retry bug shows only if the response to a
/// particular write is lost, and a slow program sends few such writes during a short fault.
const STEADY_LOSS: f64 = 0.3;

/// How long an interrupted command may take to clean up.
const GRACE: Duration = Duration::from_secs(5);

/// Returns a fault plan of duration `lasts` for a user's command. Without a `profile`, the plan opens with lost
/// responses followed by an outage, so that even a short run sees every outcome of a write. The command starts during
/// the first of these faults. After the opening, some responses are lost until the end.
pub fn plan_for_command(knobs: &Knobs, lasts: Duration, profile: Option<&Profile>) -> Plan {
    if let Some(profile) = profile {
        return Plan::draw_for_program(knobs, lasts, profile);
    }
    let drawn = Plan::draw_for_program(knobs, lasts.saturating_sub(OPENING), &Profile::program());
    let faults = drawn.faults.iter().map(|timed| timed.later(OPENING)).collect();
    let secs = Duration::from_secs;
    let mut plan = Plan { faults, heal_at: lasts, end_at: lasts, ..drawn }
        .with(secs(0), LostAnswers { share: 0.5, lasts: secs(3) })
        .with(secs(4), CutAll { lasts: secs(5) })
        .with(OPENING, LostAnswers { share: STEADY_LOSS, lasts: lasts.saturating_sub(OPENING) });
    plan.faults.retain(|timed| timed.at < lasts);
    plan
}

/// Runs `command` until it exits. Progress goes to standard error, because standard output belongs to the command.
pub fn run_command(options: &Options, command: &[OsString]) -> Result<Finished, String> {
    let traffic = Arc::new(Mutex::new(Traffic::new(options.folder.join("dropped-answers.log"))));
    let (cluster, status) = with_cluster(options, warn, async |cluster| {
        let proxies = ClientProxies::new(cluster, traffic.clone(), &options.folder)?;
        course(cluster, options, command, &proxies).await
    })?;
    // A signal to the whole process group may kill the command before the run notices the interrupt.
    if let Some(status) = status.filter(|status| !status.success() && !interrupt::is_interrupted()) {
        let message = format!("{} ended with {status}", command[0].display());
        cluster.record().violation(Invariant::Program, cluster.now(), message);
    }
    let never_worked = lock(&traffic).never_worked();
    Ok(Finished::new(report(&cluster, options), never_worked, ""))
}

/// Starts the cluster and runs the command. Returns its exit status, or `None` if the run is interrupted.
async fn course(
    cluster: &ProcessCluster,
    options: &Options,
    command: &[OsString],
    proxies: &ClientProxies,
) -> Result<Option<ExitStatus>, String> {
    let plan = &options.plan;
    let (mut nodes, mut redis, mut etcd) = (Vec::new(), Vec::new(), Vec::new());
    for node in 0..cluster.knobs().nodes {
        nodes.push(proxies.open_http(node).await?);
        redis.push(proxies.open_redis(node).await?);
        etcd.push(proxies.open_etcd(node).await?);
    }
    cluster.begin_plan();
    cluster.begin().await?;
    tokio::select! {
        biased;
        _ = interruption() => return Ok(None),
        whole = wait_until_replicated(cluster) => whole?,
    }
    *cluster.client_links() = Some(ClientLinks::default());
    let (orders, obey) = Orders::start::<Tasks>(cluster, plan);
    wait_for_opening(cluster, plan).await;
    // The command may be cargo, or start it.
    let mut process =
        if is_quick_build() { nested_cargo(command[0].as_ref()).into() } else { Command::new(&command[0]) };
    process.args(&command[1..]).kill_on_drop(true).envs([options.software.mark(cluster.seed())]);
    process.env("MATRIXKV_NODES", nodes.join(",")).env("MATRIXKV_REDIS", redis.join(","));
    process.env("MATRIXKV_ETCD", etcd.join(","));
    // These nodes have neither TLS nor users, so the caller's credentials are those of another cluster.
    for variable in ["MATRIXKV_CA", "MATRIXKV_CERT", "MATRIXKV_KEY", "MATRIXKV_TOKEN"] {
        process.env_remove(variable);
    }
    process.env("MATRIXKV_CHAOS", control::open(orders).await?);
    let named = |error| format!("cannot run {}: {error}", command[0].display());
    let mut child = process.spawn().map_err(named)?;
    let signal = tokio::select! {
        biased;
        signal = interruption() => signal,
        status = child.wait() => return status.map(Some).map_err(named),
        () = obey => unreachable!("the orders never end"),
    };
    // Do not forward SIGINT. The terminal has already sent Ctrl-C to the command, and a second one would abort its
    // cleanup.
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id as i32)).filter(|_| signal != Signal::INT) {
        let _ = kill_process(pid, signal);
    }
    let _ = tokio::time::timeout(GRACE, child.wait()).await;
    Ok(None)
}

/// Waits until responses are being dropped, if the plan opens with that fault. Otherwise a quick command could exit
/// before the fault's task runs.
async fn wait_for_opening(cluster: &ProcessCluster, plan: &Plan) {
    let is_opening = |timed: &&Timed| timed.at.is_zero() && matches!(timed.fault, Fault::LostAnswers(_));
    let Some(name) = plan.faults.iter().find(is_opening).map(|timed| timed.fault.name()) else { return };
    while cluster.record().faults(name) + cluster.record().skips(name) == 0 {
        cluster.sleep(Duration::from_millis(1)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_plan_loses_answers_in_each_second_after_its_opening() {
        for seed in 0..20 {
            let plan = plan_for_command(&Knobs::draw_for_program(seed), Duration::from_secs(35), None);
            for moment in (10..35).map(Duration::from_secs) {
                let loses = |timed: &Timed| {
                    matches!(timed.fault, Fault::LostAnswers(_))
                        && (timed.at..timed.at + timed.fault.lasts()).contains(&moment)
                };
                assert!(plan.faults.iter().any(loses), "seed {seed}, at {moment:?}");
            }
        }
    }
}
