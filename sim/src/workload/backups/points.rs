//! A continuous backup records restore points with the product's code while faults are active. It is interrupted and
//! restarted, and full backups run alongside it. Each restorable point must show all keys as they were at its
//! consistent snapshot, and a chain of points that reaches a full backup must equal that backup.

use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::{FutureExt, future::join};
use madsim::task::{JoinHandle, spawn};
use matrixkv::{
    client::Client as Program,
    env::{Platform, within},
    types::{ClusterVersion, KeyRange, Rng},
    wire::ConsistentSnapshotId,
};
use matrixkv_backup::{
    Backup, Moments, Place, back_up,
    points::{Catalog, Chain, Fold, POINTS, Point, PointError, Position, Recorder, Root, Snapshot},
};

use super::{
    content::{Content, Rows, compare},
    copy::{
        BACKUP_PACE, BACKUP_PREFIX, BackedUp, OwnKeys, Source, check_snapshot, must_succeed, nodes_in_turn, text,
        with_failing_calls, wrong,
    },
    ttls::{self, Clocks},
};
use crate::{cluster::Cluster, env::WallClock, knobs::seeded_rng, workload::transactions::Transactions, world::World};

/// The pause between two points. It is shorter than the product's, because runs are short.
const PAUSE: RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_millis(1500);
/// A fault-free cluster must produce a restorable point within this time. Abandoned snapshots linger for ten seconds.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of points per run that are compared with the model, besides those compared with full backups.
const CHECKED_MAX: usize = 40;
const SCRATCH: &str = "/scratch";
/// The milliseconds by which the wall clock of the backup's machine occasionally steps forward.
const CLOCK_STEP: i64 = 3_600_000;

/// The points and the full backups so far.
struct Series {
    env: Platform,
    /// The wall clock of the machine of `env`.
    wall_clock: WallClock,
    folders: Vec<PathBuf>,
    /// The complete full backups, by their directories.
    roots: BTreeMap<PathBuf, Root>,
    /// The full backup in progress, which yields its entry of `roots` if it succeeds.
    running: Option<JoinHandle<Option<(PathBuf, Root)>>>,
    /// The interval within which each consistent snapshot was taken.
    snapshots: BTreeMap<ConsistentSnapshotId, RangeInclusive<Duration>>,
}

impl Series {
    fn points(&self) -> Vec<Point> {
        let in_folder = |folder: &PathBuf| {
            let names = self.env.disk().list(&folder.join(POINTS)).unwrap_or_default();
            Vec::from_iter(names.iter().filter_map(|name| Point::named(folder, name)))
        };
        self.folders.iter().flat_map(in_folder).collect()
    }

    /// Returns the catalog of all points. First adds the running full backup to the roots, if it has finished.
    fn catalog(&mut self) -> Catalog {
        if let Some(finished) = self.running.as_mut().and_then(|running| running.now_or_never()) {
            self.roots.extend(finished.expect("clients do not die"));
            self.running = None;
        }
        Catalog::new(self.points(), &self.roots)
    }

    /// Returns the chain that ends at `point`, if there is one that starts at one of `roots`.
    fn chain_of(&self, point: &Point, roots: &BTreeMap<PathBuf, Root>) -> Option<Chain> {
        let mut points = self.points();
        points.retain(|other| other.number < point.number || other == point);
        Catalog::new(points, roots).latest(|_| true).filter(|chain| chain.last() == point)
    }

    /// Creates a recorder that resumes from the files alone, as after a restart.
    fn recorder(&mut self, world: &World, rng: &mut Rng) -> Recorder {
        let mut recorder =
            Recorder::new(&self.env, &nodes_in_turn(world, rng), &self.env.shared_disk(), BACKUP_PACE.page_bytes);
        if let Some((newest, cluster)) = self.catalog().newest() {
            // Sometimes resume without a position, as happens when the newest point is encrypted and cannot be read.
            let position = Position::read(&self.env.shared_disk(), newest).ok().filter(|_| rng.chance(0.8));
            recorder.resume(newest, cluster, position);
        }
        recorder
    }

    fn begin_full_backup(&mut self, nodes: Vec<String>, folder: PathBuf, snapshot: Snapshot) {
        let env = self.env.clone();
        self.running = Some(spawn(async move {
            let root = Root { cut: snapshot.cut(), cluster: snapshot.position().cluster() };
            let is_complete = back_up(&env, &nodes, &folder, BACKUP_PACE, Moments::Of(root.cut), |_| {}).await.is_ok();
            drop(snapshot);
            is_complete.then_some((folder, root))
        }));
    }

