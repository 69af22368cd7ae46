//! Runs the real backup commands as services while faults are active: one or two `ctl backup --follow`, nightly runs,
//! and restores. Besides the faults of the cluster, they meet kills, changed keys, steps of their clock, and a storage
//! that is slow, full, throttled or unauthorized.
//!
//! Two checks judge them. A restore that succeeds gives exactly the state that was asked for ([`checks`]), and points
//! go on while the cluster and the storage work (here, and in [`unattended`]).

mod checks;
mod keys;
mod nightly;
mod process;
mod site;
mod unattended;

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use futures_util::future::{join, join_all};
use matrixkv::{
    client::Client as Program,
    env::within,
    types::{ClusterVersion, Rng},
};
use matrixkv_backup::{Context, Repository, is_file_of_backup};

pub use self::unattended::{LastingProblem, check_lasting_problem};
use self::{
    keys::{KEYS, KeyOptions},
    site::{FollowArgs, Follower, Site},
};
use super::{
    copy::{BACKUP_PREFIX, BackedUp, OwnKeys, Source, must_succeed, nodes_in_turn, with_failing_calls, wrong},
    saved_point::SavedPoint,
    storage::Conditions,
    ttls::Clocks,
};
use crate::{
    cluster::Cluster,
    knobs::{millis, pick, seeded_rng},
    workload::transactions::Transactions,
    world::World,
};

/// The pause between two points. It is shorter than the product's, because runs are short.
const PAUSE: RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_millis(1500);
/// The interval at which the service manager looks at its commands.
const TICK: Duration = Duration::from_millis(250);
/// A healthy cluster must have a restorable point within this time. It covers the backoff of a full backup, and the
/// audit that finds a missing file.
const TIMEOUT: Duration = Duration::from_secs(150);
/// A command that is asked to stop exits within this time.
const STOP_TIMEOUT: Duration = Duration::from_secs(9);

/// What can happen to the commands and their storage.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SeriesFault {
    Kill,
    Stop,
    ChangeKey,
    NextDay,
    ClockBack,
    Latency,
    SlowUploads,
    Throttle,
    Full,
    ExpireCredentials,
    LoseFile,
}

impl SeriesFault {
    /// Draws the faults of one run. Each has about half of them, so that no fault hides the effect of another always.
    fn draw_set(world: &World, rng: &mut Rng) -> Vec<SeriesFault> {
        use SeriesFault::*;
        let mut faults = vec![Kill, Stop, ChangeKey, Latency, SlowUploads, Throttle, Full, ExpireCredentials, LoseFile];
        faults.retain(|fault| rng.chance(if matches!(fault, LoseFile | SlowUploads) { 0.15 } else { 0.5 }));
        // Before this version a point has no other clock by which to age TTLs, as docs/upgrades.md says.
        if world.knobs().all_know(ClusterVersion::RELEASE_0_2_0) {
            if rng.chance(0.5) {
                faults.push(ClockBack);
            }
            // Each day brings a full backup, with which the points before it are compared.
            faults.extend(vec![NextDay; faults.len() / 2 + 1]);
        }
        faults
    }
}

/// The operator, and the service manager that restarts the commands.
struct Operator {
    site: Site,
    clocks: Clocks,
    rng: Rng,
    args: FollowArgs,
    /// The running command of each service, or `None` between its exit and its restart.
    services: Vec<Option<Follower>>,
    /// The time at which the faults of the storage end.
    storage_heals_at: Duration,
    has_lost_file: bool,
}

impl Operator {
    fn new(site: Site, clocks: Clocks, mut rng: Rng) -> Operator {
        let recipients = pick(&mut rng, &[&[][..], &[0], &[0, 2]]).to_vec();
        let identities = if rng.chance(0.5) { Vec::from_iter(0..KEYS) } else { Vec::new() };
        let args = FollowArgs {
            nodes: Vec::new(),
            // Compression would hold back all rows of a small point until its end, and slow uploads with them.
            keys: KeyOptions { compress: false, recipients, identities },
            keep: pick(&mut rng, &[None, Some(1), Some(2)]),
            point_interval: *PAUSE.start(),
            has_state_dir: true,
        };
        let services = Vec::from_iter((0..pick(&mut rng, &[1, 1, 2])).map(|_| None));
        Operator { site, clocks, rng, args, services, storage_heals_at: Duration::ZERO, has_lost_file: false }
    }

