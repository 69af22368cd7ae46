//! Prophet places replicas and gives out ids, like TiKV's PD. A small raft group holds the metadata: ids, stores,
//! shards, members, settings. Its leader also has a view of the running cluster, from heartbeats, and decides on
//! changes.
//!
//! Prophet is a value like the store, with `step`, `ready` and `advance`. The two exchange messages only.
//!
//! Invariants:
//! - an id is given once, and later ids are greater. They come from a replicated counter, and a leader gives only ids
//!   that it took from there itself;
//! - each order names the epoch on which it was decided, so that a late order or one of an old leader is void;
//! - nothing is destroyed because Prophet does not know it;
//! - every removal of a voter or a store passes the guard in `guard.rs`;
//! - decisions follow the settings of the cluster and never the leader's own file, except for the [`access`] rules;
//! - the view starts empty with each leader, and nothing is moved before most stores have reported.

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

/// Ids that a leader takes from the counter at once. It never uses those that are left when it loses the leadership.
const IDS_AT_ONCE: Threshold<u64> = threshold!("reserved-ids", 1024);
/// Heartbeats of a store between two writes of all last heartbeats.
const HEARTBEATS_PER_SAVE: u32 = 6;
/// The interval at which the schedulers run and silent stores are looked for.
const SCHEDULE_EVERY: Duration = Duration::from_millis(100);

/// A request that waits for a proposal, or for a round that confirms the leader.
enum Waiting {
    Register(Ticket),
    Unknown(Ticket, NodeToken, StoreHeartbeat, Vec<Leaderless>),
    Question(Ticket, policy::Question),
    Join(Ticket, MemberInfo),
    Ids,
    Admin(Ticket),
    /// A user is added, replaced or removed. The first administrator has no ticket.
    UserChange(Option<Ticket>),
    /// The removal of a member, and the administrator who asked for it, if one did.
    Removal(Option<Ticket>, MemberInfo),
    /// Prophet proposed it by itself.
    NoRequest,
}

/// A member of Prophet's group.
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
    /// Whether this member is to go on without the others.
    survivor: Option<survivor::Survivor>,
    callers: survivor::Callers,
    ended: Option<Ended>,
    next_ready: ProphetReady,
    turned: bool,
}

impl Prophet {
    /// Writes the first member of a new cluster, with the first settings.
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

    /// Writes a member that was taken in and waits for its snapshot.
    pub fn write_joined(id: ReplicaId, batch: &mut Batch) {
        Group::<MetaMachine>::write_uninitialised(ShardId::METADATA, id, 0, batch);
    }

    /// Removes the log of a member that was replaced, in the batch of [`Self::write_joined`]. A leader has taken its node
    /// in again, so the metadata have another copy. The first snapshot replaces their rows.
    pub fn erase_replaced(batch: &mut Batch) -> Result<(), EngineError> {
        Group::<MetaMachine>::erase_unopened(ShardId::METADATA, batch)
    }

    /// Opens the member from `view`.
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

    /// As [`Self::open`], but not even the only voter campaigns, so that the log stays as the folder has it.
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

    /// Takes an input. It never blocks and never reads the disk.
    pub fn step(&mut self, now: Instant, input: Input) {
        self.now = self.now.max(now);
        // The only voter leads from the moment at which it is opened.
        self.notice_leadership();
        // Before the input, so that no request for another first user can overtake it.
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
            // The message may be older than this node's own cluster.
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

    /// Makes a [`Leader`] when this member begins to lead, and drops it when the member steps down.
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

    /// Writes the last heartbeats of the stores from time to time.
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

    /// Asks a majority whether this member still leads, as for a read.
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

    /// Fills `batch`, and gives the messages. The batch must be committed and [`Self::advance`] called before the next
    /// input.
    pub fn ready(&mut self, batch: &mut Batch) -> Result<ProphetReady, EngineError> {
        self.open_successor(batch.view())?;
        let mut out = std::mem::take(&mut self.next_ready);
        let had_metadata = self.meta().is_some();
        let ready = self.group.ready(batch)?;
        if !had_metadata && self.is_migrating() {
            // This member has joined a cluster that runs an older release. It neither keeps nor acknowledges the
            // snapshot, so it never becomes a voter that the group would miss, nor a leader that migrates the others.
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

    /// The batch of the last [`Self::ready`] is committed. Gives messages that may leave now.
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
                    // The registration took ids after those that are left here. Later ids must be greater, because
                    // stores recognise a late replica by its id.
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

    /// A majority confirmed this leader, so the request that waited for it is answered.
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

    /// This member.
    pub fn replica(&self) -> ReplicaId {
        self.group.replica()
    }

    /// The reason why this member takes part no more. Then the driver stops.
    pub fn ended(&self) -> Option<Ended> {
        // The member that goes on after a restore does so even if its own log removes it.
        if self.survivor.is_some() {
            return None;
        }
        self.ended.or(self.end_of(self.group.replica())).or(self.group.fork().map(Ended::Forked))
    }

    /// Prophet's state for publication.
    pub fn status(&self) -> ProphetStatus {
        let status = self.group.status();
        ProphetStatus {
            cluster: self.meta().map(MetaMachine::cluster).unwrap_or_default(),
            leader: status.leader,
            members: self.meta().map(MetaMachine::members).unwrap_or_default(),
        }
    }
}
