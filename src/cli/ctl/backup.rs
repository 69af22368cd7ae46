//! `ctl backup`: copies the cluster into a folder, or checks such a folder.

use std::path::{self, Path, PathBuf};

use clap::Args;
use indicatif::BinaryBytes;

use super::{End, file};
use crate::{
    backup::{Backup, Copied, Moments, Pace, Place, Progress, back_up_since},
    cli::out::print_line,
    env::Env,
    http::export::BYTES_MAX,
    text::{expand_home, printable},
};

/// The options of `backup`.
#[derive(Debug, Default, Args)]
pub struct BackupArgs {
    /// The folder.
    pub(super) dir: PathBuf,
    /// Limit the speed, in megabytes per second
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub(super) rate: Option<u64>,
    /// Read each shard at a different moment. Such a backup can always be resumed, but may contain part of a
    /// transaction
    #[arg(long)]
    pub(super) per_shard: bool,
    /// Store only the changes since the backup in OLD, which may be an increment itself. If the folders of its chain
    /// were renamed, repeat the option for each, the oldest first
    #[arg(long, value_name = "OLD")]
    pub(super) since: Vec<PathBuf>,
    /// Only check the files of the backup in DIR and of its chain, without a cluster; exit code 1 if one is damaged
    #[arg(long, conflicts_with_all = ["rate", "per_shard"])]
    pub(super) verify: bool,
}

/// The backup in the last of `folders`, with its chain. An increment remembers the whole path of its link.
pub(super) fn open<'a, E: Env>(env: &E, folders: impl IntoIterator<Item = &'a PathBuf>) -> Result<Backup, String> {
    let whole = |folder: &PathBuf| {
        let folder = expand_home(folder);
        // The name of the folder must be the last part, also for `.` and for a link such as `latest`.
        folder.canonicalize().or_else(|_| path::absolute(&folder)).unwrap_or(folder)
    };
    Backup::open_chain(env.disk(), &folders.into_iter().map(whole).collect::<Vec<_>>())
}

pub(super) async fn backup<E: Env>(env: &E, nodes: &[String], args: BackupArgs) -> End {
    let done = if args.verify { verify(env, &args) } else { copy(env, nodes, &args).await };
    done.map_or_else(|why| file::failed(&why), |()| End::Done)
}

fn verify<E: Env>(env: &E, args: &BackupArgs) -> Result<(), String> {
    let backup = open(env, args.since.iter().chain([&args.dir]))?;
    backup.verify()?;
    backup.gaps().iter().for_each(|gap| eprintln!("matrixkv: {gap}"));
    let folders: Vec<_> = backup.folders().into_iter().map(shown).collect();
    print_line!("the backup is sound, and has {} keys in {}", backup.keys(), folders.join(" + "));
    print_keyspaces(&backup);
    Ok(())
}

async fn copy<E: Env>(env: &E, nodes: &[String], args: &BackupArgs) -> Result<(), String> {
    let base = (!args.since.is_empty()).then(|| open(env, &args.since)).transpose()?;
    let (bar, began, folder) = (file::spinner("copying"), env.now(), expand_home(&args.dir));
    let on_progress = |progress: Progress<'_>| match progress {
        Progress::File(backup) => {
            bar.set_message(format!("{} keys of {} shards are copied", backup.rows, backup.shards()));
            bar.tick();
        }
        Progress::Note(note) => bar.suspend(|| eprintln!("matrixkv: {note}")),
    };
    let moments = if args.per_shard { Moments::PerShard } else { Moments::One };
    let pace = Pace { rate: args.rate, page_bytes: BYTES_MAX };
    let copied =
        back_up_since(env, nodes, Place::new(env.disk(), &folder), base.as_ref(), pace, moments, on_progress).await;
    bar.finish_and_clear();
    let Copied { backup, bytes } = copied?;
    backup.gaps().iter().for_each(|gap| eprintln!("matrixkv: {gap}"));
    let (rows, shards, took) = (backup.keys(), backup.shards(), env.now().since(began));
    let increment = args.since.last().map_or_else(String::new, |base| {
        format!(", as {} of changes since {}", BinaryBytes(backup.bytes), shown(base))
    });
    let bytes = BinaryBytes(bytes);
    print_line!("{rows} keys of {shards} shards are in {} ({bytes} in {took:.1?}){increment}", folder.display());
    print_keyspaces(&backup);
    Ok(())
}

fn print_keyspaces(backup: &Backup) {
    if backup.has_keyspaces() {
        print_line!("it also has the keyspaces of etcd's API, in {} rows", backup.rows - backup.keys());
    }
}

fn shown(folder: &Path) -> String {
    printable(&folder.display().to_string())
}
