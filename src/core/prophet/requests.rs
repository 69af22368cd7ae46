//! Handles requests from stores and routers. Only the leader serves them, and other members redirect to it.

use super::{
    Command, OutgoingMessage, PendingRequest, Prophet, ReplyTicket, access::JoinDecision, meta::outdated_build_error,
    recovery::lost_store_message,
};
use crate::{
    config::ClusterSettings,
    log, planted,
    probe::probe,
    types::{ClusterVersion, NodeToken, Peer, ReplicaId, Shard, ShardId, ShardRoute, StoreId},
    wire::{
        LeaderlessReplica, OperatorCommand, ProphetReply, ProphetRequest, SchedulingDecision, ShardHeartbeat,
        StoreHeartbeat, StoreHeartbeatResponse, StoreInfo, StoreState,
    },
};

/// Maximum number of replica ids that one split may request. Far more than `max-replicas` allows.
const SPLIT_REPLICAS_MAX: u32 = 64;
/// Maximum number of stores that are not lost or removed. A limit is needed because any node may register, and Prophet
/// sends the full store list to each one.
pub(super) const STORES_MAX: usize = 1024;

impl Prophet {
    pub(super) fn handle_request(&mut self, ticket: ReplyTicket, node: NodeToken, request: ProphetRequest) {
        let reply = match request {
            ProphetRequest::LastLogPosition => Some(self.last_log_position_reply()),
            ProphetRequest::ContinueAlone(_) | ProphetRequest::Health => {
                Some(ProphetReply::Refused("this request is no longer in use".into()))
            }
            ProphetRequest::CatchUpAndBecomeSoleMember { lost, knowledge } => {
                self.recover_as_sole_member(ticket, &lost, knowledge)
            }
            ProphetRequest::KnownClusterMetadata => Some(self.cluster_knowledge_reply()),
            request if self.may_serve_as_leader(&request) => self.serve_as_leader(ticket, node, request),
            request => {
                self.record_heartbeat_if_leaderless(node, request);
                Some(ProphetReply::NotLeader(self.leader_rpc_address()))
            }
        };
        self.next_ready.send_before_commit.extend(reply.map(|reply| OutgoingMessage::Reply { ticket, reply }));
    }

