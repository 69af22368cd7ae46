//! Prophet places replicas and allocates ids, like TiKV's PD. A small raft group replicates the cluster metadata: ids,
//! stores, shards, members and settings. The group's leader also builds an in-memory view of the running cluster from
//! heartbeats, and makes all scheduling decisions.
//!
//! Like the store, Prophet is a plain state machine driven by `step`, `ready` and `advance`. The two interact only
//! through messages.
//!
//! Invariants:
//! - an id is allocated only once, and later ids are greater. Ids come from a replicated counter, and a leader
//!   allocates only ids that it has reserved itself;
//! - each order carries the epoch on which it was based, so a delayed order or one from a deposed leader is ignored;
//! - nothing is destroyed merely because Prophet does not know about it;
//! - every removal of a voter or a store passes the safety checks in `guard.rs`;
//! - decisions follow the replicated cluster settings, never the leader's own configuration file, except for the
//!   [`access`] rules;
//! - each leader starts with an empty view, and moves nothing until most stores have reported.

mod access;
mod activity;
mod addresses;
mod admin;
mod by_store;
pub mod checker;
pub mod cluster;
mod conditions;
mod copies;
mod decide;
mod guard;
mod health;
mod invariants;
mod io;
mod leader;
mod load;
mod members;
mod merges;
mod meta;
pub mod operator;
mod partners;
mod places;
mod policy;
mod recovery;
mod removal;
mod requests;
pub mod scheduler;
mod settings;
mod slow;
mod successors;
mod survivor;
mod version;
mod view;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub use io::{Ended, Input, ProphetConfig, ProphetReady, ProphetStatus, Send, Ticket};
pub use meta::{Command, MetaMachine, Reply};
#[doc(hidden)]
pub use removal::ESTABLISHED_STORES;
pub use view::{ClusterView, HeardStore, Load};

use self::leader::{Leader, Leadership};
use crate::{
    config::ClusterSettings,
    engine::{Batch, EngineError, View},
    log, planted,
    probe::probe,
    raft::{Group, Outcome, Outgoing},
    threshold::{Threshold, threshold},
    types::{ClusterId, ClusterVersion, Fact, Incarnation, Instant, NodeToken, ReplicaId, Rng, ShardId},
    wire::{JoinReply, Leaderless, MemberInfo, ProphetReply, RaftMessage, StoreHeartbeat},
};

/// Number of ids that a leader reserves from the replicated counter per proposal. Ids still unused when the leader
/// steps down are discarded.
const IDS_AT_ONCE: Threshold<u64> = threshold!("reserved-ids", 1024);
/// How often the leader persists the latest store heartbeats, in store heartbeat intervals.
const HEARTBEATS_PER_SAVE: u32 = 6;
/// How often the leader runs the schedulers and checks for unresponsive stores.
const SCHEDULE_EVERY: Duration = Duration::from_millis(100);

/// A request that is waiting for a proposal to be applied, or for a quorum to confirm the leadership.
enum Waiting {
    Register(Ticket),
    /// A heartbeat from an unknown store, which only a confirmed leader may reject.
    Unknown(Ticket, NodeToken, StoreHeartbeat, Vec<Leaderless>),
    Question(Ticket, policy::Question),
    Join(Ticket, MemberInfo),
    /// A reservation of more ids from the replicated counter.
    Ids,
    Admin(Ticket),
    /// Adds, replaces or removes a user. The ticket is `None` when Prophet itself adds the first administrator.
    UserChange(Option<Ticket>),
    /// Removes a member. The ticket is `Some` if an administrator requested the removal.
    Removal(Option<Ticket>, MemberInfo),
    /// A proposal made by Prophet itself, which needs no response.
    NoRequest,
}

