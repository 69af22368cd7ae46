//! Permanently destroys the disks of a majority of some shards' replicas, and often of a majority of Prophet's members.
//! An administrator then recovers the cluster as docs/disasters.md describes, while other faults continue.
//!
//! The disks are destroyed at a moment when each shard has a surviving replica with all of its data. No write that a
//! client has seen may therefore be lost, and all history checks stay in force. To test writes that may be lost, the
//! fault uses the *witness*: a shard that holds only the fault's own keys.

mod absence;
mod administrator;
mod comeback;
mod merging;
mod parting;
mod preview;

use std::{path::Path, time::Duration};

use futures_util::future::join;
use matrixkv::{
    api::operators::Admin,
    env::Disk,
    types::{KeyRange, Rng, Shard, ShardId},
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use self::{absence::AWAY, administrator::Administrator};
use super::{
    Drawn, FaultType, Injected, Site,
    admin::{command, store_of},
    procedure::{LASTS, Procedure},
};
use crate::{
    check::{
        Invariant, Past,
        register::{Fate, Register},
        sums::STORE,
    },
    cluster::{
        Cluster,
        call::{Call, Called, encoded},
        probe, retry, wait_until,
    },
    env::{Image, KillKind},
    knobs::{Knobs, pick},
    show, span,
    world::{State, World},
};

/// The witness's start key, the key at which it may be split just before the disaster, and its end key.
const BOUNDS: [&str; 3] = ["witness/", "witness/m", "witness0"];

/// The keys of the witness, one in each half.
const KEYS: [&str; 2] = ["witness/a", "witness/z"];

/// How often to poll for a moment at which the disaster can happen.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The delay before a request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// How long the fault tries to set up a special kind of loss before it falls back to a plain loss of the majority.
const SETUP_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a surviving node may be kept down while the administrator gives up the lost stores.
const SURVIVOR_AWAY: Duration = Duration::from_secs(20);

/// The exclusive upper bound of a drawn `pick`. Every node count up to six divides it, so each node is equally likely.
const PICKS: usize = 60;

/// Which replicas of the witness are lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Loss {
    /// A majority.
    Majority,
    /// A majority, and one more node.
    Wider,
    /// A majority, after a replica that is left has missed writes and a split.
    Behind,
    /// All of them.
    All,
    /// Most members of Prophet, after the others have missed a split, moves, a new store and changes of the policy.
    Forgotten,
    /// A majority, and that of another shard in the midst of a merge.
    Merging,
}

/// Destroys the disks of the nodes that hold a majority of a shard's replicas.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LoseMajority {
    /// The number picks the nodes.
    pub pick: usize,
    /// The kind of loss.
    pub loss: Loss,
    /// The time until the administrator begins.
    #[serde(with = "span")]
    pub down: Duration,
}

/// The state of a disaster, from its preparation to the checks after the recovery.
struct Disaster {
    world: World,
    /// The store of each node.
    stores: Vec<u64>,
    /// The stores whose data directories were destroyed.
    lost_stores: Vec<u64>,
    /// The nodes of those stores, and a forked world that keeps copies of their old data directories.
    old_directories: Option<(Vec<usize>, World)>,
    /// The values of [`KEYS`].
    values: [Register<Option<String>>; 2],
    /// Every write to the witness that was acknowledged by this time must survive.
    kept_until: Duration,
    /// The highest version that a read of the first key has returned.
    version: Option<u64>,
}