    /// Handles a request on the leader. Returns `None` if the response is deferred until a proposal or a quorum check
    /// completes.
    fn serve_as_leader(
        &mut self,
        ticket: ReplyTicket,
        node: NodeToken,
        request: ProphetRequest,
    ) -> Option<ProphetReply> {
        Some(match request {
            ProphetRequest::Register(info) => return self.register_store(ticket, node, *info),
            ProphetRequest::StoreHeartbeat(heartbeat) => {
                return self.handle_store_heartbeat(ticket, node, *heartbeat, Vec::new());
            }
            ProphetRequest::StoreHeartbeatWithOrphans(heartbeat, orphaned_ranges) => {
                return self.handle_store_heartbeat(ticket, node, *heartbeat, orphaned_ranges);
            }
            ProphetRequest::Admin(request) => return self.handle_admin(ticket, request),
            ProphetRequest::SetSetting { key, value } => return self.set_setting(ticket, key, value),
            ProphetRequest::ShardHeartbeats { store, .. } if self.is_store_lost_or_removed(store) => {
                ProphetReply::Refused(format!("{store} is not in use any more"))
            }
            ProphetRequest::ShardHeartbeats { store, heartbeats } => {
                let orders = self.handle_shard_heartbeats(store, heartbeats);
                ProphetReply::Shards {
                    orders,
                    report_all: !self.is_ready_to_schedule() || self.leader_state.get().recovery_round().is_some(),
                }
            }
            ProphetRequest::ReportStoreActivity(activity) => {
                ProphetReply::SplitsAndMerges(self.handle_activity(*activity))
            }
            ProphetRequest::CheckMergeAllowed(key) => self.check_admin_merge(&key),
            ProphetRequest::HotKeys => ProphetReply::HotKeys(self.leader_state.view().request_rates.hot_keys()),
            ProphetRequest::ReportAndListSlowStores(condition) => self.handle_latency_report(condition),
            ProphetRequest::Cluster => self.cluster_reply(),
            ProphetRequest::AllocateSplitIds { shard, replicas } => self.allocate_split_ids(shard, replicas),
            ProphetRequest::CheckShardMembership(queries) => {
                ProphetReply::RemovedReplicas(self.removal_notices_for(node, &queries))
            }
            ProphetRequest::Settings | ProphetRequest::Users { .. } | ProphetRequest::Policy { .. } => {
                return self.handle_policy_read(ticket, node, &request);
            }
            ProphetRequest::Operators => {
                let (running, recent) = self.leader_state.view().operators.describe(self.now);
                let decisions = self.leader_state.view().recent_scheduling_decisions.iter();
                let decisions = decisions.map(|(at, what)| SchedulingDecision {
                    description: what.clone(),
                    age_ms: self.now.since(*at).as_millis() as u64,
                });
                let decisions = decisions.collect();
                let total = self.leader_state.view().operators.total_started();
                ProphetReply::Operators { running, recent, decisions, total }
            }
            ProphetRequest::ExplainScheduling(shard) => match self.explain_shard_scheduling(shard) {
                Ok(lines) => ProphetReply::ShardExplanation(lines),
                Err(reason) => self
                    .awaiting_first_heartbeat_reason(shard)
                    .map_or(ProphetReply::Refused(reason.0), ProphetReply::RetryLater),
            },
            ProphetRequest::PutUser(user) => return self.put_user(ticket, user),
            ProphetRequest::RemoveUser(name) => return self.remove_user(ticket, name),
            ProphetRequest::EditUser(name, edit) => {
                return self.propose_for_admin(ticket, &Command::EditUser(name, edit));
            }
            ProphetRequest::RecordBackup(time) => {
                return self.propose_for_admin(ticket, &Command::RecordBackupTime(time));
            }
            ProphetRequest::RecordRestorePoint(time) => {
                return self.propose_for_admin(ticket, &Command::RecordRestorePoint(time));
            }
            ProphetRequest::RaiseKeyVersionGeneration(generation) => {
                let command = Command::RaiseKeyVersionGeneration(generation);
                return self.propose_if_supported(ClusterVersion::RELEASE_0_2_0, ticket, &command);
            }
            ProphetRequest::OpenToClients => {
                return self.propose_if_supported(ClusterVersion::RELEASE_0_2_0, ticket, &Command::OpenToClients);
            }
            ProphetRequest::LastRestorePoint => {
                ProphetReply::LastBackup(self.cluster_metadata()?.last_restore_point_unix_secs())
            }
            ProphetRequest::LastBackup => ProphetReply::LastBackup(self.cluster_metadata()?.last_backup_unix_secs()),
            ProphetRequest::HealthView => ProphetReply::HealthView(Box::new(self.health_view())),
            ProphetRequest::LastLogPosition
            | ProphetRequest::ContinueAlone(_)
            | ProphetRequest::Health
            | ProphetRequest::CatchUpAndBecomeSoleMember { .. }
            | ProphetRequest::KnownClusterMetadata => {
                unreachable!("handle_request serves these requests on any member")
            }
        })
    }

    /// Proposes an admin command that members understand only from cluster version `version` on, or rejects it if the
    /// cluster is older. See [`Self::propose_for_admin`].
    fn propose_if_supported(
        &mut self,
        version: ClusterVersion,
        ticket: ReplyTicket,
        command: &Command,
    ) -> Option<ProphetReply> {
        if self.cluster_metadata()?.version() < version {
            return Some(ProphetReply::Refused(format!("this command needs {version}")));
        }
        self.propose_for_admin(ticket, command)
    }

