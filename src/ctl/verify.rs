//! `ctl verify FILE`: reads every key of a file through each node in turn, and compares the values.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::{Result, bail, ensure};
use matrixkv_backup::{Pairs, Rescued, RetryOptions, TargetClock};
use matrixkv_client::{
    api::keys::Read,
    http::{Answer, format_error_response, host_of, send_to_node},
    tool::ToolClient,
};
use matrixkv_env::Platform;

use super::{CommandStatus, path_for_get_request, progress};
use crate::out::print_line;

/// The delay before a failed read is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The maximum number of differences that are printed per node.
const DIFFERENCES_SHOWN_MAX: usize = 20;

pub(super) async fn verify(
    env: &Platform,
    nodes: &[String],
    mut pairs: Pairs,
    RetryOptions { in_flight, give_up }: RetryOptions,
) -> CommandStatus {
    if !Rescued::take(&mut pairs).is_empty() {
        eprintln!("matrixkv: the keyspaces of etcd's API are not compared, since a load changes their rows");
    }
    let clock = match TargetClock::for_pairs(&ToolClient::new(env, nodes, give_up), &pairs).await {
        Ok(clock) => clock,
        Err(error) => return progress::failed(&error),
    };
    let mut all_equal = true;
    for node in nodes {
        let began = env.now();
        let ended = pairs.extract_if(.., |_, entry| !clock.shorten(entry, began)).count();
        if ended > 0 {
            print_line!("{ended} keys are not compared, since their TTL has ended");
        }
        let values = pairs.iter().map(|(key, entry)| (key.clone(), entry.value.clone())).collect();
        let differences = verify_on_node(env, node, values, in_flight, give_up).await;
        let took = env.now().since(began);
        let node = host_of(node);
        print_line!(
            "{node}: {} of {} keys are as in the file ({took:.1?})",
            pairs.len() - differences.len(),
            pairs.len()
        );
        differences.iter().take(DIFFERENCES_SHOWN_MAX).for_each(|what| eprintln!("  {what}"));
        all_equal &= differences.is_empty();
    }
    if all_equal { CommandStatus::Done } else { CommandStatus::Failed }
}

/// Reads all `pairs` through `node`, and returns a sorted description of each mismatch or failed read.
async fn verify_on_node(
    env: &Platform,
    node: &str,
    pairs: Vec<(Vec<u8>, Vec<u8>)>,
    in_flight: usize,
    give_up: Duration,
) -> Vec<String> {
    let bar = progress::new_progress_bar(pairs.len(), "verifying");
    let work = Arc::new(Mutex::new(pairs.into_iter()));
    let differences = Arc::new(Mutex::new(Vec::new()));
    let (done, mut finished) = tokio::sync::mpsc::channel::<()>(1);
    for _ in 0..in_flight {
        let env = env.clone();
        let node = node.to_owned();
        let work = work.clone();
        let differences = differences.clone();
        let bar = bar.clone();
        let done = done.clone();
        env.clone().spawn("verify", async move {
            let mut connection = None;
            loop {
                let next = work.lock().expect("lock poisoned").next();
                let Some((key, value)) = next else { break };
                if let Err(what) = read_back(&env, &node, &mut connection, &key, &value, give_up).await {
                    differences.lock().expect("lock poisoned").push(format!("{what:#}"));
                }
                bar.inc(1);
            }
            drop(done);
        });
    }
    drop(done);
    // `recv` returns once every worker has dropped its sender.
    let _ = finished.recv().await;
    bar.finish_and_clear();
    let mut differences = std::mem::take(&mut *differences.lock().expect("lock poisoned"));
    differences.sort();
    differences
}

async fn read_back(
    env: &Platform,
    node: &str,
    connection: &mut Option<matrixkv_client::http::Connection>,
    key: &[u8],
    value: &[u8],
    give_up: Duration,
) -> Result<()> {
    let deadline = env.now() + give_up;
    let name = String::from_utf8_lossy(key);
    let text = str::from_utf8(key).ok().zip(str::from_utf8(value).ok());
    // Use `/kv` if the key or value is not UTF-8, since the JSON of `/get` only carries text.
    let path = text.map_or_else(|| matrixkv_client::key_path(key), |(key, _)| path_for_get_request(key));
    loop {
        let message = match send_to_node(env, connection, node, "GET", &path, None, &[]).await {
            Ok(Answer { status: 200, body, .. }) => {
                return match text {
                    Some((key, value)) => verify_stored_value(key, value, &body),
                    None if body == value => Ok(()),
                    None => bail!("{name:?}: differs from the value in the file"),
                };
            }
            Ok(Answer { status, body, .. }) if status != 503 => {
                bail!("{name:?}: {}", format_error_response(status, &body));
            }
            Ok(Answer { status, body, .. }) => format_error_response(status, &body),
            Err(error) => error.to_string(),
        };
        ensure!(env.now() < deadline, "{name:?}: {message}");
        env.sleep(RETRY_DELAY).await;
    }
}

fn verify_stored_value(key: &str, value: &str, body: &[u8]) -> Result<()> {
    match serde_json::from_slice::<Read>(body) {
        Ok(read) if read.value_base64.is_some() => bail!("{key:?}: is not UTF-8, and {value:?} in the file"),
        Ok(read) if read.found && read.value == value => Ok(()),
        Ok(read) if read.found => bail!("{key:?}: is {:?}, and {value:?} in the file", read.value),
        Ok(_) => bail!("{key:?}: is missing"),
        Err(error) => bail!("{key:?}: invalid response: {error}"),
    }
}
