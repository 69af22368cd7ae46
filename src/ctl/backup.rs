//! `ctl backup`: copies the cluster into a folder or to S3, or checks such a copy.

use std::{
    io::ErrorKind,
    path::{self, Path, PathBuf},
};

use clap::{ArgGroup, Args};
use indicatif::BinaryBytes;
use matrixkv_backup::{
    Backup, Copied, Header, Moments, Pace, Place, Progress, Storage, back_up_since, is_file_of_backup,
};
use matrixkv_base::text::printable;
use matrixkv_client::{
    api::export::{BYTES_MAX, BackupCommand, ExportedMetadata},
    http::Answer,
    tool::parse_json_response,
};
use matrixkv_env::Platform;
use serde_json::json;

use super::{
    CommandStatus, daily,
    dated::{RestoreTime, ensure_not_series, parse_restore_time},
    format_error_response,
    markers::MarkingStorage,
    progress, send_request,
    show::json,
    sidecars::write_header,
    storage::{Formats, MUST_WRITE_AGAIN, Storages, place},
    usage_error, waiting,
};
use crate::{
    is_in_container_image,
    out::{self, print_line},
    volatile::{Mounts, VolatileStorageKind},
};

/// The number of times that a backup goes on after S3 has dropped an upload.
const REWRITES_MAX: u32 = 3;

/// The options of `backup`.
#[derive(Clone, Debug, Default, Args)]
#[command(group = ArgGroup::new("timed").multiple(true))]
pub struct BackupArgs {
    /// The folder, or s3://BUCKET/PATH with the credentials, region and endpoint in AWS_ACCESS_KEY_ID,
    /// AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL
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
    /// Add a dated backup under DIR, verify it, and then remove those before the last N. `ctl backups` lists them
    #[arg(long, value_name = "N", group = "timed", conflicts_with_all = ["since", "verify"], value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) keep: Option<u32>,
    /// Keep running, and add the changes every five seconds, so that `restore --at` can bring back any of these
    /// moments. It makes a full backup every day, and compresses. --keep N then keeps at least N of these, and N days
    #[arg(long, conflicts_with_all = ["per_shard", "since", "increments", "at", "verify"])]
    pub(super) follow: bool,
    /// With --keep, make up to M increments after each full backup
    #[arg(long, value_name = "M", requires = "keep", value_parser = clap::value_parser!(u32).range(0..500))]
    pub(super) increments: Option<u32>,
    /// With --keep, wait for this time of day in UTC first, as 02:30. In a container that always restarts, this makes a
    /// backup every day. With --verify, check this moment of a continuous backup, as `restore --at` names it
    #[arg(long, value_name = "TIME", requires = "timed", value_parser = time_of_day_or_moment)]
    pub(super) at: Option<At>,
    /// Compress the files with gzip
    #[arg(long, conflicts_with = "verify")]
    pub(super) compress: bool,
    /// Compress the files, and encrypt them for this public key of `age`
    #[arg(long, value_name = "age1...", conflicts_with = "verify")]
    pub(super) encrypt_to: Option<String>,
    /// The file with the private key of `age`. An encrypted backup needs it for --verify, for --since and --increments,
    /// and to be resumed
    #[arg(long, value_name = "FILE")]
    pub(super) identity: Option<PathBuf>,
    /// In our image, accept a DIR that is lost with its container, because you will copy the files out, as with
    /// `docker cp`
    #[arg(long, conflicts_with = "verify")]
    pub(super) copy_out: bool,
    /// Only check the files of the backup in DIR and of its chain, without a cluster; exit code 1 if one is damaged
    #[arg(long, group = "timed", conflicts_with_all = ["rate", "per_shard"])]
    pub(super) verify: bool,
}

/// The value of `--at`.
#[derive(Clone, Copy, Debug)]
pub(super) enum At {
    /// Seconds since midnight.
    Daily(u64),
    Moment(RestoreTime),
}

fn time_of_day_or_moment(text: &str) -> Result<At, &'static str> {
    let is_time_of_day = !text.contains(|letter: char| letter == '-' || letter.is_alphabetic());
    if is_time_of_day {
        daily::parse_time_of_day(text).map(At::Daily)
    } else {
        parse_restore_time(text).map(At::Moment)
    }
}