    /// Proposes an admin command. Returns `None` if the response is deferred until the proposal completes.
    pub(super) fn propose_for_admin(&mut self, ticket: ReplyTicket, command: &Command) -> Option<ProphetReply> {
        self.propose_or_reply_retry(PendingRequest::Admin(ticket), command)
    }

    /// Proposes `command` and returns `None`. If raft rejects the proposal, returns a response that tells the sender to
    /// retry.
    pub(super) fn propose_or_reply_retry(
        &mut self,
        request: PendingRequest,
        command: &Command,
    ) -> Option<ProphetReply> {
        let is_accepted = self.propose(request, command);
        (!is_accepted).then(|| ProphetReply::RetryLater("Prophet cannot accept proposals right now".into()))
    }

    /// Registers a new store. Returns `None` if the response is deferred until the proposal completes.
    fn register_store(&mut self, ticket: ReplyTicket, node: NodeToken, info: StoreInfo) -> Option<ProphetReply> {
        let meta = self.cluster_metadata().expect("a leader that serves requests has metadata");
        if info.node != node {
            return Some(ProphetReply::Refused(
                "the store's data directory differs from that of the connection".into(),
            ));
        }
        if let Some(known) = meta.store_of(node) {
            let cluster = meta.cluster_id();
            let version = meta.version();
            return Some(ProphetReply::Registered { cluster, store: known.id, version });
        }
        match self.check_node_access(meta, node) {
            JoinDecision::Allowed => {}
            // Reply with `NotLeader` even though this member leads, because that reply makes the registering node
            // retry.
            JoinDecision::RetryLater => return Some(ProphetReply::NotLeader(self.leader_rpc_address())),
            JoinDecision::Refused(reason) => return Some(ProphetReply::Refused(reason)),
        }
        let clash = meta.stores().values().find(|known| known.raft_address == info.raft_address);
        if let Some(known) = clash {
            probe!(Prophet, "a new store registers at the address of an old one");
            // A duplicate address is not an error: the node at this address lost its data directory, and is returning
            // as a new store.
            log::warn!(
                old = known.full_name(),
                address = known.raft_address,
                "a new store is registering at the address of an existing store"
            );
        }
        if meta.stores().values().filter(|store| !store.state.is_lost_or_removed()).count() >= STORES_MAX {
            return Some(ProphetReply::Refused(format!("the cluster has {STORES_MAX} stores, which is the maximum")));
        }
        let Some(state) = self.initial_store_state(&info) else {
            // It is not known yet whether the store starts as Up or Draining, because a command to drain the node's
            // previous store may be unapplied. Reply with `NotLeader` although this member is the leader, because that
            // makes the node retry its registration.
            return Some(ProphetReply::NotLeader(self.leader_rpc_address()));
        };
        if state == StoreState::Draining {
            self.record_decision(format!("{} returns with a new data folder, and stays drained", info.name));
        }
        let info = StoreInfo { state, ..info };
        let split_keys = self.config.initial_split_keys.clone();
        let is_accepted = self.propose(PendingRequest::Register(ticket), &Command::RegisterStore { info, split_keys });
        (!is_accepted).then(|| ProphetReply::NotLeader(self.leader_rpc_address()))
    }

    /// Handles a store heartbeat. Returns `None` if the response is deferred.
    ///
    /// A rejected store exits, so an unknown store is rejected only after a quorum confirms the leadership. Otherwise
    /// this member might be deposed, or might not have applied a registration that a previous leader acknowledged.
    fn handle_store_heartbeat(
        &mut self,
        ticket: ReplyTicket,
        node: NodeToken,
        heartbeat: StoreHeartbeat,
        orphaned_ranges: Vec<LeaderlessReplica>,
    ) -> Option<ProphetReply> {
        match self.find_store_registered_to(node, &heartbeat.info) {
            Some(known) => Some(self.accept_store_heartbeat(known, heartbeat, orphaned_ranges)),
            None => {
                planted!(
                    RejectStoreWithoutQuorum,
                    return Some(self.handle_unknown_store(node, heartbeat, orphaned_ranges))
                );
                let is_accepted = self.start_read_index(PendingRequest::HeartbeatFromUnknownStore(
                    ticket,
                    node,
                    heartbeat,
                    orphaned_ranges,
                ));
                (!is_accepted).then(|| ProphetReply::NotLeader(self.leader_rpc_address()))
            }
        }
    }

