//! `ctl load`: writes the key-value pairs of a file, using all given nodes.

use std::time::Duration;

use matrixkv_backup::{self as backup, LoadStats, Pairs, RetryOptions};
use matrixkv_env::Platform;

use super::{CommandStatus, progress};
use crate::out::print_line;

/// The maximum number of rejected writes that are printed.
const REJECTIONS_SHOWN_MAX: usize = 20;

/// The hint that is printed when keys are skipped because their TTL has expired.
pub(super) const KEEP_TTLS_HINT: &str = "--keep-ttls gives each key the TTL that it had left when it was saved";

pub(super) async fn load(
    env: &Platform,
    nodes: &[String],
    mut pairs: Pairs,
    keep_ttls: bool,
    retry: RetryOptions,
) -> CommandStatus {
    if keep_ttls {
        for entry in pairs.values_mut() {
            entry.stamp = None;
        }
    }
    let keyspaces = backup::Rescued::take(&mut pairs);
    let total = pairs.len();
    let plain = async {
        let bar = progress::new_progress_bar(total, "loading");
        let began = env.now();
        let stats =
            backup::load(env, nodes, pairs, retry, LoadStats::default(), progress::progress_callback(&bar)).await;
        bar.finish_and_clear();
        print_load_summary(&stats, total, env.now().since(began))
    };
    let (exit_status, outcomes) = keyspaces.load_after(env, nodes, retry, plain).await;
    if outcomes.iter().any(Result::is_ok) {
        eprintln!(
            "matrixkv: warning: a keyspace has only the keys that were in this file. If other files have more of them, \
             save what clients have written since with `ctl backup`, run `ctl etcd delete`, join the files with `cat`, and \
             load the result"
        );
    }
    let keyspaces_status = print_keyspace_load_outcomes(outcomes);
    if exit_status == CommandStatus::Done { keyspaces_status } else { exit_status }
}

/// Prints a summary of a load of `total` keys. The command succeeds only if every unexpired key was written.
pub(super) fn print_load_summary(stats: &LoadStats, total: usize, elapsed: Duration) -> CommandStatus {
    if stats.ended > 0 {
        print_line!("{} of {total} keys are skipped, since their TTL has ended; {KEEP_TTLS_HINT}", stats.ended);
    }
    if stats.has_kept_ttls {
        eprintln!(
            "matrixkv: warning: each key gets the TTL that it had left in the file, since some nodes run an older build or \
             hold the upgrade open"
        );
    }
    let total = total - stats.ended as usize;
    let rate = stats.done as f64 / elapsed.as_secs_f64().max(0.001);
    print_line!(
        "{} of {total} keys are in after {elapsed:.1?} ({rate:.0} a second); refused for good {}, tried again {}, repeated \
         after an unknown outcome {}",
        stats.done,
        stats.refused.len(),
        stats.tried_again,
        stats.repeated
    );
    stats.refused.iter().take(REJECTIONS_SHOWN_MAX).for_each(|reason| eprintln!("  {reason}"));
    if stats.unknown > 0 {
        eprintln!("matrixkv: the writes of {} keys have an unknown outcome, and may still take effect", stats.unknown);
    }
    if stats.done == total as u64 { CommandStatus::Done } else { CommandStatus::Failed }
}

/// Prints the outcome of loading each etcd keyspace. The command fails if any outcome is an error.
pub(super) fn print_keyspace_load_outcomes(outcomes: Vec<backup::Result<String>>) -> CommandStatus {
    let mut exit_status = CommandStatus::Done;
    for outcome in outcomes {
        match outcome {
            Ok(done) => print_line!("{done}"),
            Err(error) => exit_status = progress::failed(&error),
        }
    }
    exit_status
}
