//! `ctl verify` without a file: starts a scrub on all nodes, and waits for the result.

use std::time::Duration;

use indicatif::{BinaryBytes, ProgressBar, ProgressStyle};
use matrixkv_client::{
    Client,
    api::{
        status::Status,
        verify::{Compared, ScrubState, Verified, VerifiedStore, Verify},
    },
};
use matrixkv_env::Platform;

use super::{CommandStatus, decode, operate::report_error, require_ok};
use crate::out::{self, print_line};

const VERIFICATION_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long to keep waiting for repairs that make no progress.
const REPAIR_PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to keep retrying the comparison of a lagging replica.
const LAGGING_REPLICA_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) async fn verify(env: &Platform, client: &Client<Platform>, delete_lost: bool) -> CommandStatus {
    let verified =
        async { retry_skipped_comparisons(env, client, run_verification(env, client, delete_lost).await?).await };
    match verified.await.map(|verified| print_verification_report(&verified)) {
        Ok(CommandStatus::Done) => {
            check_shards_fully_replicated(client).await.unwrap_or_else(|exit_status| exit_status)
        }
        Ok(exit_status) | Err(exit_status) => exit_status,
    }
}

/// Fails the verification if any shard lacks replicas. A node that is being rebuilt has no data to read, so its scrub
/// would pass trivially.
async fn check_shards_fully_replicated(client: &Client<Platform>) -> Result<CommandStatus, CommandStatus> {
    let response = require_ok(client.request("GET", "/status", None, &[]).await)?;
    let status: Status = decode(&response.body).map_err(|error| report_error(&error))?;
    let lacking = status.shards_unavailable + if status.stores >= status.replicas { status.shards_short } else { 0 };
    if lacking == 0 {
        return Ok(CommandStatus::Done);
    }
    eprintln!("matrixkv: {lacking} shards lack replicas in service, so not all copies were compared; see `ctl status`");
    Ok(CommandStatus::Failed)
}

async fn run_verification(
    env: &Platform,
    client: &Client<Platform>,
    delete_lost: bool,
) -> Result<Verified, CommandStatus> {
    start_or_poll_verification(client, Some(Verify::default())).await?;
    // Stop waiting for a store once all its remaining corruption is in keys that cannot be repaired. Its report lists
    // only a limited number of such keys, so if there are more, the wait ends by timeout.
    let is_settled = |store: &VerifiedStore| store.damaged == store.lost_keys.len() as u64;
    let verified = wait_for_verification(env, client, is_settled).await?;
    if !delete_lost || verified.stores.iter().all(|store| store.lost_keys.is_empty()) {
        return Ok(verified);
    }
    if !out::is_json_output() {
        lost_keys(&verified).into_iter().for_each(|key| print_line!("deleting {key}"));
    }
    start_or_poll_verification(client, Some(Verify { delete_lost })).await?;
    wait_for_verification(env, client, |store| store.damaged == 0).await
}

/// Repeats the comparison of each shard's replicas until every shard has been compared in at least one response. In a
/// busy cluster, each response may skip a different shard.
async fn retry_skipped_comparisons(
    env: &Platform,
    client: &Client<Platform>,
    mut verified: Verified,
) -> Result<Verified, CommandStatus> {
    let until = env.now() + LAGGING_REPLICA_TIMEOUT;
    while let Some(earlier) = verified.replicas.as_ref().filter(|found| !found.undecided.is_empty()) {
        if env.now() >= until || !all_stores_done(&verified) {
            break;
        }
        env.sleep(VERIFICATION_POLL_INTERVAL).await;
        let mut again = start_or_poll_verification(client, None).await?;
        let has_all = all_stores_done(&again);
        if let Some(later) = again.replicas.as_mut().filter(|_| has_all) {
            merge_comparisons(later, earlier);
            verified = again;
        }
    }
    Ok(verified)
}

fn all_stores_done(verified: &Verified) -> bool {
    verified.stores.iter().all(|store| store.state == ScrubState::Done)
}

/// Merges the result of an `earlier` comparison of replicas into `later`. A shard stays undecided only if neither
/// comparison could decide whether its replicas are equal. It counts as different if either comparison found a
/// difference.
fn merge_comparisons(later: &mut Compared, earlier: &Compared) {
    let shards = later.equal + later.different.len() + later.undecided.len();
    later.undecided.retain(|shard| earlier.undecided.contains(shard));
    later.different.extend(&earlier.different);
    later.different.sort_unstable();
    later.different.dedup();
    later.equal = shards.saturating_sub(later.different.len() + later.undecided.len());
}

