//! A node that waits for a restore. It asks all others in rounds, and judges each round by its own answers alone, since
//! an administrator may stop a node meanwhile and give it another snapshot.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use super::losses::losses;
use crate::{
    types::{Incarnation, ReplicaId, StoreId, newest},
    wire::{
        Knowledge, MemberInfo, RestoreAnswer, RestoreLoss, RestorePlan, RestoreQuestion, RestoreReport, StoreInfo,
        StoreState,
    },
};

/// More ids than Prophet gives between two snapshots, or in a recovery between them.
const IDS_SKIPPED: u64 = 1 << 33;
/// Callers that are remembered: as many as a cluster has stores.
const CALLERS_MAX: usize = 1024;

/// The end of a wait.
#[derive(Debug, PartialEq)]
pub enum Outcome {
    /// The node saves this plan, and follows it.
    TakePart(Box<RestorePlan>),
    /// The name was used without this folder, which starts as it would without the key.
    Missed,
}

/// See the module.
pub struct Wait {
    name: String,
    own: RestoreReport,
    /// The incarnations that this folder has had.
    runs: Vec<Incarnation>,
    /// The other nodes that have waited in the last round.
    others: BTreeMap<StoreId, RestoreReport>,
    /// The stores that have run without this name in the last round; `None` before the first.
    not_waiting: Option<BTreeSet<StoreId>>,
}

impl Wait {
    /// Begins to wait with the folder that `own` describes, and that has had these `runs`.
    pub fn new(name: String, own: RestoreReport, runs: Vec<Incarnation>) -> Wait {
        assert!(runs.contains(&own.store.incarnation) && !own.store.id.is_none(), "only a registered folder waits");
        Wait { name, own, runs, others: BTreeMap::new(), not_waiting: None }
    }

    /// The value of `restored`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The question of each round.
    pub fn question(&self) -> RestoreQuestion {
        RestoreQuestion { name: self.name.clone(), from: self.own.store.clone() }
    }

    pub(super) fn answer(&mut self, caller: StoreInfo) -> RestoreReport {
        self.own.callers.retain(|known| known.id != caller.id);
        if self.own.callers.len() < CALLERS_MAX {
            self.own.callers.push(caller);
        }
        self.own.clone()
    }

    fn reports(&self) -> impl Iterator<Item = &RestoreReport> {
        self.others.values().chain([&self.own])
    }

    /// The stores that have been heard since the restore, at those addresses. The folders may have older ones.
    pub fn heard(&self) -> impl Iterator<Item = &StoreInfo> {
        self.reports().flat_map(|report| report.callers.iter().chain([&report.store]))
    }

    /// The client addresses for the next round.
    pub fn addresses(&self) -> BTreeSet<String> {
        let missing = self.missing();
        let others = self.heard().chain(&missing).filter(|store| store.client_address != self.own.store.client_address);
        others
            .filter(|store| !self.own.given_up.contains(&store.id))
            .map(|store| store.client_address.clone())
            .collect()
    }

    /// The newest that any folder knows, with each waiting store as it runs now.
    fn knowledge(&self) -> Knowledge {
        let mut known = Knowledge::default();
        for report in self.reports() {
            known.merge(report.knowledge.clone());
            known.merge(Knowledge { stores: vec![report.store.clone()], ..Knowledge::default() });
        }
        for store in known.stores.iter_mut().filter(|store| !store.state.is_gone()) {
            if self.own.given_up.contains(&store.id) {
                store.state = StoreState::Lost;
            } else if let Some(report) = self.reports().find(|report| report.store.id == store.id) {
                // A newer snapshot may know a later incarnation, and would have Prophet refuse this one.
                *store = report.store.clone();
            }
        }
        known
    }

    /// The waiting stores that are not gone.
    fn participants(&self) -> Vec<&RestoreReport> {
        let gone: BTreeSet<_> =
            self.knowledge().stores.iter().filter(|store| store.state.is_gone()).map(|store| store.id).collect();
        self.reports().filter(|report| !gone.contains(&report.store.id)).collect()
    }