    /// Restarts the commands that have exited, and lets some time pass.
    async fn tick(&mut self) {
        let world = &self.site.world;
        for service in &mut self.services {
            if service.is_none() {
                self.args.nodes = nodes_in_turn(world, &mut self.rng);
                self.args.has_state_dir = self.rng.chance(0.8);
                *service = Some(self.site.start_follower(&self.args));
            }
            service.take_if(|follower| follower.exit().is_some());
        }
        world.sleep(TICK).await;
        if world.now() >= self.storage_heals_at {
            let conditions = &mut self.site.storage.volume().conditions;
            // A storage that is merely slow counts as working.
            *conditions = Conditions {
                credentials: conditions.credentials,
                upload_time: conditions.upload_time,
                ..Conditions::default()
            };
        }
    }

    async fn inflict(&mut self, fault: SeriesFault) -> Result<(), String> {
        let service = self.rng.below(self.services.len() as u64) as usize;
        let heals_at = self.site.world.now() + self.rng.duration(Duration::from_secs(1), Duration::from_secs(8));
        let storage = self.site.storage.clone();
        match fault {
            SeriesFault::Kill => self.services[service] = None,
            SeriesFault::Stop => self.stop(service).await?,
            SeriesFault::ChangeKey => {
                for service in 0..self.services.len() {
                    self.stop(service).await?;
                }
                let key = self.args.keys.recipients.first().map_or(0, |key| (key + 1) % KEYS);
                self.args.keys.recipients = vec![key];
            }
            SeriesFault::NextDay => self.site.step_clock(86_460),
            SeriesFault::ClockBack => self.site.step_clock(pick(&mut self.rng, &[-10, -600])),
            SeriesFault::Latency => {
                storage.volume().conditions.latency_max = millis(pick(&mut self.rng, &[20, 300, 20_000]))
            }
            SeriesFault::SlowUploads => storage.volume().conditions.upload_time = Duration::from_secs(9),
            SeriesFault::Throttle => {
                storage.volume().conditions.failure_chance = pick(&mut self.rng, &[0.03, 0.1, 1.0])
            }
            SeriesFault::Full => {
                let used = storage.volume().used();
                storage.volume().conditions.files_max = Some(used + self.rng.below(4) as usize);
            }
            SeriesFault::ExpireCredentials => storage.volume().conditions.credentials += 1,
            SeriesFault::LoseFile => self.lose_file(),
        }
        if matches!(fault, SeriesFault::Latency | SeriesFault::Throttle | SeriesFault::Full) {
            self.storage_heals_at = heals_at;
        }
        Ok(())
    }

    /// Removes a file of the last full backup that is verified.
    fn lose_file(&mut self) {
        let mut volume = self.site.storage.volume();
        let in_series = || volume.files().map(|(path, _)| path).filter(|path| path.starts_with(&self.site.root));
        let dir = in_series().filter(|path| path.ends_with("verified.json")).last().and_then(|path| path.parent());
        let is_row_file = |name: &std::ffi::OsStr| is_file_of_backup(&name.to_string_lossy());
        let lost = in_series().find(|path| path.parent() == dir && path.file_name().is_some_and(is_row_file)).cloned();
        if let Some(lost) = lost {
            volume.remove(&lost);
            self.has_lost_file = true;
        }
    }