/// One member of Prophet's raft group.
pub struct Prophet {
    group: Group<MetaMachine>,
    incarnation: Incarnation,
    config: ProphetConfig,
    rng: Rng,
    heard: addresses::Heard,
    leader: Leadership,
    waiting: BTreeMap<u64, Waiting>,
    next_token: u64,
    now: Instant,
    ticks: u64,
    next_schedule: Instant,
    next_patrol: Instant,
    /// Set while this member is rebuilding the group with itself as the only member, after a quorum loss or a restore.
    survivor: Option<survivor::Survivor>,
    callers: survivor::Callers,
    ended: Option<Ended>,
    next_ready: ProphetReady,
    /// Whether `ready` has run the raft group since the last `advance`.
    turned: bool,
}

impl Prophet {
    /// Writes the initial state of a new cluster's first member, including the initial settings.
    pub fn write_founding(
        cluster: ClusterId,
        founder: &MemberInfo,
        version: ClusterVersion,
        settings: ClusterSettings,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let machine = MetaMachine::found(cluster, founder, version, settings, batch);
        let peers = [meta::peer_of(founder)];
        Group::write_first(ShardId::METADATA, founder.id, &peers, &machine, batch)
    }

    /// Writes the initial state of a member that has joined the group and is waiting for its first raft snapshot.
    pub fn write_joined(id: ReplicaId, batch: &mut Batch) {
        Group::<MetaMachine>::write_uninitialised(ShardId::METADATA, id, 0, batch);
    }

    /// Erases the log of a member that was replaced. Must share a batch with [`Self::write_joined`].
    ///
    /// This is safe because a leader has readmitted the node, so another copy of the metadata exists. The first raft
    /// snapshot replaces the metadata rows.
    pub fn erase_replaced(batch: &mut Batch) -> Result<(), EngineError> {
        Group::<MetaMachine>::erase_unopened(ShardId::METADATA, batch)
    }

    /// Opens the member from its persisted state in `view`, and campaigns immediately if it is the only voter.
    pub fn open(
        now: Instant,
        incarnation: Incarnation,
        config: ProphetConfig,
        rng: Rng,
        view: &View,
    ) -> Result<Prophet, EngineError> {
        let mut prophet = Prophet::open_idle(now, incarnation, config, rng, view)?;
        prophet.group.campaign_alone();
        Ok(prophet)
    }

    /// Opens the member without campaigning, even if it is the only voter, so that the persisted log stays unchanged.
    pub fn open_idle(
        now: Instant,
        incarnation: Incarnation,
        config: ProphetConfig,
        mut rng: Rng,
        view: &View,
    ) -> Result<Prophet, EngineError> {
        let group = Group::open(ShardId::METADATA, incarnation, config.group.clone(), rng.fork(), 0, view)?;
        Ok(Prophet {
            group,
            incarnation,
            config,
            rng,
            heard: addresses::Heard::default(),
            leader: Leadership::default(),
            waiting: BTreeMap::new(),
            next_token: 1,
            now,
            ticks: 0,
            next_schedule: Instant::default(),
            next_patrol: Instant::default(),
            survivor: None,
            callers: survivor::Callers::new(now),
            ended: None,
            next_ready: ProphetReady::default(),
            turned: false,
        })
    }

    /// Processes one input. Never blocks and never reads the disk.
    pub fn step(&mut self, now: Instant, input: Input) {
        self.now = self.now.max(now);
        // A sole voter is already the leader when it is opened, so check before the first input too.
        self.notice_leadership();
        // Propose the first administrator before handling the input, so that no request can create another first user
        // ahead of it.
        self.add_first_admin();
        match input {
            Input::Tick => self.tick(),
            Input::Raft { cluster, from, message } => self.step_raft(cluster, from, message),
            Input::Request { ticket, node, request } => self.request(ticket, node, request),
            Input::Join { ticket, request } => self.join(ticket, request),
            Input::Called { from, is_passed_on } => self.called(from, is_passed_on),
            Input::Removed(replica) => self.removed_from_group(replica, Ended::Removed),
            Input::Replaced(replica) => self.removed_from_group(replica, Ended::Replaced),
            Input::CalledFrom(other) => self.called_from(other),
            Input::HandOver => self.group.hand_over(),
            Input::KeepHandingOver => _ = self.group.keep_handing_over(),
        }
        self.notice_leadership();
    }