impl BackupArgs {
    /// Refuses a value of `--at` that the other options would ignore.
    pub(super) fn check_at(&self) -> Result<(), &'static str> {
        match self.at {
            Some(At::Daily(_)) if self.verify => {
                Err("with --verify, --at takes `latest`, or a date and a time with its zone")
            }
            Some(At::Moment(_)) if !self.verify => {
                Err("with --keep, --at takes a time of day in UTC, from 00:00 to 23:59")
            }
            Some(_) if !self.since.is_empty() => Err("--at and --since exclude each other"),
            _ => Ok(()),
        }
    }

    /// Refuses a directory that is lost with a container of our image. Other directories that will not last may be
    /// meant as a step on the way, as in a CI job, and get a warning.
    pub(super) fn check_directory(&self) -> Result<(), String> {
        let directory = place(&self.dir)?;
        if self.verify || self.copy_out || directory.to_string_lossy().starts_with("s3://") {
            return Ok(());
        }
        match Mounts::read().why_not_durable(&directory) {
            Some(why @ (VolatileStorageKind::ContainerLayer | VolatileStorageKind::AnonymousVolume))
                if is_in_container_image() =>
            {
                Err(format!(
                    "{} {why}, so no backup is made. Name a directory on a mounted volume, or add --copy-out if you will \
                 copy the files out of the container",
                    shown(&directory)
                ))
            }
            Some(why) => {
                eprintln!("matrixkv: warning: {} {why}; copy the backup elsewhere", shown(&directory));
                Ok(())
            }
            None => Ok(()),
        }
    }

    pub(super) fn moments(&self) -> Moments {
        if self.per_shard { Moments::PerShard } else { Moments::One }
    }

    /// The storages, with the formats and keys of these options.
    pub(super) fn storages(&self, env: &Platform) -> Result<Storages, String> {
        if self.encrypt_to.is_some() && self.identity.is_none() && self.increments.is_some_and(|most| most > 0) {
            return Err("--increments reads the last backup, so with --encrypt-to it needs --identity".into());
        }
        let formats = Formats::new(self.compress || self.follow, self.encrypt_to.as_deref(), self.identity.as_deref())?;
        Ok(Storages::new(env.shared_disk(), formats))
    }
}

/// The backup in the last of `folders`, with its chain.
pub(super) fn open<'a>(
    storages: &(impl Storage + Clone),
    folders: impl IntoIterator<Item = &'a PathBuf>,
) -> Result<Backup, String> {
    // An increment remembers the whole path of its link. The name of the folder must be its last part, also for `.` and
    // for a link such as `latest`.
    let whole = |folder: &PathBuf| match storages.is_remote(folder) {
        true => folder.clone(),
        false => folder.canonicalize().or_else(|_| path::absolute(folder)).unwrap_or_else(|_| folder.clone()),
    };
    let folders = Vec::from_iter(folders.into_iter().map(whole));
    let series = || folders.iter().find_map(|folder| ensure_not_series(storages, folder).err());
    Backup::open_chain(storages, &folders).map_err(|why| series().unwrap_or(why))
}

/// Replaces each argument with the [`place`] that it names.
pub(super) fn resolve<'a>(arguments: impl IntoIterator<Item = &'a mut PathBuf>) -> Result<(), String> {
    for argument in arguments {
        *argument = place(argument)?;
    }
    Ok(())
}

pub(super) async fn backup(env: &Platform, nodes: &[String], mut args: BackupArgs) -> CommandStatus {
    if let Err(why) = resolve(args.since.iter_mut().chain([&mut args.dir])) {
        return usage_error(&why);
    }
    let storages = match args.storages(env) {
        Ok(storages) => storages,
        Err(why) => return usage_error(&why),
    };
    let done = async {
        if args.verify {
            return report_soundness(&open(&MarkingStorage::new(&storages), args.since.iter().chain([&args.dir]))?);
        }
        ensure_not_series(&storages, &args.dir)?;
        let base = (!args.since.is_empty()).then(|| open(&MarkingStorage::new(&storages), &args.since)).transpose()?;
        copy(env, nodes, &storages, &args.dir, base.as_ref(), args.moments(), &args).await.map_err(|(why, _)| why)?;
        note_completion(env, nodes).await;
        Ok(())
    };
    done.await.map_or_else(|why| progress::failed(&why), |()| CommandStatus::Done)
}

/// Tells the cluster of a complete backup, for its metric and its console. A failure takes nothing from the backup.
pub(super) async fn note_completion(env: &Platform, nodes: &[String]) {
    let why = match send_request(env, nodes, "POST", "/backups", json(BackupCommand::Done {}).as_bytes()).await {
        Ok(Answer { status: 200, .. }) => return,
        Ok(Answer { status, body, .. }) => format_error_response(status, &body),
        Err(error) => error.to_string(),
    };
    eprintln!("matrixkv: warning: the backup is complete, but the cluster may not have noted its time: {why}");
}

/// Reads all keys of `backup`, and prints the result.
pub(super) fn report_soundness(backup: &Backup) -> Result<(), String> {
    backup.verify()?;
    backup.gaps().iter().for_each(|gap| eprintln!("matrixkv: {gap}"));
    let mut folders: Vec<_> = backup.folders().into_iter().map(shown).collect();
    folders.dedup();
    let message = format!("the backup is sound, and has {} keys in {}", backup.keys(), folders.join(" + "));
    let consistent = backup.is_of_one_moment();
    out::print_result(
        &message,
        json!({ "sound": true, "keys": backup.keys(), "consistent": consistent, "folders": folders }),
    );
    print_keyspaces(backup);
    Ok(())
}