    /// Sends SIGTERM to a command. If it has led and reports success, it must have stored a point since.
    async fn stop(&mut self, service: usize) -> Result<(), String> {
        let Some(mut follower) = self.services[service].take() else { return Ok(()) };
        let world = &self.site.world;
        let stopped_at = world.now();
        // With a single service, a command that has just stored a point cannot have become a standby since.
        let last = self.site.log().announced.last().copied();
        let leads = self.services.len() == 1
            && !self.has_lost_file
            && last.is_some_and(|last| last.command == follower.number && !last.is_contested);
        follower.stop.raise();
        let outcome = loop {
            if let Some(outcome) = follower.exit() {
                break outcome;
            }
            if world.now() > stopped_at + STOP_TIMEOUT {
                return Err(format!("has not exited {STOP_TIMEOUT:?} after it was asked to stop"));
            }
            world.sleep(TICK / 5).await;
        };
        if outcome.is_ok() && leads {
            let log = self.site.log();
            if log.announced.last().is_none_or(|last| *log.snapshots[&last.id].end() < stopped_at) {
                return Err("reports success at its stop, without a point that has the last writes".into());
            }
            world.record().count("last points at a stop", 1);
        }
        Ok(())
    }

    /// Runs the services until `heal_at`, with these `faults`.
    async fn run_with_faults(&mut self, faults: &[SeriesFault], heal_at: Duration) -> Result<(), String> {
        let world = self.site.world.clone();
        let mut next_fault_at = self.rng.duration(Duration::from_secs(2), Duration::from_secs(8));
        while world.now() < heal_at {
            self.tick().await;
            if world.now() >= next_fault_at && !faults.is_empty() {
                let fault = pick(&mut self.rng, faults);
                self.inflict(fault).await?;
                next_fault_at = world.now() + self.rng.duration(TICK, Duration::from_secs(4));
            }
        }
        self.storage_heals_at = Duration::ZERO;
        Ok(())
    }

    /// Runs the services until a point from after the faults can be restored with the current key alone.
    async fn require_progress(&mut self) -> Result<(), String> {
        let site = self.site.clone();
        let healed_at = site.world.now();
        let reader = site.reader(&site.storage, self.args.keys.recipients.first().copied());
        let mut check_at = healed_at;
        loop {
            self.tick().await;
            let now = site.world.now();
            let last = site.log().announced.last().map(|last| last.id);
            if now >= check_at && last.is_some_and(|id| *site.log().snapshots[&id].start() > healed_at) {
                match site.check_latest(&reader, self.clocks).await? {
                    Ok(restored) if *restored.window.start() > healed_at => return Ok(()),
                    Ok(_) => {}
                    Err(error) => site.log().last_problem = error,
                }
                check_at = now + Duration::from_secs(5);
            }
            if now.checked_sub(TIMEOUT).is_some_and(|since| since > healed_at && must_succeed(&site.world, since)) {
                return Err(format!("makes no point that can be restored: {}", site.log().last_problem));
            }
        }
    }

    /// Stops the services, and checks all that they have left.
    async fn finish(mut self) -> Result<BackedUp, String> {
        for service in 0..self.services.len() {
            self.stop(service).await?;
        }
        let Operator { site, clocks, mut rng, args, has_lost_file, .. } = self;
        let reader = site.reader(&site.storage, 0..KEYS);
        // The chain may have broken since the last check.
        if site.check_latest(&reader, clocks).await?.is_ok() && !args.keys.recipients.is_empty() && rng.chance(0.3) {
            site.check_reencrypted(1, clocks).await?;
        }
        for _ in 0..3 {
            site.check_named_time(&reader, clocks, &mut rng).await?;
        }
        if !has_lost_file {
            site.check_retention(args.keep)?;
        }
        site.compare_with_full_backups(clocks).await?;
        let (storage, content) = site.check_announced_points(clocks, &mut rng).await?;
        let point = SavedPoint { repository: site.reader(&storage, 0..KEYS).repository, root: site.root };
        Ok(BackedUp { storage, content, source: Source::Point(point) })
    }
}