    /// The stores that neither wait nor are gone.
    pub fn missing(&self) -> Vec<StoreInfo> {
        let mut stores = self.knowledge().stores;
        stores.retain(|store| {
            !store.state.is_gone() && store.id != self.own.store.id && !self.others.contains_key(&store.id)
        });
        stores
    }

    /// The stores that an administrator has given up for this restore.
    pub fn given_up(&self) -> Vec<StoreInfo> {
        self.knowledge().stores.into_iter().filter(|store| self.own.given_up.contains(&store.id)).collect()
    }

    /// The keys that may lack writes from before the oldest snapshot. They are known only when no store is missing.
    pub fn losses(&self) -> Vec<RestoreLoss> {
        if self.missing().is_empty() { losses(&self.participants()) } else { Vec::new() }
    }

    fn is_running(&self, store: StoreId) -> bool {
        self.not_waiting.as_ref().is_some_and(|stores| stores.contains(&store))
    }

    /// The member with Prophet's latest log, whose node decides. Or the reason why no node may decide yet, with the remedy.
    fn survivor(&self) -> Result<&MemberInfo, String> {
        let missing = self.missing();
        if let Some(store) = missing.iter().find(|store| self.is_running(store.id)) {
            return Err(format!(
                "{} was started with another name or none; start all nodes with the same `restored`. Only if no \
                 snapshot was put back, remove the key instead",
                store.full_name()
            ));
        }
        if !missing.is_empty() {
            return Err(format!(
                "there is no answer from {}; start each node from its snapshot with the same `restored`, or give up one that \
                 has no snapshot with `matrixkv ctl restored --without NODE`",
                Vec::from_iter(missing.iter().map(StoreInfo::full_name)).join(", ")
            ));
        }
        let participants = self.participants();
        let members = participants.iter().filter_map(|report| Some((report.member.as_ref()?, report.store.id)));
        let Some(((survivor, _), _)) = members.max_by_key(|((_, log_end), store)| (*log_end, Reverse(*store))) else {
            return Err("no folder has a member of Prophet; see \"Most disks are lost\" in docs/disasters.md".into());
        };
        if let Some(loss) = losses(&participants).iter().find(|loss| !self.own.accepted.contains(loss)) {
            return Err(format!(
                "the folders lack most replicas of some keys, such as {:?}; `matrixkv ctl restored` lists them, and with \
                 --accept-loss goes on",
                loss.range
            ));
        }
        // A node that has not heard of that could still take another plan from such a store.
        if let Some(report) = participants.iter().find(|report| report.given_up != self.own.given_up) {
            return Err(format!("{} has not heard yet which stores are given up", report.store.full_name()));
        }
        Ok(survivor)
    }

    /// The reason why the node still waits, with the remedy.
    pub fn why(&self) -> String {
        let why = self.survivor().map_or_else(|why| why, |survivor| format!("{} is about to decide", survivor.name));
        format!("the restore {:?} waits: {why}", self.name)
    }