    fn step_raft(&mut self, cluster: ClusterId, from: Option<Box<MemberInfo>>, message: RaftMessage) {
        let sender = message.from.replica;
        if let Some(meta) = self.meta() {
            // The node may have accepted the message before it knew its own cluster id, so check the id here.
            if !cluster.is_none() && cluster != meta.cluster() {
                return;
            }
            if let Some(removed) = meta.removed_member(sender) {
                let address = from.map_or_else(|| removed.peer_address.clone(), |from| from.peer_address);
                return self.notify_removed(address, sender);
            }
        }
        if let Some(from) = from.filter(|from| from.id == sender) {
            self.hear_member(*from);
        }
        self.group.step(message);
    }

    fn tick(&mut self) {
        self.ticks += 1;
        self.group.tick(self.now, self.ticks, &BTreeSet::new());
        self.notice_leadership();
        self.call_members();
        if self.group.leads() && self.is_migrating() {
            self.finish_migration();
        } else if self.group.leads() {
            self.promote_members();
            self.refill_ids();
            self.save_heartbeats();
            if self.now >= self.next_schedule {
                self.next_schedule = self.now + SCHEDULE_EVERY;
                self.save_addresses();
                self.judge_stores();
                self.raise_version();
                self.share_settings();
                self.recover_shards();
                self.judge_conditions();
                self.follow_load();
                self.schedule();
            }
        }
    }

    /// Creates the [`Leader`] state when this member becomes leader, and drops it when the member steps down.
    fn notice_leadership(&mut self) {
        let leads = self.group.leads();
        if self.leader.is_held() == leads {
            return;
        }
        log::info!("this node {} Prophet", if leads { "leads" } else { "no longer leads" });
        if !leads {
            probe!(
                Prophet,
                self.leader.view().operators.running().next().is_some(),
                "Prophet's leader steps down while operators run"
            );
            self.leader.end();
            return;
        }
        self.leader.begin(Leader::new(self.now, self.now + self.save_interval()));
        planted!(GiveIdTwice, {
            let next = self.meta().map(MetaMachine::next_id);
            self.leader.get_mut().receive_ids(next.map(|next| next.saturating_sub(IDS_AT_ONCE.get()).max(1)..next));
        });
        self.refill_ids();
    }

    fn refill_ids(&mut self) {
        let is_short = self.leader.is_held() && self.leader.get().needs_ids(IDS_AT_ONCE.get() / 2);
        if self.group.leads() && is_short && self.propose(Waiting::Ids, &Command::TakeIds { count: IDS_AT_ONCE.get() })
        {
            self.leader.get_mut().await_ids();
        }
    }

    fn save_interval(&self) -> Duration {
        self.store_heartbeat_interval() * HEARTBEATS_PER_SAVE
    }

    /// Periodically persists the latest store heartbeats in the replicated metadata.
    fn save_heartbeats(&mut self) {
        let interval = self.save_interval();
        if !self.leader.get_mut().take_due_save(self.now, interval) {
            return;
        }
        let heard = self.leader.view_mut().heard_since_save();
        if !heard.is_empty() {
            self.propose(Waiting::NoRequest, &Command::PutStores(heard));
        }
    }

    fn propose(&mut self, waiting: Waiting, command: &Command) -> bool {
        self.next_token += 1;
        let taken = self.group.propose(self.next_token, command).is_ok();
        if taken {
            self.waiting.insert(self.next_token, waiting);
        }
        taken
    }

    /// Starts a read-index round to confirm that this member is still the leader. Returns false if the round cannot
    /// start.
    fn confirm(&mut self, waiting: Waiting) -> bool {
        self.next_token += 1;
        let taken = self.group.read(self.next_token, false).is_ok();
        if taken {
            self.waiting.insert(self.next_token, waiting);
        }
        taken
    }

