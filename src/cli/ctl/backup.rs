//! `ctl backup`: copies the cluster into a folder.

use std::path::Path;

use super::{End, file};
use crate::{
    backup::{Copied, Moments, Pace, Progress, back_up},
    cli::out::print_line,
    env::Env,
    http::export::BYTES_MAX,
};

/// Copies the cluster into `folder`, at most `rate` megabytes a second.
pub(super) async fn backup<E: Env>(
    env: &E,
    nodes: &[String],
    folder: &Path,
    rate: Option<u64>,
    per_shard: bool,
) -> End {
    let (bar, began) = (file::spinner("copying"), env.now());
    let on_progress = |progress: Progress<'_>| match progress {
        Progress::File(backup) => {
            bar.set_message(format!("{} keys of {} shards are copied", backup.rows, backup.shards()));
            bar.tick();
        }
        Progress::Note(note) => bar.suspend(|| eprintln!("matrixkv: {note}")),
    };
    let moments = if per_shard { Moments::PerShard } else { Moments::One };
    let copied = back_up(env, nodes, folder, Pace { rate, page_bytes: BYTES_MAX }, moments, on_progress).await;
    bar.finish_and_clear();
    match copied {
        Ok(Copied { backup, bytes }) => {
            backup.gaps().iter().for_each(|gap| eprintln!("matrixkv: {gap}"));
            let (took, bytes) = (env.now().since(began), indicatif::BinaryBytes(bytes));
            let (rows, shards) = (backup.rows, backup.shards());
            print_line!("{rows} keys of {shards} shards are in {} ({bytes} in {took:.1?})", folder.display());
            End::Done
        }
        Err(why) => {
            eprintln!("matrixkv: {why}");
            End::NotDone
        }
    }
}