impl FaultType for LoseMajority {
    const NAMES: &'static [&'static str] = &["lose-majority"];
    const WAITS: bool = true;
    const TAKES_A_VOTER: bool = true;

    fn draw(_: &str, Drawn { down, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        use Loss::{All, Behind, Forgotten, Majority, Wider};
        let loss = pick(rng, &[Majority, Wider, Behind, Behind, All, Forgotten, Forgotten, Forgotten]);
        // Only with five replicas do two voters survive, so that their logs can differ.
        let loss = if knobs.replicas == 5 && rng.chance(0.7) { Behind } else { loss };
        let pick = rng.below(PICKS as u64) as usize;
        LoseMajority { pick, loss: if knobs.merges() && rng.chance(0.5) { Loss::Merging } else { loss }, down }
    }

    fn lasts(&self) -> Duration {
        LASTS * 2 + self.down + if self.loss == Loss::Forgotten { LASTS + AWAY * 2 } else { Duration::ZERO }
    }

    fn words(&self) -> String {
        let words = match self.loss {
            Loss::Majority => "most replicas of a shard",
            Loss::Wider => "most replicas of a shard, and one more node",
            Loss::Behind => "most replicas of a shard, of which another one is behind",
            Loss::All => "all replicas of a shard",
            Loss::Forgotten => "most members of Prophet, of which the others are behind",
            Loss::Merging => "most replicas of a shard that is being merged",
        };
        words.into()
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        // A run has only one witness shard, so it can have only one disaster.
        if std::mem::replace(&mut world.agenda().has_disaster, true) {
            return Err("a run has only one disaster");
        }
        let mut disaster = Disaster::prepare(world).await;
        let LoseMajority { pick, down, .. } = *self;
        if self.loss == Loss::Forgotten
            && let Some(absence) = disaster.plan_absence(self.pick).await
        {
            disaster.begin_absence(&absence);
            let (away, other) = (show::nodes(&absence.away), absence.other);
            site.report(AWAY * 2 + down, &format!("{away} stay away from Prophet, while node{other} keeps up"));
            Procedure::begin(world, async move |mut procedure| {
                disaster.play_absence(&mut procedure, &absence, down, pick).await;
                disaster.finish(&mut procedure, pick).await;
            });
            return Ok(());
        }
        let (lost, behind) = match disaster.try_special(self).await {
            Some(special) => special,
            None => (disaster.wait_for_moment(self).await, None),
        };
        let files = world.disk(lost[0]).image();
        disaster.destroy(&lost);
        if pick % 4 == 1 && !world.knobs().old_builds {
            quarantine(world, lost[0], &files);
        }
        world.agenda().clients_wait_until = Duration::ZERO;
        site.report(self.down, &format!("{} lose all that was on their disks", show::nodes(&lost)));
        Procedure::begin(world, async move |mut procedure| {
            procedure.world.sleep(down).await;
            behind.inspect(|node| procedure.world.restart(*node));
            disaster.recover(&mut procedure, &lost, None, pick).await;
            behind.inspect(|node| procedure.world.net().set_bandwidth(*node, None));
            disaster.finish(&mut procedure, pick).await;
        });
        Ok(())
    }
}

impl Disaster {
    /// Waits until the cluster has formed, then creates the witness shard and writes its keys.
    async fn prepare(world: &World) -> Disaster {
        let values = [Register::new(None), Register::new(None)];
        let mut disaster = Disaster {
            world: world.clone(),
            stores: Vec::new(),
            lost_stores: Vec::new(),
            old_directories: None,
            values,
            kept_until: Duration::ZERO,
            version: None,
        };
        while disaster.stores.len() < world.knobs().nodes {
            match store_of(world, disaster.stores.len()).await {
                Some(store) => disaster.stores.push(store),
                None => world.sleep(RETRY_DELAY).await,
            }
        }
        while probe::has_all_members(world).await.is_err()
            || !disaster.split(BOUNDS[0]).await
            || !disaster.split(BOUNDS[2]).await
            || !disaster.write("old").await
        {
            world.sleep(RETRY_DELAY).await;
        }
        disaster
    }

    /// Requests a split at `key` if needed. Returns whether a shard begins there afterwards.
    async fn split(&self, key: &str) -> bool {
        let begins = || self.world.model().shards.iter().any(|shard| shard.range.start == key.as_bytes());
        if !begins() {
            self.world.intend(|intents| intents.boundaries.begin(key, true, self.world.now()));
            Call::post("/split", json!({ "key": key })).to_any(&self.world, self.world.now().as_millis() as u64).await;
        }
        begins()
    }