    /// Handles a heartbeat from a store that this Prophet leader did not know when the heartbeat arrived. Called after
    /// a quorum has confirmed that this member still leads, so that the store is not rejected because of stale
    /// metadata.
    pub(super) fn handle_unknown_store(
        &mut self,
        node: NodeToken,
        heartbeat: StoreHeartbeat,
        orphaned_ranges: Vec<LeaderlessReplica>,
    ) -> ProphetReply {
        match self.find_store_registered_to(node, &heartbeat.info) {
            Some(known) => self.accept_store_heartbeat(known, heartbeat, orphaned_ranges),
            None => ProphetReply::Refused(format!(
                "{} is not a store of this data folder, or no node knew it when Prophet was recovered. `matrixkv inspect` \
                 reads out its rows, and with an empty data folder the node returns as a new store. Keep the present \
                 one, which may have the only copy of those rows",
                heartbeat.info.id
            )),
        }
    }

    /// Returns the store's metadata, if the store is registered to the data directory `node` that sent the request.
    fn find_store_registered_to(&self, node: NodeToken, info: &StoreInfo) -> Option<StoreInfo> {
        let known = self.cluster_metadata()?.stores().get(&info.id)?;
        (known.node == node && info.node == node).then(|| known.clone())
    }

    fn accept_store_heartbeat(
        &mut self,
        known: StoreInfo,
        heartbeat: StoreHeartbeat,
        orphaned_ranges: Vec<LeaderlessReplica>,
    ) -> ProphetReply {
        let info = heartbeat.info.clone();
        let last_incarnation = self
            .leader_state
            .view()
            .stores
            .get(&info.id)
            .map_or(known.incarnation, |report| report.info.incarnation.max(known.incarnation));
        if !info.incarnation.is_same_or_successor_of(last_incarnation) {
            return ProphetReply::Refused(format!(
                "{} has sent heartbeats as {last_incarnation}; this is {}, an old copy of its data folder. If it is the \
                 original, see disown-incarnation in docs/reference/copies.md",
                info.id, info.incarnation
            ));
        }
        let version = self.cluster_metadata().expect("a leader that serves requests has metadata").version();
        match known.state {
            StoreState::Removed => return ProphetReply::store_removed(info.id),
            StoreState::Lost => return ProphetReply::Refused(lost_store_message(&info)),
            StoreState::Up | StoreState::Down | StoreState::Draining => {}
        }
        if let Some(reason) = outdated_build_error(info.supported_cluster_version, version) {
            return ProphetReply::Refused(reason);
        }
        let has_changed = known.incarnation != info.incarnation
            || known.name != info.name
            || known.heartbeat_interval_ms != info.heartbeat_interval_ms
            || known.raft_address != info.raft_address
            || known.client_address != info.client_address
            || (known.supported_cluster_version, known.data_dir_version)
                != (info.supported_cluster_version, info.data_dir_version);
        let id = info.id;
        let supported_version = info.supported_cluster_version;
        self.detect_leaderless_merges(&heartbeat.leaderless_replicas);
        // Call `deletable_orphaned_ranges` before the new heartbeat is recorded, because it must see the store's
        // previous heartbeat.
        let served = if orphaned_ranges.is_empty() { Vec::new() } else { self.deletable_orphaned_ranges(id) };
        if self.leader_state.view_mut().record_store_heartbeat(self.now, heartbeat) {
            // The store's quarantined replicas have changed. Check all shards immediately, so that those replicas are
            // replaced without delay.
            self.next_shard_patrol_at = self.now;
        }
        self.leader_state.view_mut().stores.get_mut(&id).expect("the heartbeat was recorded above").orphaned_ranges =
            orphaned_ranges;
        if has_changed {
            self.propose(PendingRequest::InternalProposal, &Command::PutStores(vec![info]));
        }
        let stores = self.stores();
        let members = self.members();
        let shards_to_create = self.shards_to_create(id);
        let recoveries_to_run = self.recovery_commands_for(id);
        let lost_quorum_shards = self.shards_queried_for_recovery();
        // Never ask a node to raise its data directory's version above the version that its build supports. A node that
        // was rolled back to an older build could otherwise no longer open its data directory.
        let target_data_dir_version = self.data_dir_version().min(supported_version);
        let settings = self.settings();
        let response = StoreHeartbeatResponse {
            stores,
            members,
            shards_to_create,
            recoveries_to_run,
            lost_quorum_shards,
            version,
            target_data_dir_version,
            settings,
        };
        if served.is_empty() {
            ProphetReply::StoreHeartbeat(response)
        } else {
            ProphetReply::StoreHeartbeatWithServedOrphans(response, served)
        }
    }