/// Sends `request` to `POST /verify`, or fetches the progress if it is `None`.
async fn start_or_poll_verification(
    client: &Client<Platform>,
    request: Option<Verify>,
) -> Result<Verified, CommandStatus> {
    let body = request
        .as_ref()
        .map(|request| serde_json::to_vec(request).expect("API types serialize to JSON"))
        .unwrap_or_default();
    let response = client.request(if request.is_some() { "POST" } else { "GET" }, "/verify", None, &body).await;
    decode(&require_ok(response)?.body).map_err(|error| report_error(&error))
}

/// Polls until no store is scrubbing, and either all stores satisfy `is_settled` or repairs stop making progress.
async fn wait_for_verification(
    env: &Platform,
    client: &Client<Platform>,
    is_settled: fn(&VerifiedStore) -> bool,
) -> Result<Verified, CommandStatus> {
    let style = ProgressStyle::with_template("verifying {wide_bar} {bytes}/{total_bytes} ({eta} left)");
    let bar = ProgressBar::new(0).with_style(style.expect("the progress bar template is valid"));
    let mut progress = (Vec::new(), env.now());
    loop {
        let verified = start_or_poll_verification(client, None).await.inspect_err(|_| bar.finish_and_clear())?;
        bar.set_length(verified.stores.iter().map(|store| store.bytes_total).sum());
        bar.set_position(verified.stores.iter().map(|store| store.bytes_read.min(store.bytes_total)).sum());
        let counts: Vec<_> = verified.stores.iter().map(|store| (store.bytes_read, store.damaged)).collect();
        if counts != progress.0 {
            progress = (counts, env.now());
        }
        let is_over = verified.stores.iter().all(is_settled) || env.now().since(progress.1) > REPAIR_PROGRESS_TIMEOUT;
        if verified.replicas.is_some() && is_over {
            bar.finish_and_clear();
            return Ok(verified);
        }
        env.sleep(VERIFICATION_POLL_INTERVAL).await;
    }
}

fn lost_keys(verified: &Verified) -> std::collections::BTreeSet<&String> {
    verified.stores.iter().flat_map(|store| &store.lost_keys).collect()
}

fn print_verification_report(verified: &Verified) -> CommandStatus {
    let Compared { equal, different, undecided } =
        verified.replicas.as_ref().expect("replicas are compared once all stores have finished scrubbing");
    let is_healthy =
        |store: &VerifiedStore| store.state == ScrubState::Done && store.damaged == 0 && store.miscounted.is_empty();
    let is_healthy = verified.stores.iter().all(is_healthy) && different.is_empty() && undecided.is_empty();
    if out::is_json_output() {
        out::print(serde_json::to_string(verified).expect("API types serialize to JSON"));
    } else {
        verified
            .stores
            .iter()
            .for_each(|store| print_line!("{} (store-{}): {}", store.name, store.store_id, describe_store(store)));
        lost_keys(verified).into_iter().for_each(|key| print_line!("damaged on all replicas: {key}"));
        print_line!("the replicas of {equal} shards are equal");
        different
            .iter()
            .for_each(|shard| print_line!("the replicas of shard {shard} differ; this is a bug, please report it"));
        for shard in undecided {
            print_line!(
                "a replica of shard {shard} was not compared: it lags too far, has no data, or does not answer"
            );
        }
    }
    if is_healthy { CommandStatus::Done } else { CommandStatus::Failed }
}

fn describe_store(store: &VerifiedStore) -> String {
    let mut line = match (store.state, &store.damaged_file) {
        (_, Some(reason)) => format!("a file is damaged: {}", reason.escape_debug()),
        (ScrubState::Silent, _) => return "does not answer".into(),
        (ScrubState::Idle | ScrubState::Reading, _) => "has restarted before it read all data; verify again".into(),
        (ScrubState::Done, _) => format!("{} read", BinaryBytes(store.bytes_read)),
    };
    line += &format!(", {} values repaired since its start, {} still damaged", store.repaired, store.damaged);
    for shard in &store.miscounted {
        line += &format!("; its replica of shard {shard} is wrong, and is replaced");
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_undecided_only_if_it_was_never_compared() {
        let earlier = Compared { equal: 2, different: vec![1], undecided: vec![2, 3] };
        let mut later = Compared { equal: 2, different: vec![], undecided: vec![1, 3, 4] };
        merge_comparisons(&mut later, &earlier);
        assert_eq!((later.equal, later.different, later.undecided), (3, vec![1], vec![3]));
    }
}