    /// Writes `value` to both keys of the witness. Returns whether both writes were acknowledged.
    async fn write(&mut self, value: &str) -> bool {
        for (key, register) in KEYS.iter().zip(&mut self.values) {
            let (world, call) = (&self.world, Call::post("/set", json!({ "key": key, "value": value })));
            let write = register.begin(Some(value.to_owned()), world.now());
            let fate = call.to_any(world, world.now().as_millis() as u64).await.fate(world.now());
            register.end(write, fate);
            if !matches!(fate, Fate::Done(_)) {
                return false;
            }
        }
        let read = read_key(KEYS[0]).to_any(&self.world, self.world.now().as_millis() as u64).await;
        self.version = self.version.max(version(&read));
        true
    }

    fn voters(&self, shard: &Shard) -> Vec<usize> {
        shard.voters().filter_map(|peer| self.stores.iter().position(|store| *store == peer.store.0)).collect()
    }

    /// Returns the nodes to destroy, and the witness's last voter, which survives unless `loss` takes all replicas.
    fn choose(&self, pick: usize, loss: Loss) -> Option<(Vec<usize>, usize)> {
        let shards = self.world.model().shards.descriptors();
        let mut voters = self.voters(shards.iter().find(|shard| is_witness(shard))?);
        let count = Some(voters.len()).filter(|count| *count >= 3)?;
        voters.rotate_left(pick % count);
        let mut lost = if loss == Loss::All { voters.clone() } else { voters[..count / 2 + 1].to_vec() };
        let others: Vec<_> = (0..self.stores.len()).filter(|node| !voters.contains(node)).collect();
        if loss == Loss::Wider {
            lost.push(others[pick.checked_rem(others.len())?]);
        }
        Some((lost, voters[count - 1]))
    }

    /// Returns whether the `lost` nodes can be destroyed now: they are running, no procedure is in progress, and the
    /// other nodes hold all data of Prophet and of the `needed` shards.
    fn is_survivable(&self, lost: &[usize], needed: impl Fn(&Shard) -> bool) -> bool {
        if lost.iter().any(|node| self.world.state(*node) != State::Up) || self.world.procedure().is_some() {
            return false;
        }
        let shards = self.world.model().shards.descriptors();
        let members = self.world.model().intents.members.clone();
        members.iter().any(|node| !lost.contains(node) && self.world.model().progress.has_all(*node, ShardId::METADATA))
            && shards.iter().filter(|shard| needed(shard)).all(|shard| self.is_kept(shard, lost))
    }

    /// Returns whether a voter outside the `lost` nodes has all of the shard's data.
    fn is_kept(&self, shard: &Shard, lost: &[usize]) -> bool {
        self.voters(shard)
            .iter()
            .any(|node| !lost.contains(node) && self.world.model().progress.has_all(*node, shard.id))
    }

    /// Waits until a majority of the witness can be destroyed without losing any write, and returns those nodes. The
    /// caller must destroy them before time advances.
    async fn wait_for_moment(&mut self, fault: &LoseMajority) -> Vec<usize> {
        let chosen = || self.choose(fault.pick, Loss::Majority).filter(|(lost, _)| self.is_survivable(lost, |_| true));
        let chosen = retry(&self.world, Duration::MAX, POLL_INTERVAL, || async { chosen().ok_or(()) });
        let (lost, _) = chosen.await.expect("it waits for ever");
        self.kept_until = self.world.now();
        lost
    }