    fn meta(&self) -> Option<&MetaMachine> {
        self.group.machine()
    }

    /// Whether [`Self::ready`] would have something to do.
    pub fn has_work(&self) -> bool {
        self.group.has_work()
            || self.survivor.is_some()
            || !self.next_ready.send_before_commit.is_empty()
            || !self.next_ready.facts.is_empty()
    }

    /// Adds this turn's writes to `batch` and returns the outgoing messages. The caller must commit the batch and call
    /// [`Self::advance`] before the next input.
    pub fn ready(&mut self, batch: &mut Batch) -> Result<ProphetReady, EngineError> {
        self.open_successor(batch.view())?;
        let mut out = std::mem::take(&mut self.next_ready);
        let had_metadata = self.meta().is_some();
        let ready = self.group.ready(batch)?;
        if !had_metadata && self.is_migrating() {
            // This member has joined a cluster that runs an older release. Discard the snapshot without acknowledging
            // it, so that the member never becomes a voter that the quorum depends on, or a leader that migrates the
            // other members.
            *batch = Batch::new(batch.view().clone());
            self.ended = Some(Ended::OldCluster);
            return Ok(ProphetReady::default());
        }
        self.write_successor(batch)?;
        self.turned = true;
        out.send_before_commit.extend(ready.send_before_commit.into_iter().filter_map(|message| self.send(message)));
        out.send_after_commit.extend(ready.send_after_commit.into_iter().filter_map(|message| self.send(message)));
        for (token, outcome) in ready.outcomes {
            out.send_after_commit.extend(self.answer(token, outcome));
        }
        out.send_after_commit.extend(ready.reads.into_iter().filter_map(|token| self.confirmed(token)));
        out.send_after_commit.extend(ready.refused_reads.into_iter().filter_map(|token| self.not_confirmed(token)));
        if self.leader.is_held() {
            self.forget_dropped();
        }
        out.facts.extend(ready.facts);
        out.facts.append(&mut self.next_ready.facts);
        if self.leader.is_held() {
            out.facts.extend(self.leader.view_mut().operators.take_ended());
        }
        self.notice_leadership();
        Ok(out)
    }

    /// Reports that the batch of the last [`Self::ready`] is committed. Returns the messages that can now be sent.
    pub fn advance(&mut self) -> Vec<Send> {
        if !std::mem::take(&mut self.turned) {
            return Vec::new();
        }
        let messages = self.group.advance();
        self.notice_leadership();
        self.assert_invariants();
        messages.into_iter().filter_map(|message| self.send(message)).collect()
    }

    fn send(&self, outgoing: Outgoing) -> Option<Send> {
        let to = outgoing.message.to.replica;
        let address = self.member(to)?.peer_address.clone();
        let from = self.own_info().map(Box::new);
        Some(Send::Raft { address, from, message: outgoing.message })
    }

