//! The place where backups run: a machine with its wall clock, a storage, and the commands that are started there.

use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use matrixkv::{
    env::{Platform, SignalSender},
    types::Rng,
    wire::ConsistentSnapshotId,
};
use matrixkv_backup::{
    Context, Event, Repository, Result,
    series::{self, FollowOptions},
};
use tokio::sync::oneshot;

use super::{
    keys::{KeyOptions, Keys},
    process::Process,
};
use crate::{
    env::WallClock,
    workload::backups::{copy::BACKUP_PACE, storage::SimStorage},
    world::World,
};

/// Two commands that have both led may number their points out of order for this long.
const CONTESTED_FOR: Duration = Duration::from_secs(30);

/// The interval within which a snapshot was taken.
pub type Window = RangeInclusive<Duration>;

/// A point that a command has reported as restorable.
#[derive(Clone, Copy)]
pub struct Announced {
    pub id: ConsistentSnapshotId,
    pub at: Duration,
    pub command: usize,
    /// Whether another command has recently taken a snapshot, after this one had begun to lead.
    pub is_contested: bool,
}

/// What the commands have reported.
#[derive(Default)]
pub struct Log {
    pub snapshots: BTreeMap<ConsistentSnapshotId, Window>,
    pub announced: Vec<Announced>,
    /// The times of each command's first and last snapshot.
    activity: BTreeMap<usize, Window>,
    /// The times at which the wall clock was set back, and the highest time that it had shown before.
    pub steps_back: Vec<(Duration, Duration)>,
    /// The last warning or error, to explain why no point comes.
    pub last_problem: String,
    commands: usize,
}

#[derive(Clone)]
pub struct Site {
    pub world: World,
    pub env: Platform,
    pub storage: SimStorage,
    pub keys: Arc<Keys>,
    /// The series of the continuous backup.
    pub root: PathBuf,
    wall_clock: WallClock,
    log: Arc<Mutex<Log>>,
}

/// The command line of `ctl backup --follow`.
#[derive(Clone)]
pub struct FollowArgs {
    pub nodes: Vec<String>,
    pub keys: KeyOptions,
    pub keep: Option<usize>,
    pub point_interval: Duration,
    pub has_state_dir: bool,
}

/// A running `ctl backup --follow`. Dropping it kills its process.
pub struct Follower {
    pub number: usize,
    _process: Process,
    pub stop: SignalSender,
    outcome: oneshot::Receiver<Result<()>>,
}

impl Follower {
    /// Returns the outcome if the command has exited. The caller must then drop it.
    pub fn exit(&mut self) -> Option<Result<()>> {
        self.outcome.try_recv().ok()
    }
}

impl Site {
    pub fn new(world: &World, is_remote: bool, rng: &mut Rng) -> Site {
        let wall_clock = WallClock::new(rng);
        Site {
            world: world.clone(),
            env: world.watcher_env_with_clock(wall_clock.clone()),
            storage: SimStorage::new(rng.fork()),
            keys: Arc::new(Keys::generate()),
            root: if is_remote { "s3://bucket/series" } else { "/series" }.into(),
            wall_clock,
            log: Arc::default(),
        }
    }

    pub fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().expect("no holder panics")
    }

    pub fn step_clock(&self, seconds: i64) {
        if seconds < 0 {
            self.log().steps_back.push((self.world.now(), self.env.unix_time()));
        }
        self.wall_clock.set_error_millis(self.wall_clock.error_millis() + 1000 * seconds);
    }

    /// Starts a process, and returns it with the repository of its command.
    pub fn process(&self, keys: &KeyOptions) -> Result<(Process, Repository)> {
        let process = Process::start(&self.env);
        let storage = Arc::new(self.storage.for_process(process.killed()));
        Ok((process, Repository::new(storage.clone(), storage, self.keys.formats(keys)?)))
    }

    /// Returns the context of a restore that reads `storage` without meeting a fault.
    pub fn reader(&self, storage: &SimStorage, identities: impl IntoIterator<Item = usize>) -> Context {
        let formats = self.keys.formats(&KeyOptions::reading(identities)).expect("the keys are valid");
        let storage = Arc::new(storage.clone());
        Context::new(&self.env, &[], Repository::new(storage.clone(), storage, formats), |_| {})
    }

    pub fn start_follower(&self, args: &FollowArgs) -> Follower {
        let (process, repository) = self.process(&args.keys).expect("the keys match");
        self.log().commands += 1;
        let number = self.log().commands;
        let site = self.clone();
        let context = Context::new(&process.env, &args.nodes, repository, move |event| site.record(number, event));
        let options = FollowOptions {
            keep: args.keep,
            pace: BACKUP_PACE,
            point_interval: args.point_interval,
            state_dir: args.has_state_dir.then(|| Path::new("/state").into()),
        };
        let stop = SignalSender::new();
        let stopped = stop.signal();
        let (exit, outcome) = oneshot::channel();
        let site = self.clone();
        process.env.spawn("ctl backup --follow", async move {
            let outcome = series::follow(&context, &site.root, options, stopped).await;
            if let Err(error) = &outcome {
                site.log().last_problem = error.to_string();
            }
            let _ = exit.send(outcome);
        });
        Follower { number, _process: process, stop, outcome }
    }

    fn record(&self, command: usize, event: Event<'_>) {
        let now = self.world.now();
        let mut log = self.log();
        match event {
            Event::SnapshotTaken { id, elapsed } => {
                // The monotonic clock of the machine may drift a little.
                log.snapshots.insert(id, now.saturating_sub(elapsed.mul_f64(1.01))..=now);
                let first = log.activity.get(&command).map_or(now, |window| *window.start());
                log.activity.insert(command, first..=now);
            }
            Event::PointRestorable { id } => {
                let since = now.saturating_sub(CONTESTED_FOR).max(*log.activity[&command].start());
                let is_contested =
                    log.activity.iter().any(|(other, window)| *other != command && *window.end() > since);
                log.announced.push(Announced { id, at: now, command, is_contested });
            }
            Event::Warning(message) => log.last_problem = message.into(),
            _ => {}
        }
    }
}