    /// Tries to set up the special kind of loss that `fault` asks for. Returns the nodes to destroy immediately and,
    /// for `Loss::Behind`, the lagging node, which has been killed.
    async fn try_special(&mut self, fault: &LoseMajority) -> Option<(Vec<usize>, Option<usize>)> {
        let (world, is_all) = (self.world.clone(), fault.loss == Loss::All);
        if fault.loss == Loss::Forgotten {
            return None;
        }
        if fault.loss == Loss::Merging {
            return Some((self.wait_for_merge(fault.pick).await?, None));
        }
        if fault.loss == Loss::Behind {
            self.prepare_parting(fault.pick).await;
        }
        let until = world.now() + SETUP_TIMEOUT;
        // Pause the clients, so that the lagging replica misses no writes to their shards.
        if fault.loss == Loss::Behind {
            world.agenda().clients_wait_until = until + SETUP_TIMEOUT;
            world.sleep(RETRY_DELAY).await;
        }
        if is_all {
            self.spare_others(fault.pick).await;
        }
        let is_survivable = |lost: &[usize]| self.is_survivable(lost, |shard| !is_all || !is_witness(shard));
        let choose = |pick| self.choose(pick, fault.loss).filter(|(lost, _)| is_survivable(lost));
        let choose_any = || async { (fault.pick..).take(self.stores.len()).find_map(choose).ok_or(()) };
        let chosen = retry(&world, until, POLL_INTERVAL, choose_any).await.ok();
        let mut special = chosen.clone().map(|(lost, _)| (lost, None));
        self.kept_until = if is_all { Duration::ZERO } else { world.now() };
        if let Some((mut lost, behind)) = chosen.filter(|_| fault.loss == Loss::Behind) {
            special = self.leave_behind(&mut lost, behind, fault.pick).await.then_some((lost, Some(behind)));
        }
        match special {
            Some(_) => world.record().count(&format!("majorities lost: {:?}", fault.loss).to_lowercase(), 1),
            None => world.agenda().clients_wait_until = Duration::ZERO,
        }
        special
    }

    /// Requests an extra replica for each other shard that would lose all its replicas along with the witness.
    async fn spare_others(&self, pick: usize) {
        let Some((lost, _)) = self.choose(pick, Loss::All) else { return };
        let Some(left) = (0..self.stores.len()).find(|node| !lost.contains(node)) else { return };
        let mut shards = self.world.model().shards.descriptors();
        shards.retain(|shard| !is_witness(shard) && self.voters(shard).iter().all(|node| lost.contains(node)));
        for shard in shards {
            command(Admin::AddReplica { shard: shard.id.0, store: self.stores[left] }).to(&self.world, left).await;
        }
    }

    /// Kills the node `behind`, so that it misses writes and a split of the witness. Returns true if the `lost` nodes
    /// can be destroyed right now. Otherwise leaves `behind` running and returns false.
    async fn leave_behind(&mut self, lost: &mut Vec<usize>, behind: usize, pick: usize) -> bool {
        let world = self.world.clone();
        let until = world.now() + SETUP_TIMEOUT;
        if !world.kill(behind, KillKind::Process).await {
            return false;
        }
        let mut is_ready = false;
        while !is_ready && world.now() < until {
            is_ready = self.write("new").await && self.split(BOUNDS[1]).await;
            world.sleep(POLL_INTERVAL).await;
        }
        // Wait until Prophet knows of the split. The recovery would undo a split that only the lost nodes know, and the
        // range checker does not allow a split to be undone.
        let mut is_known = false;
        while is_ready && !is_known && world.now() < until {
            let number = world.now().as_millis() as u64;
            let half =
                world.model().shards.descriptors().into_iter().find(|shard| shard.range.contains(KEYS[1].as_bytes()));
            let explain = Call::get(format!("/explain?shard={}", half.map_or(0, |half| half.id.0)));
            is_known = explain.to_any(&world, number).await.status() == Some(200);
            world.sleep(POLL_INTERVAL * 5).await;
        }
        if is_known {
            self.part_halves(lost, behind, pick).await;
        }
        let lost = &*lost;
        let is_moment = || self.is_survivable(lost, |shard| !is_witness(shard));
        if !is_known || !wait_until(&world, until.max(world.now()) + POLL_INTERVAL * 10, POLL_INTERVAL, is_moment).await
        {
            world.net().set_bandwidth(behind, None);
            world.restart(behind);
            return false;
        }
        // The recovery uses the longest surviving log, which may be on a replica other than the lagging one.
        if self.is_survivable(lost, is_witness) {
            self.kept_until = world.now();
        }
        for half in self.half_at_risk(lost, behind) {
            world.record().observer.lost_shard(half.id);
        }
        true
    }