    /// Records points until one taken after `heal_at` can be restored.
    async fn record(&mut self, world: &World, rng: &mut Rng, heal_at: Duration) -> Result<(), String> {
        let mut recorder = self.recorder(world, rng);
        let mut last_error = String::new();
        loop {
            world.sleep_until(next_time(world, rng)).await;
            // Before this version a point has no other clock by which to age TTLs, as docs/upgrades.md says.
            if rng.chance(0.1) && world.knobs().all_know(ClusterVersion::RELEASE_0_2_0) {
                self.wall_clock.set_error_millis(self.wall_clock.error_millis() + CLOCK_STEP);
            }
            let began = world.now();
            let catalog = self.catalog();
            let is_running = self.running.is_some();
            if !is_running
                && catalog.latest(|_| true).is_some_and(|chain| *self.snapshots[&chain.last().cut].start() > heal_at)
            {
                return Ok(());
            }
            if began.checked_sub(TIMEOUT).is_some_and(|since| since > heal_at && must_succeed(world, since)) {
                return Err(format!("makes no point that can be restored: {last_error}"));
            }
            let is_restorable = matches!(catalog.newest(), Some((_, Some(_))));
            let is_root = !is_running && (!is_restorable || rng.chance(0.15));
            let timeout =
                if began < heal_at && rng.chance(0.1) { rng.duration(Duration::ZERO, *PAUSE.start()) } else { TIMEOUT };
            let nodes = nodes_in_turn(world, rng);
            let recording = async {
                let snapshot = recorder.snapshot().await?;
                self.snapshots.insert(snapshot.cut(), began..=world.now());
                if is_root {
                    self.folders.push(format!("/series/{}", self.folders.len()).into());
                }
                let folder = self.folders.last().expect("the first point is a root").clone();
                recorder.record(&snapshot, &folder, is_root).await?;
                if is_root {
                    self.begin_full_backup(nodes, folder, snapshot);
                }
                Ok(())
            };
            let outcome: Option<Result<(), PointError>> = within(&world.watcher_env(), timeout, recording).await;
            if let Some(Err(error)) = &outcome {
                last_error = error.to_string();
            }
            if outcome.is_none() || rng.chance(0.05) {
                recorder = self.recorder(world, rng);
            }
        }
    }

    /// Checks the points, and returns the chain and content of a random one.
    fn check(&self, world: &World, rng: &mut Rng, clocks: Clocks) -> Result<(Chain, Content), String> {
        let points = self.points();
        for (folder, root) in &self.roots {
            let mut earlier = self.roots.clone();
            earlier.remove(folder);
            let point = points.iter().find(|point| point.cut == root.cut).expect("its point comes first");
            if let Some(chain) = self.chain_of(point, &earlier) {
                let full = Content::default().with_files(&text(self.env.disk(), folder));
                let snapshots = self.snapshots[&chain.points[0].cut].clone();
                let is_calm = clocks.are_right && world.model().is_calm_since(*snapshots.start());
                let passed = self.snapshots[&point.cut].end().saturating_sub(*snapshots.start());
                // Allow an error: each point ages keys by the smallest clock advance of any shard, and the stores do
                // not take their snapshots at the same time.
                let ttl_error_max = if is_calm { passed / 4 + Duration::from_millis(500) } else { Duration::MAX };
                let ttl_fits =
                    |ttl, left: Option<Duration>| left.is_some_and(|left| left.abs_diff(ttl) <= ttl_error_max);
                let ranges = full.without_dead_rows(KeyRange::all());
                let is_live = |key: &[u8]| ranges.iter().any(|range| range.contains(key));
                compare(&content_of(&self.env, &chain)?.rows, &full.rows, is_live, ttl_fits).map_err(|why| {
                    format!("{} differs from the full backup of its snapshot: it {why}", point.name())
                })?;
                world.record().count("points compared with a full backup", 1);
            }
        }
        let mut chains = Vec::from_iter(points.iter().filter_map(|point| self.chain_of(point, &self.roots)));
        let mut last = None;
        for _ in 0..CHECKED_MAX.min(chains.len()) {
            let chain = chains.swap_remove(rng.below(chains.len() as u64) as usize);
            let content = content_of(&self.env, &chain)?;
            let what = format!("the backup's point {}", chain.last().name());
            check_snapshot(world, &content, &what, self.snapshots[&chain.last().cut].clone());
            let windows = Vec::from_iter(chain.points.iter().map(|point| self.snapshots[&point.cut].clone()));
            ttls::check(world, clocks, &content, &windows).map_err(|why| format!("{} {why}", chain.last().name()))?;
            last = Some((chain, content));
        }
        Ok(last.expect("a point can be restored"))
    }
}