    /// Returns the initial shards that `store` must create: those whose only replica belongs there, and that have not
    /// reported yet.
    fn shards_to_create(&self, store: StoreId) -> Vec<Shard> {
        let new = self.cluster_metadata().into_iter().flat_map(|meta| meta.initial_shards_on(store));
        new.filter(|shard| !self.leader_state.view().shards.contains_key(&shard.id)).cloned().collect()
    }

    fn handle_shard_heartbeats(&mut self, store: StoreId, heartbeats: Vec<ShardHeartbeat>) -> Vec<OperatorCommand> {
        let mut changed_shards = Vec::new();
        let mut commands = Vec::new();
        let mut merged = Vec::new();
        let is_of_operator =
            |heartbeat: &ShardHeartbeat| self.leader_state.view().operators.get(heartbeat.route.shard.id).is_some();
        let may_free_a_store = heartbeats.iter().any(is_of_operator);
        for heartbeat in heartbeats {
            let Shard { id, epoch, .. } = heartbeat.route.shard;
            // Ignore a shard leader whose replica predates the restore in progress. The restore recreates every shard
            // with new replicas, so this leader runs on a data directory that was not restored.
            let is_fenced = heartbeat.route.leader.is_some_and(|leader| self.predates_restore(&leader));
            if is_fenced || self.detect_merged_away_shard(&heartbeat.route.shard, &mut merged) {
                continue;
            }
            let known = self.cluster_metadata().and_then(|meta| meta.shards().get(&id)).map(|shard| shard.epoch);
            // Ignore a heartbeat with a stale epoch, or from an unknown shard whose id was never allocated for a split.
            // If a new Prophet leader has merely not applied the allocation yet, it will accept a later heartbeat.
            let is_invalid = known.map_or(!self.is_id_allocated(id.0), |known| epoch.is_older_than(known));
            if is_invalid || !self.leader_state.view_mut().record_shard_heartbeat(heartbeat) {
                probe!(Prophet, "Prophet gets an outdated heartbeat of a shard");
                continue;
            }
            self.leader_state.view_mut().shard_heartbeat_times.insert(id, self.now);
            if known != Some(epoch) {
                changed_shards.push(self.leader_state.view().shards[&id].route.shard.clone());
            }
            merged.extend(self.shards_merged_into(&self.leader_state.view().shards[&id].route.shard));
            commands.extend(self.advance_shard_operator(id));
        }
        if !changed_shards.is_empty() {
            self.propose(PendingRequest::InternalProposal, &Command::PutShards(changed_shards));
        }
        self.propose_dropping_merged_shards(merged);
        if may_free_a_store {
            self.recheck_blocked_repairs();
        }
        commands.extend(self.unsent_operator_commands(store));
        commands
    }