    /// Returns the shards of the witness's second half (which may have split again) whose data may be lost entirely.
    ///
    /// No surviving node has a replica of these shards, so their rows exist only in the pre-split replica on `behind`.
    /// The first half can destroy that replica before anyone knows of the loss: by sending it a snapshot, if the first
    /// half keeps its majority, or by telling it that it was removed. If neither can happen, the result is empty.
    fn half_at_risk(&self, lost: &[usize], behind: usize) -> Vec<Shard> {
        let mut shards = self.world.model().shards.descriptors();
        let Some(first) = shards.iter().find(|shard| shard.range.contains(KEYS[0].as_bytes())).cloned() else {
            return Vec::new();
        };
        let (voters, is_left) = (self.voters(&first), |node: &usize| !lost.contains(node));
        let has_majority = 2 * voters.iter().copied().filter(is_left).count() > voters.len();
        let tells_removal = !voters.contains(&behind) && voters.iter().any(is_left);
        let has_replica = |shard: &Shard| {
            (0..self.stores.len()).filter(is_left).any(|node| self.world.model().progress.has_data(node, shard.id))
        };
        shards.retain(|shard| is_witness(shard) && shard.range.start > first.range.start && !has_replica(shard));
        if has_majority || tells_removal { shards } else { Vec::new() }
    }

    /// Cuts the power of the `lost` nodes and wipes their disks. They stay down until the administrator starts them.
    fn destroy(&mut self, lost: &[usize]) {
        self.lost_stores.extend(lost.iter().map(|node| self.stores[*node]));
        let world = &self.world;
        let (nodes, copies) = self.old_directories.get_or_insert_with(|| (Vec::new(), world.fork(0)));
        if !nodes.is_empty() {
            // The directories that were copied earlier lack the promises that their nodes have made since.
            copies.intend(|intents| intents.past = Past::Forked);
        }
        nodes.extend(lost);
        for node in lost {
            assert!(world.end(*node, KillKind::Power), "node{node} was up");
            copies.give_data_dir(*node, &world.disk(*node).image(), true);
            world.replace_data_dir(*node);
            world.keep_away(*node);
        }
        let mut shards = world.model().shards.descriptors();
        shards.retain(|shard| self.voters(shard).iter().all(|node| lost.contains(node)));
        shards.iter().for_each(|shard| world.record().observer.lost_shard(shard.id));
    }

    /// Recovers the cluster as an administrator would, and checks the recovery's preview. The `lost` nodes restart with
    /// empty data directories; the `renewed` node already has.
    async fn recover(&self, procedure: &mut Procedure, lost: &[usize], renewed: Option<usize>, pick: usize) {
        let world = &self.world;
        // Divide `pick`, because its remainders already chose the lost nodes.
        let mut administrator = Administrator::new(self.stores.len(), lost, renewed, pick / 7);
        let preview = administrator.preview(procedure).await;
        let may_start_at_once = preview.response.prophet_keeps_majority;
        let (dead, left): (Vec<_>, Vec<_>) = world.members().into_iter().partition(|node| lost.contains(node));
        if may_start_at_once != (left.len() > dead.len()) {
            world.report_wrong_admin_response(format!(
                "the preview is wrong about Prophet, of whose members {left:?} are left"
            ));
        }
        if may_start_at_once {
            administrator.start_lost(procedure);
        }
        administrator.reach_prophet(procedure).await;
        if !may_start_at_once {
            administrator.start_lost(procedure);
        }
        // Decide by the size of `pick`: its remainder chooses the node to query, and every such choice must have its
        // preview checked in some runs.
        let late = (pick >= PICKS / 2).then(|| self.keep_survivor_away(lost, renewed)).flatten();
        let returning = async {
            if let Some(node) = late {
                world.sleep(SURVIVOR_AWAY).await;
                world.bring_back(node);
            }
        };
        join(administrator.give_up_stores(procedure), returning).await;
        // Skip the check if a survivor was kept down, because Prophet may have replaced its replicas.
        if late.is_none() {
            preview.check(world, &self.lost_stores);
        }
    }