/// Returns the time of the next point. A bug with locked keys shows only if nothing else has changed the key since the
/// previous point. So many points come just before a round of transactions, with the next one during that round.
fn next_time(world: &World, rng: &mut Rng) -> Duration {
    let now = world.now();
    if !world.knobs().has_transactions() || rng.chance(0.1) {
        return now + rng.duration(*PAUSE.start(), *PAUSE.end());
    }
    let round = world.knobs().get::<Transactions>().transaction_round;
    let next_round = round * (now.div_duration_f64(round) as u32 + 1);
    match next_round.checked_sub(round / 3).filter(|before| *before > now) {
        Some(before) => before,
        None => next_round + rng.duration(Duration::ZERO, world.knobs().latency_max() * 8),
    }
}

/// Records points until after `heal_at`, and returns one of them, or `None` after a violation. Must run on the
/// watcher's machine.
pub async fn follow_under_faults(world: World, heal_at: Duration, clocks: Clocks) -> Option<BackedUp> {
    let env = world.watcher_env();
    let mut rng = seeded_rng(world.knobs().seed, "points");
    let wall_clock = WallClock::new(&mut rng);
    let (series_env, disk) = world.watcher_env_and_disk(Some(wall_clock.clone()));
    let mut series = Series {
        env: series_env,
        wall_clock,
        folders: Vec::new(),
        roots: BTreeMap::new(),
        running: None,
        snapshots: BTreeMap::new(),
    };
    let changing = async {
        let mut rng = seeded_rng(world.knobs().seed, "backup");
        let mut keys = OwnKeys::default();
        keys.write(&world, &env, &mut rng, heal_at / 2).await;
        for number in [1, 2] {
            world.sleep(rng.duration(Duration::ZERO, heal_at / 6)).await;
            keys.change(&world, &env, &mut rng, number).await;
        }
        // Ignore the outcome: the model knows whether the deletion took effect.
        let program = Program::with_env(env.clone(), nodes_in_turn(&world, &mut rng));
        let _ = program.delete_prefix([BACKUP_PREFIX, b"c"].concat()).await;
    };
    let ((), recorded) = join(changing, with_failing_calls(&world, series.record(&world, &mut rng, heal_at))).await;
    match recorded.and_then(|()| series.check(&world, &mut rng, clocks)) {
        Ok((chain, content)) => Some(BackedUp { disk, content, source: Source::Point(chain) }),
        Err(why) => wrong(&world, why),
    }
}

/// Merges `chain` into a backup of its last point, and opens that backup.
pub fn open_point(env: &Platform, chain: &Chain) -> Result<Backup, String> {
    let disk = &env.shared_disk();
    disk.create_dir(Path::new(SCRATCH)).map_err(|error| error.to_string())?;
    let mut fold =
        Fold::new(Backup::open(disk, &chain.points[0].folder)?, chain, Place::new(disk, Path::new(SCRATCH)))?;
    for point in &chain.points {
        fold.add(disk, point, Fold::first_piece(disk, point)?)?;
    }
    fold.finish()
}

fn content_of(env: &Platform, chain: &Chain) -> Result<Content, String> {
    let mut rows = Rows::new();
    open_point(env, chain)?
        .for_each_row(|key, entry| _ = rows.insert(key, (entry.value, entry.millis.map(Duration::from_millis))))?;
    let files = chain.points.iter().flat_map(|point| env.disk().read(&point.path()).expect("this disk has no faults"));
    let metadata = Content::default().with_files(&String::from_utf8_lossy(&Vec::from_iter(files))).metadata;
    let last = env.disk().read(&chain.last().path()).expect("this disk has no faults");
    let stamp = Content::default().with_files(&String::from_utf8_lossy(&last)).stamp;
    Ok(Content { rows, metadata, stamp })
}