    fn answer(&mut self, token: u64, outcome: Outcome<Reply>) -> Option<Send> {
        let waiting = self.waiting.remove(&token)?;
        match waiting {
            Waiting::NoRequest | Waiting::UserChange(None) | Waiting::Unknown(..) | Waiting::Question(..) => None,
            Waiting::Admin(ticket) | Waiting::UserChange(Some(ticket)) => {
                let reply = match outcome {
                    Outcome::Applied(Reply::Done) => {
                        let stamp = self.meta()?.next_id();
                        self.next_ready.facts.push(Fact::PolicyDecided { stamp });
                        ProphetReply::Accepted
                    }
                    Outcome::Applied(Reply::Refused(why)) => ProphetReply::Refused(why),
                    Outcome::Applied(_) => ProphetReply::Refused("the store's state has changed meanwhile".into()),
                    Outcome::Refused(why) => ProphetReply::Later(why.to_string()),
                    Outcome::Unknown => ProphetReply::Unknown("Prophet's leadership changed meanwhile".into()),
                };
                Some(Send::Reply { ticket, reply })
            }
            Waiting::Ids => {
                let ids = if let Outcome::Applied(Reply::Ids(ids)) = outcome { Some(ids) } else { None };
                self.leader.held_mut()?.receive_ids(ids);
                None
            }
            Waiting::Register(ticket) => {
                if let Some(leader) = self.leader.held_mut() {
                    // The registration consumed ids greater than this leader's reserved ones, so discard those. Ids
                    // must keep increasing, because stores recognise a stale replica by its id.
                    leader.discard_ids();
                    self.refill_ids();
                    if let Outcome::Applied(Reply::Store(store)) = outcome {
                        self.leader.view_mut().registered.insert(store, self.now);
                    }
                }
                Some(Send::Reply { ticket, reply: self.registered(outcome) })
            }
            Waiting::Join(ticket, member) => Some(Send::JoinReply { ticket, reply: self.joined(&member, outcome) }),
            Waiting::Removal(ticket, member) => {
                let reply = self.member_removed(member, outcome);
                ticket.map(|ticket| Send::Reply { ticket, reply })
            }
        }
    }

    /// Responds to the request that was waiting under `token`, once a quorum has confirmed the leadership.
    fn confirmed(&mut self, token: u64) -> Option<Send> {
        let (ticket, reply) = match self.waiting.remove(&token)? {
            Waiting::Unknown(ticket, ..) if !self.leader.is_held() => {
                (ticket, ProphetReply::NotLeader(self.leader_rpc()))
            }
            Waiting::Unknown(ticket, node, heartbeat, remnants) => {
                (ticket, self.judge_unknown(node, heartbeat, remnants))
            }
            Waiting::Question(ticket, question) => (ticket, self.answer_question(question)),
            _ => return None,
        };
        Some(Send::Reply { ticket, reply })
    }

    fn not_confirmed(&mut self, token: u64) -> Option<Send> {
        let (Waiting::Unknown(ticket, ..) | Waiting::Question(ticket, _)) = self.waiting.remove(&token)? else {
            return None;
        };
        Some(Send::Reply { ticket, reply: ProphetReply::NotLeader(self.leader_rpc()) })
    }

    fn registered(&self, outcome: Outcome<Reply>) -> ProphetReply {
        match (outcome, self.meta()) {
            (Outcome::Applied(Reply::Store(store)), Some(meta)) if !self.is_migrating() => {
                ProphetReply::Registered { cluster: meta.cluster(), store, version: meta.version() }
            }
            (Outcome::Applied(Reply::Refused(why)), _) => ProphetReply::Refused(why),
            _ => ProphetReply::NotLeader(self.leader_rpc()),
        }
    }

    fn joined(&self, member: &MemberInfo, outcome: Outcome<Reply>) -> JoinReply {
        match (outcome, self.meta()) {
            (Outcome::Applied(Reply::Member { .. }), Some(meta)) => match meta.member_of(member.node) {
                Some(member) => self.welcome(meta, member.id),
                None => JoinReply::Later("another membership change came first".into()),
            },
            _ => JoinReply::Later("leadership changed meanwhile".into()),
        }
    }

    /// Returns this member's replica id.
    pub fn replica(&self) -> ReplicaId {
        self.group.replica()
    }

    /// Returns why this member has left the group, if it has. The driver then stops.
    pub fn ended(&self) -> Option<Ended> {
        // The surviving member of a restore keeps running even if its own log contains its removal.
        if self.survivor.is_some() {
            return None;
        }
        self.ended.or(self.end_of(self.group.replica())).or(self.group.fork().map(Ended::Forked))
    }

    /// Returns the status that the node publishes to its other tasks.
    pub fn status(&self) -> ProphetStatus {
        let status = self.group.status();
        ProphetStatus {
            cluster: self.meta().map(MetaMachine::cluster).unwrap_or_default(),
            leader: status.leader,
            members: self.meta().map(MetaMachine::members).unwrap_or_default(),
        }
    }
}