    /// Kills a surviving node that has a voter of the witness and is not a member of Prophet, and returns it. The
    /// recovery must wait for this node.
    fn keep_survivor_away(&self, lost: &[usize], renewed: Option<usize>) -> Option<usize> {
        let (world, members) = (&self.world, self.world.model().intents.members.clone());
        let shards = world.model().shards.descriptors();
        let mut voters = shards.iter().filter(|shard| is_witness(shard)).flat_map(|shard| self.voters(shard));
        let node = voters.find(|node| !lost.contains(node) && !members.contains(node) && Some(*node) != renewed)?;
        if !world.end(node, KillKind::Process) {
            return None;
        }
        world.keep_away(node);
        Some(node)
    }

    /// Checks the witness after the recovery. For half of the picks, then restarts nodes from their old data
    /// directories.
    async fn finish(&self, procedure: &mut Procedure, pick: usize) {
        self.read_witness(procedure).await;
        self.write_witness(procedure).await;
        // Divide `pick`, because its remainders already chose the lost nodes.
        if (pick / 5).is_multiple_of(2) {
            self.restart_from_old_directories(pick).await;
        }
    }

    /// Checks that the witness lost only writes that no surviving replica had, and that all nodes read the same values.
    async fn read_witness(&self, procedure: &Procedure) {
        let world = &self.world;
        for (key, register) in KEYS.iter().zip(&self.values) {
            let mut possible: Vec<_> = register.since(self.kept_until).cloned().collect();
            for node in 0..world.knobs().nodes {
                let read = procedure.insist_at(node, read_key(key)).await.json();
                let found = read["value"].as_str().filter(|_| read["found"] == true).map(String::from);
                if !possible.contains(&found) {
                    let message =
                        format!("after the recovery node{node} reads {found:?} for {key}, not one of {possible:?}");
                    return world.record().violation(Invariant::Durable, world.now(), message);
                }
                // A write that got no response may have been waiting in a surviving node, and may still take effect.
                let open: Vec<_> = register.since(Duration::MAX).cloned().collect();
                possible.retain(|value| *value == found || open.len() > 1 && open.contains(value));
            }
        }
    }

    /// Checks that a new write gets a higher version than any read before the disaster, even if writes were lost.
    async fn write_witness(&self, procedure: &mut Procedure) {
        let Some(before) = self.version else { return };
        let is_done = |called: &Called| called.status() == Some(200);
        procedure.insist(&Call::post("/set", json!({ "key": KEYS[0], "value": "recovered" })), is_done).await;
        let read = procedure.insist(&read_key(KEYS[0]), is_done).await;
        if let Some(after) = version(&read).filter(|after| *after <= before) {
            let message = format!("{} had version {before}, and a write after the recovery got {after}", KEYS[0]);
            self.world.record().violation(Invariant::Keys, self.world.now(), message);
        }
    }
}

/// Puts the old `files` of `node` into its empty data directory, named as if the node had quarantined them.
fn quarantine(world: &World, node: usize, files: &Image) {
    let (disk, folder) = (world.disk(node), Path::new(STORE).parent().expect("it lies in a folder"));
    disk.put_back(files);
    disk.revive();
    let mount = disk.mount();
    for name in mount.list(folder).expect("a new disk has no faults") {
        mount.rename(&folder.join(&name), &folder.join(format!("damaged-1.{name}"))).expect("it has no faults");
    }
    mount.sync_dir(folder).expect("it has no faults");
    world.intend(|intents| intents.damage.files_aside = Some(node));
    disk.fence();
}

fn read_key(key: &str) -> Call {
    Call::get(format!("/get?key={}", encoded(key)))
}

/// Returns the version in the response to a read.
fn version(called: &Called) -> Option<u64> {
    called.0.as_ref().ok()?.version()
}

/// Returns the key range of the witness, in which writes may be lost.
pub(crate) fn witness_keys() -> KeyRange {
    KeyRange { start: BOUNDS[0].into(), end: BOUNDS[2].into() }
}

/// Returns whether `key` is within the witness or at its ends, where other faults must not merge shards.
pub(super) fn is_boundary_of_witness(key: &str) -> bool {
    (BOUNDS[0]..=BOUNDS[2]).contains(&key)
}

fn is_witness(shard: &Shard) -> bool {
    let [start, _, end] = BOUNDS.map(str::as_bytes);
    (start..end).contains(&shard.range.start.as_slice())
}
