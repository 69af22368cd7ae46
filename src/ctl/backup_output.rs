//! Prints what the backup and restore commands report.

use std::{path::Path, sync::Mutex};

use indicatif::{BinaryBytes, ProgressBar};
use matrixkv_backup::{Backup, BackupSize, Context, Event, Preview, Repository, Result};
use matrixkv_base::{mutex::lock, text::printable};
use matrixkv_env::Platform;
use serde_json::{Value, json};

use crate::{
    out::{self, print_line},
    progress,
    waiting::ProgressReporter,
};

/// The terminal of one command.
pub(super) struct BackupOutput {
    env: Platform,
    /// The step in progress. Any other output ends it, and its next event starts it again.
    step: Option<Step>,
}

struct Step {
    bar: ProgressBar,
    /// A log gets lines in place of the bar.
    lines: ProgressReporter,
}

impl Drop for Step {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

impl BackupOutput {
    /// Returns the context of a command whose events are printed.
    pub fn context(env: &Platform, nodes: &[String], repository: Repository) -> Context {
        let output = Mutex::new(BackupOutput { env: env.clone(), step: None });
        Context::new(env, nodes, repository, move |event| lock(&output).print(event))
    }

    fn step(&mut self, new_bar: impl FnOnce() -> ProgressBar) -> &mut Step {
        self.step.get_or_insert_with(|| Step { bar: new_bar(), lines: ProgressReporter::new(self.env.now()) })
    }

    fn print(&mut self, event: Event<'_>) {
        if matches!(event, Event::Output(_) | Event::Note(_) | Event::Warning(_) | Event::BackupCopied { .. }) {
            self.step = None;
        }
        match event {
            Event::Output(message) => print_line!("{}", printable(message)),
            Event::Note(message) => eprintln!("matrixkv: {}", printable(message)),
            Event::Warning(message) => eprintln!("matrixkv: warning: {}", printable(message)),
            Event::FileCopied(size) => {
                let now = self.env.now();
                let state = format!("{} keys of {} shards are copied", size.keys, size.shards);
                let Step { bar, lines } = self.step(|| progress::spinner("copying"));
                if bar.is_hidden() {
                    lines.report(now, &state);
                }
                bar.set_message(state);
                bar.tick();
            }
            Event::PointsRead { done, total } => {
                self.step(|| progress::new_progress_bar(total, "reading points")).bar.set_position(done as u64);
            }
            Event::BackupCopied { dir, base, size, etcd_keys, read_bytes, elapsed } => {
                let BackupSize { keys, shards, bytes, is_consistent } = *size;
                let increment =
                    base.map(|base| format!(", as {} of changes since {}", BinaryBytes(bytes), shown(base)));
                let dir = dir.display().to_string();
                let message = format!(
                    "{} keys of {shards} shards are in {dir} ({} in {elapsed:.1?}){}",
                    keys + etcd_keys,
                    BinaryBytes(read_bytes),
                    increment.unwrap_or_default()
                );
                let fields = json!({
                    "folder": dir, "keys": keys, "shards": shards, "bytes": bytes, "seconds": elapsed.as_secs_f64(),
                    "consistent": is_consistent, "etcd-keys": etcd_keys,
                });
                out::print_result(&message, fields);
                print_etcd_keys(etcd_keys);
            }
            Event::SnapshotTaken { .. } | Event::PointRestorable { .. } => {}
        }
    }
}

/// Reads all keys of `backup`, and prints the result.
pub(super) fn print_verified(backup: &Backup) -> Result<()> {
    backup.verify()?;
    backup.gaps().iter().for_each(|gap| eprintln!("matrixkv: {gap}"));
    let mut dirs: Vec<_> = backup.dirs().into_iter().map(shown).collect();
    dirs.dedup();
    let size = backup.size();
    let etcd_keys = backup.count_etcd_keys()?;
    let message = format!("the backup is sound, and has {} keys in {}", size.keys + etcd_keys, dirs.join(" + "));
    let fields = json!({
        "sound": true, "keys": size.keys, "etcd-keys": etcd_keys, "consistent": size.is_consistent, "folders": dirs,
    });
    out::print_result(&message, fields);
    print_etcd_keys(etcd_keys);
    Ok(())
}

fn print_etcd_keys(keys: usize) {
    if keys > 0 {
        print_line!("{keys} of the keys are in keyspaces of etcd's API");
    }
}

/// Returns the JSON output of a dry run. `keys` is the number of selected keys in the backup.
pub(super) fn preview_json(keys: usize, Preview { missing, different, equal, ended, extra }: Preview) -> Value {
    json!({ "keys": keys, "missing": missing, "different": different, "equal": equal, "ended": ended, "extra": extra })
}

pub(super) fn shown(dir: &Path) -> String {
    printable(&dir.display().to_string())
}