/// `None` if no node tells it. The backup then reports the reason.
pub(super) async fn cluster_of(env: &Platform, nodes: &[String]) -> Option<u64> {
    let answer = send_request(env, nodes, "GET", "/export/metadata", &[]).await.ok()?;
    Some(parse_json_response::<ExportedMetadata>(&answer).ok()?.metadata.cluster_id)
}

/// Refuses to mix encrypted files with plain ones in `folder`, and gives a new encrypted backup its plain header.
async fn prepare_encryption(
    env: &Platform,
    nodes: &[String],
    storages: &Storages,
    folder: &Path,
    base: Option<&Backup>,
    encrypts: bool,
) -> Result<(), String> {
    let names = match storages.names(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        names => names.map_err(|error| error.to_string())?,
    };
    if let Some(first) = names.iter().find(|name| is_file_of_backup(name)) {
        if storages.is_encrypted(&folder.join(first)).map_err(|error| error.to_string())? != encrypts {
            let how = if encrypts { "without" } else { "with" };
            return Err(format!(
                "{} has a backup that was begun {how} --encrypt-to; name another folder",
                shown(folder)
            ));
        }
    } else if encrypts {
        let header = Header { cluster: cluster_of(env, nodes).await, since: base.map(Backup::link).transpose()? };
        write_header(storages, folder, &header).map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// An error comes with the [obstacle](Storages::take_obstacle) in the storage, if there was one.
pub(super) async fn copy(
    env: &Platform,
    nodes: &[String],
    storages: &Storages,
    folder: &Path,
    base: Option<&Backup>,
    moments: Moments,
    args: &BackupArgs,
) -> Result<(), (String, Option<ErrorKind>)> {
    storages.take_obstacle();
    // Without any key an encrypted file cannot be read, so no backup continues it.
    if args.encrypt_to.is_some() || args.identity.is_some() {
        let prepared = prepare_encryption(env, nodes, storages, folder, base, args.encrypt_to.is_some()).await;
        prepared.map_err(|why| (why, storages.take_obstacle()))?;
    }
    let bar = progress::spinner("copying");
    let began = env.now();
    let mut lines = waiting::ProgressReporter::new(began);
    let mut on_progress = |progress: Progress<'_>| match progress {
        Progress::File(backup) => {
            let state = format!("{} keys of {} shards are copied", backup.rows, backup.shards());
            // A log gets lines in place of the spinner.
            if bar.is_hidden() {
                lines.report(env.now(), &state);
            }
            bar.set_message(state);
            bar.tick();
        }
        Progress::Note(note) => bar.suspend(|| eprintln!("matrixkv: {note}")),
    };
    let pace = Pace { rate: args.rate, page_bytes: BYTES_MAX };
    let mut rewrites = 0;
    let copied = loop {
        let copied =
            back_up_since(env, nodes, Place::new(storages, folder), base, pace, moments, &mut on_progress).await;
        match copied.map_err(|why| (why, storages.take_obstacle())) {
            Err((_, Some(MUST_WRITE_AGAIN))) if rewrites < REWRITES_MAX => rewrites += 1,
            copied => break copied,
        }
    };
    bar.finish_and_clear();
    let Copied { backup, bytes } = copied?;
    backup.gaps().iter().for_each(|gap| eprintln!("matrixkv: {gap}"));
    let rows = backup.keys();
    let shards = backup.shards();
    let took = env.now().since(began);
    let since = args.since.last().map(PathBuf::as_path).or_else(|| base?.folders().pop());
    let increment = since.map_or_else(String::new, |base| {
        format!(", as {} of changes since {}", BinaryBytes(backup.bytes), shown(base))
    });
    let folder = folder.display().to_string();
    let read = BinaryBytes(bytes);
    let message = format!("{rows} keys of {shards} shards are in {folder} ({read} in {took:.1?}){increment}");
    let fields = json!({
        "folder": folder, "keys": rows, "shards": shards, "bytes": backup.bytes, "seconds": took.as_secs_f64(),
        "consistent": backup.is_of_one_moment(),
    });
    out::print_result(&message, fields);
    print_keyspaces(&backup);
    Ok(())
}

fn print_keyspaces(backup: &Backup) {
    if backup.has_keyspaces() {
        print_line!("it also has the keyspaces of etcd's API, in {} rows", backup.rows - backup.keys());
    }
}

pub(super) fn shown(folder: &Path) -> String {
    printable(&folder.display().to_string())
}