    /// Returns whether `id` has been handed out. That is the case if it is below the replicated id counter, and is not
    /// among the ids that this leader has reserved from that counter but not used yet.
    pub(super) fn is_id_allocated(&self, id: u64) -> bool {
        let next = self.cluster_metadata().map_or(0, |meta| meta.next_id());
        let ids = self.leader_state.get().reserved_ids();
        id < if ids.is_empty() { next } else { ids.start }
    }

    fn allocate_split_ids(&mut self, shard: ShardId, replicas: u32) -> ProphetReply {
        let id_count = u64::from(replicas) + 1;
        if replicas == 0 || replicas > SPLIT_REPLICAS_MAX {
            return ProphetReply::Refused(format!(
                "{shard} has {replicas} replicas, but a split needs between 1 and {SPLIT_REPLICAS_MAX}"
            ));
        }
        let Some(first) = self.leader_state.get_mut().allocate_ids(id_count) else {
            self.reserve_ids_if_needed();
            return ProphetReply::RetryLater("Prophet is allocating ids".into());
        };
        self.record_allocated_split_id(ShardId(first));
        self.reserve_ids_if_needed();
        let replicas = (first + 1..first + id_count).map(ReplicaId).collect();
        ProphetReply::SplitIds { shard: ShardId(first), replicas }
    }

    fn settings(&self) -> Box<ClusterSettings> {
        Box::new(self.cluster_metadata().expect("a leader that serves requests has metadata").settings().clone())
    }

    fn members(&self) -> Vec<crate::wire::MemberInfo> {
        self.cluster_metadata().map(|meta| meta.members()).unwrap_or_default()
    }

    pub(super) fn stores(&self) -> Vec<StoreInfo> {
        let known = self.cluster_metadata().into_iter().flat_map(|meta| meta.stores().values());
        known
            .map(|store| match self.leader_state.view().stores.get(&store.id) {
                Some(report) => {
                    let ago = self.now.since(report.last_heartbeat_at).as_millis() as u64;
                    StoreInfo { heartbeat_age_ms: Some(ago), state: store.state, ..report.info.clone() }
                }
                None => store.clone(),
            })
            .collect()
    }

    pub(super) fn routes(&self) -> Vec<ShardRoute> {
        let meta = self.cluster_metadata().expect("a leader that serves requests has metadata");
        // Hide leaders on dead stores, which cannot report that they have lost the leadership.
        let is_alive = |leader: &Peer| self.leader_state.view().is_alive(leader.store, self.now);
        let routes = meta.shards().values().map(|shard| match self.leader_state.view().shards.get(&shard.id) {
            Some(heartbeat) => {
                ShardRoute { leader: heartbeat.route.leader.filter(is_alive), ..heartbeat.route.clone() }
            }
            None => ShardRoute { shard: shard.clone(), leader: None, term: 0 },
        });
        routes.collect()
    }

    fn cluster_reply(&self) -> ProphetReply {
        let meta = self.cluster_metadata().expect("a leader that serves requests has metadata");
        ProphetReply::Cluster {
            cluster: meta.cluster_id(),
            routes: self.routes(),
            stores: self.stores(),
            members: meta.members(),
            leader: self.group.replica(),
            quarantined: self.quarantined_replicas(),
        }
    }

    /// Returns the quarantined replicas that are still members of their shards.
    fn quarantined_replicas(&self) -> Vec<ReplicaId> {
        let quarantined = self
            .leader_state
            .view()
            .stores
            .iter()
            .flat_map(|(store, report)| report.quarantined_replicas.iter().map(|(id, _)| (*store, *id)));
        let peers = quarantined.filter_map(|(store, id)| {
            let peer = self.leader_state.view().shards.get(&id)?.route.shard.peer_on(store)?;
            self.leader_state.view().is_quarantined(id, peer).then_some(peer.replica)
        });
        peers.collect()
    }
}