/// Restores again and again until `until`, each time in a process that meets the faults of the storage and its own.
async fn restore_under_faults(site: &Site, clocks: Clocks, until: Duration, mut rng: Rng) -> Result<(), String> {
    loop {
        site.world.sleep(rng.duration(millis(500), Duration::from_secs(3))).await;
        let Some(remaining) = until.checked_sub(site.world.now()) else { return Ok(()) };
        let process = process::Process::start(&site.env);
        let storage = Arc::new(site.storage.for_process(process.killed()).failing(pick(&mut rng, &[0.0, 0.05, 0.15])));
        let formats = site.keys.formats(&KeyOptions::reading(0..KEYS)).expect("the keys are valid");
        let context = Context::new(&process.env, &[], Repository::new(storage.clone(), storage, formats), |_| {});
        let (own_site, mut own_rng) = (site.clone(), rng.fork());
        let restore = process.env.spawn_thread("ctl restore", async move {
            if own_rng.chance(0.3) {
                return own_site.check_named_time(&context, clocks, &mut own_rng).await;
            }
            own_site.check_latest(&context, clocks).await.map(drop)
        });
        within(&site.env, remaining, restore).await.transpose()?;
    }
}

/// Returns the pause until the next point. A bug with locked keys shows only if nothing else has changed the key since
/// the previous point. So many points come just before a round of transactions, with the next one during that round.
fn pause_until_next_point(world: &World, rng: &mut Rng) -> Duration {
    if !world.knobs().has_transactions() || rng.chance(0.1) {
        return rng.duration(*PAUSE.start(), *PAUSE.end());
    }
    let now = world.now();
    let round = world.knobs().get::<Transactions>().transaction_round;
    let next_round = round * (now.div_duration_f64(round) as u32 + 1);
    match next_round.checked_sub(round / 3).filter(|before| *before > now) {
        Some(before) => before - now,
        None => next_round + rng.duration(Duration::ZERO, world.knobs().latency_max() * 8) - now,
    }
}

/// Writes, changes and deletes the keys that are hard to back up.
async fn change_own_keys(world: &World, heal_at: Duration) {
    let env = world.watcher_env();
    let mut rng = seeded_rng(world.knobs().seed, "backup");
    let mut keys = OwnKeys::default();
    keys.write(world, &env, &mut rng, heal_at / 2).await;
    for number in [1, 2] {
        world.sleep(rng.duration(Duration::ZERO, heal_at / 6)).await;
        keys.change(world, &env, &mut rng, number).await;
    }
    // Ignore the outcome: the model knows whether the deletion took effect.
    let program = Program::with_env(env.clone(), nodes_in_turn(world, &mut rng));
    let _ = program.delete_prefix([BACKUP_PREFIX, b"c"].concat()).await;
}

/// Runs the commands until after `heal_at`, and returns one point, or `None` after a violation. Must run on the
/// watcher's machine.
pub async fn follow_under_faults(world: World, heal_at: Duration, clocks: Clocks) -> Option<BackedUp> {
    let mut rng = seeded_rng(world.knobs().seed, "points");
    let site = Site::new(&world, rng.chance(0.5), &mut rng);
    let faults = SeriesFault::draw_set(&world, &mut rng);
    if !faults.contains(&SeriesFault::LoseFile) {
        site.storage.volume().page_entries = pick(&mut rng, &[5, 1000]);
    }
    let (paced, mut pace_rng) = (world.clone(), rng.fork());
    site.storage.volume().pace_points = Some(Box::new(move || pause_until_next_point(&paced, &mut pace_rng)));

    let nightly = (0..pick(&mut rng, &[0, 1, 1, 2])).map(|_| nightly::run_nightly_backups(&site, heal_at, rng.fork()));
    let others = join(join_all(Vec::from_iter(nightly)), restore_under_faults(&site, clocks, heal_at, rng.fork()));
    let mut operator = Operator::new(site.clone(), clocks, rng);
    let operating = async {
        let (operated, (nightly, restored)) = join(operator.run_with_faults(&faults, heal_at), others).await;
        nightly.into_iter().chain([operated, restored]).collect::<Result<(), String>>()?;
        operator.require_progress().await
    };
    let ((), operated) = join(change_own_keys(&world, heal_at), with_failing_calls(&world, operating)).await;
    let backed_up = match operated {
        Ok(()) => operator.finish().await,
        Err(error) => Err(error),
    };
    backed_up.map_or_else(|error| wrong(&world, error), Some)
}
