//! `ctl backup`: copies the cluster into a directory or to S3, or verifies such a copy.

use std::{path::PathBuf, sync::Arc};

use anyhow::{Result, bail};
use clap::{ArgGroup, Args};
use matrixkv_backup::{
    Consistency, Context, Formats, Identities, LocalStorage, Pace, Recipients, Repository, ScratchStorage, is_remote,
    series::{self, FollowOptions, RestoreTime, RunOptions},
};
use matrixkv_client::api::export::BYTES_MAX;
use matrixkv_env::Platform;

use crate::{
    CommandStatus,
    backup_output::{BackupOutput, print_verified, shown},
    daily, interrupt, is_in_container_image,
    place::place,
    progress,
    restore_time::parse_restore_time,
    s3::S3,
    usage_error,
    volatile::{Mounts, VolatileStorageKind},
};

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
    /// moments. It makes a full backup every day, and compresses. --keep N then keeps at least N of these, and N days.
    /// It exits after a minute without a point, so run it as a service that is restarted
    #[arg(long, conflicts_with_all = ["per_shard", "since", "increments", "at", "verify"])]
    pub(super) follow: bool,
    /// With --keep, make up to M increments after each full backup
    #[arg(long, value_name = "M", requires = "keep", value_parser = clap::value_parser!(u32).range(0..500))]
    pub(super) increments: Option<u32>,
    /// With --keep, wait for this time of day in UTC first, as 02:30. In a container that always restarts, this makes a
    /// backup every day. With --verify, check this moment of a continuous backup, as `restore --at` names it
    #[arg(long, value_name = "TIME", requires = "timed", allow_hyphen_values = true, value_parser = time_of_day_or_moment)]
    pub(super) at: Option<At>,
    /// Compress the files with gzip
    #[arg(long, conflicts_with = "verify")]
    pub(super) compress: bool,
    /// Compress the files, and encrypt them for this public key of `age`. To add a spare key, repeat the option, or
    /// separate the keys with commas
    #[arg(long, value_name = "age1...", conflicts_with = "verify")]
    pub(super) encrypt_to: Vec<String>,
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
    pub(super) fn check_at(&self) -> Result<()> {
        match self.at {
            Some(At::Daily(_)) if self.verify => {
                bail!("with --verify, --at takes `latest`, or a date and a time with its zone")
            }
            Some(At::Moment(_)) if !self.verify => {
                bail!("with --keep, --at takes a time of day in UTC, from 00:00 to 23:59")
            }
            Some(_) if !self.since.is_empty() => bail!("--at and --since exclude each other"),
            _ => Ok(()),
        }
    }

    /// Refuses a directory that would be lost with a container of our image. Other volatile directories only cause a
    /// warning, because they may be an intended intermediate step, as in a CI job.
    pub(super) fn check_directory(&self) -> Result<()> {
        let directory = place(&self.dir)?;
        if self.verify || self.copy_out || is_remote(&directory) {
            return Ok(());
        }
        match Mounts::read().why_not_durable(&directory) {
            Some(reason @ (VolatileStorageKind::ContainerLayer | VolatileStorageKind::AnonymousVolume))
                if is_in_container_image() =>
            {
                bail!(
                    "{} {reason}, so no backup is made. Name a directory on a mounted volume, or add --copy-out if you will \
                 copy the files out of the container",
                    shown(&directory)
                )
            }
            Some(reason) => {
                eprintln!("matrixkv: warning: {} {reason}; copy the backup elsewhere", shown(&directory));
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Validates the location of a series, so that a scheduled job reports mistakes before it waits for its time of
    /// day.
    pub(super) fn check_place(&self, env: &Platform) -> Result<()> {
        let context = BackupOutput::context(env, &[], self.repository(env)?);
        Ok(series::check_place(&context, &place(&self.dir)?)?)
    }

    fn repository(&self, env: &Platform) -> Result<Repository> {
        let encrypts = !self.encrypt_to.is_empty();
        if encrypts && self.identity.is_none() && self.increments.is_some_and(|most| most > 0) {
            bail!("--increments reads the last backup, so with --encrypt-to it needs --identity");
        }
        let identities = self.identity.as_deref().map(Identities::read).transpose()?;
        let recipients = encrypts.then(|| Recipients::parse(&self.encrypt_to.join(","))).transpose()?;
        Ok(repository(env, Formats::new(self.compress || self.follow, recipients, identities)?))
    }

    fn pace(&self) -> Pace {
        Pace { rate: self.rate, page_bytes: BYTES_MAX }
    }
}

/// Returns a repository that covers both local directories and S3 buckets.
pub(super) fn repository(env: &Platform, formats: Formats) -> Repository {
    Repository::new(Arc::new(LocalStorage::new(env.shared_disk())), Arc::new(S3::default()), formats)
}

/// Replaces each argument with the [`place`] that it names.
pub(super) fn resolve<'a>(arguments: impl IntoIterator<Item = &'a mut PathBuf>) -> Result<()> {
    for argument in arguments {
        *argument = place(argument)?;
    }
    Ok(())
}

/// Returns the directory in which this user's programs keep their state.
fn state_dir() -> Option<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let state = variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")))?;
    Some(state.join("matrixkv"))
}

pub(super) async fn backup(env: &Platform, nodes: &[String], mut args: BackupArgs) -> CommandStatus {
    let repository = match resolve(args.since.iter_mut().chain([&mut args.dir])).and_then(|()| args.repository(env)) {
        Ok(repository) => repository,
        Err(error) => return usage_error(&error),
    };
    if args.follow {
        return follow(BackupOutput::context(env, nodes, repository), &args).await;
    }
    interrupt::until_signal(env, async |interrupted| {
        let outcome = run_once(BackupOutput::context(env, nodes, repository.interrupted_by(interrupted)), &args).await;
        outcome.map_or_else(|error| progress::failed(&error), |()| CommandStatus::Done)
    })
    .await
}

async fn run_once(context: Context, args: &BackupArgs) -> matrixkv_backup::Result<()> {
    let consistency = if args.per_shard { Consistency::PerShard } else { Consistency::Snapshot };
    if let Some(At::Moment(time)) = args.at {
        let scratch = Arc::new(ScratchStorage::default());
        print_verified(&series::open_point(&context, &args.dir, time, None, scratch).await?.1)
    } else if args.verify {
        print_verified(&series::open_backup(&context, &[&args.since[..], std::slice::from_ref(&args.dir)].concat())?)
    } else if let Some(keep) = args.keep {
        let increments = args.increments.unwrap_or(0) as usize;
        series::add_backup(
            &context,
            &args.dir,
            RunOptions { keep: keep as usize, increments, consistency, pace: args.pace() },
        )
        .await
    } else {
        series::back_up_to_dir(&context, &args.dir, &args.since, args.pace(), consistency).await
    }
}

async fn follow(context: Context, args: &BackupArgs) -> CommandStatus {
    let options = FollowOptions {
        keep: args.keep.map(|keep| keep as usize),
        pace: args.pace(),
        point_interval: series::POINT_INTERVAL,
        state_dir: state_dir(),
    };
    let stop = interrupt::catch_stop_signals(&context.env, interrupt::GRACEFUL_STOP_TIMEOUT);
    if let Err(error) = series::follow(&context, &args.dir, options, stop).await {
        return progress::failed(&error);
    }
    interrupt::exit_if_signal_caught();
    CommandStatus::Done
}