    /// Takes all answers of a round. `None` if the node goes on waiting.
    pub fn step(&mut self, answers: Vec<RestoreAnswer>) -> Option<Outcome> {
        let mut not_waiting = BTreeSet::new();
        let mut used_by = Vec::new();
        let mut plans = Vec::new();
        self.others.clear();
        for answer in answers {
            match answer {
                RestoreAnswer::NotWaiting(store) => _ = not_waiting.insert(store),
                RestoreAnswer::Waiting(report) if report.store.id == self.own.store.id => {}
                RestoreAnswer::Waiting(report) => self.hear(*report),
                RestoreAnswer::Decided(store, plan) => plans.push((store, plan)),
                RestoreAnswer::Used(store) => used_by.push(store),
            }
        }
        self.not_waiting = Some(not_waiting);
        if let Some((_, plan)) = plans.into_iter().find(|(store, _)| !self.own.given_up.contains(store)) {
            let is_own_run =
                |store: &StoreInfo| store.node == self.own.store.node && self.runs.contains(&store.incarnation);
            let takes_part = plan.knowledge.stores.iter().any(|store| is_own_run(store) && !store.state.is_gone());
            return Some(if takes_part { Outcome::TakePart(plan) } else { Outcome::Missed });
        }
        // A store that no folder knows may have begun with the key a moment after the decision, and lack the plan.
        if self.missing().iter().any(|store| used_by.contains(&store.id)) {
            return Some(Outcome::Missed);
        }
        let survivor = self.survivor().ok().filter(|survivor| survivor.node == self.own.store.node)?;
        Some(Outcome::TakePart(Box::new(self.plan(survivor))))
    }

    fn hear(&mut self, report: RestoreReport) {
        self.own.given_up.extend(&report.given_up);
        self.accept(&report.accepted);
        self.others.insert(report.store.id, report);
    }

    fn accept(&mut self, losses: &[RestoreLoss]) {
        for loss in losses {
            if !self.own.accepted.contains(loss) {
                self.own.accepted.push(loss.clone());
            }
        }
    }

    fn plan(&self, survivor: &MemberInfo) -> RestorePlan {
        let participants = self.participants();
        let mut knowledge = self.knowledge();
        // Prophet may know splits and merges that no folder has, so only the replicas count.
        knowledge.shards =
            newest(participants.iter().flat_map(|report| &report.replicas)).into_iter().cloned().collect();
        let replicas = knowledge.shards.iter().flat_map(|shard| &shard.peers).map(|peer| peer.replica.0);
        let first_id =
            self.reports().map(|report| report.last_id).chain(replicas).fold(knowledge.stamp(), u64::max) + IDS_SKIPPED;
        for store in &mut knowledge.stores {
            store.restored = Some(first_id);
        }
        let survivor = MemberInfo { id: ReplicaId(first_id), voter: true, ..survivor.clone() };
        RestorePlan { name: self.name.clone(), survivor, knowledge, losses: losses(&participants) }
    }

    /// An administrator gives up the missing stores with these names or numbers, and perhaps accepts the losses that remain
    /// then. After an error nothing has changed.
    pub fn confirm(&mut self, without: &[String], accepts_loss: bool) -> Result<(), String> {
        if self.not_waiting.is_none() {
            return Err("this node has not asked the others yet; try again".into());
        }
        // The caller has passed only the users of this snapshot.
        let users =
            |report: &RestoreReport| report.knowledge.policy.clone().map(|policy| policy.users).unwrap_or_default();
        let newest = self.reports().max_by_key(|report| report.knowledge.stamp());
        if let Some(newest) = newest.filter(|newest| users(newest) != users(&self.own)) {
            return Err(format!("the snapshot of {} has newer users, so send this command there", newest.store.name));
        }
        let is_named = |store: &StoreInfo, name: &String| store.name == *name || store.id.0.to_string() == *name;
        let (lost, left): (Vec<_>, Vec<_>) =
            self.missing().into_iter().partition(|store| without.iter().any(|name| is_named(store, name)));
        let given_up = self.given_up();
        if let Some(name) = without.iter().find(|name| !lost.iter().chain(&given_up).any(|store| is_named(store, name)))
        {
            return Err(format!("{name:?} is no store that is missing from this restore"));
        }
        if let Some(store) = lost.iter().find(|store| self.is_running(store.id)) {
            return Err(format!("{} answers, so it is not lost", store.full_name()));
        }
        if let Some(store) = left.first().filter(|_| accepts_loss) {
            return Err(format!("the loss is not known while {} is missing", store.full_name()));
        }
        self.own.given_up.extend(lost.iter().map(|store| store.id));
        if accepts_loss {
            self.accept(&self.losses());
        }
        Ok(())
    }
}
