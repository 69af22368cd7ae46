//! How a Prophet node becomes a member: it joins the configured members, bootstraps a new cluster, or rejoins the
//! cluster that contacts it.
//!
//! A running cluster contacts all its members continuously. So if a member contacts a node whose data directory is
//! empty, that node has lost its data. Otherwise it is a new node.

use std::time::Duration;

use matrixkv_base::{
    config::ClusterSettings,
    log,
    probe::probe,
    types::{ClusterId, ClusterVersion, DecisionKind, ReplicaId, TraceEvent},
    wire::{JoinReply, JoinRequest, MemberInfo, ProphetReply, Request, Response},
};
use matrixkv_core::{
    engine::{Batch, Engine, EngineError},
    prophet::{Input, Prophet},
};
use matrixkv_env::{Channel, Identity, within};

use super::{
    address_change,
    peer_list::{self, BootstrapDecision},
    prophet::{ProphetTask, ensure_same_cluster},
};
use crate::{
    NodeError,
    context::Context,
    data::{corruption_files::MarkerAndQuarantineFiles, data_dir::ProphetMembership},
    driver::inboxes::Inbox,
    router::{CallError, RpcClient},
};

/// The timeout for one member's response to a join request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between two rounds of join requests.
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(100);
/// After a store of an existing cluster has connected to this node, that cluster's Prophet members are expected to
/// connect within this time. It is twice the longest delay between two connection attempts.
const PROPHET_MEMBER_CONTACT_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of one round of join requests.
enum JoinOutcome {
    Joined,
    /// The node must retry later, for the given reason.
    RetryLater(String),
    Refused {
        address: String,
        reason: String,
        /// Whether this data directory's member was permanently removed.
        is_removed: bool,
    },
}

impl ProphetTask {
    /// Joins a cluster or bootstraps a new one. A node with other `peers` decides by the rule in [`peer_list`].
    pub(super) async fn join_or_bootstrap(&self, engine: &Engine, inbox: &mut Inbox<Input>) -> Result<(), NodeError> {
        let Context { env, config, .. } = &*self.context;
        let began = env.now();
        let mut logged = String::new();
        let mut members = config.join_addresses();
        let mut poller = peer_list::PeerPoller::new();
        // Once a Prophet member has contacted this node, the decision to join that cluster is final, even if no further
        // message arrives. The messages do stop if this node is a member that has lost its data, because Prophet
        // removes the old member before the node can rejoin.
        let mut was_contacted = false;
        loop {
            let decision = if peer_list::has_other_peers(config) && !was_contacted {
                let responses = poller.poll(&self.context).await;
                peer_list::decide_bootstrap(config.host.as_deref().unwrap_or_default(), &config.peers, &responses)
            } else if members.is_empty() {
                BootstrapDecision::Bootstrap
            } else {
                BootstrapDecision::Join
            };
            let waited = env.now().since(began);
            let reason = match decision {
                BootstrapDecision::Wait(reason) => reason,
                BootstrapDecision::Bootstrap => match self.reason_not_to_bootstrap(waited)? {
                    Some(reason) => reason,
                    None => return self.bootstrap_cluster(engine).await,
                },
                BootstrapDecision::Join => match self.try_to_join(engine, &mut members).await? {
                    JoinOutcome::Joined => return Ok(()),
                    JoinOutcome::RetryLater(reason) => reason,
                    JoinOutcome::Refused { address, reason, .. } => return Err(join_refused_error(&address, &reason)),
                },
            };
            self.report_why_not_joined(reason, &mut logged);
            if !members.is_empty() {
                was_contacted |= self.collect_member_contacts(inbox, &mut members).await?;
                continue;
            }
            // This node knows no member to send a join request to, so it spends the rest of `founding-wait` waiting for
            // one to contact it.
            let rest = config.prophet.founding_wait.saturating_sub(waited);
            if let Some(member) =
                self.wait_for_member_contact(inbox, if rest.is_zero() { JOIN_RETRY_DELAY } else { rest }).await?
            {
                probe!(Bootstrap, "a founder with an empty folder returns to the cluster that calls it");
                log::info!(member, "a running cluster counts this node as a member: it joins instead of founding");
                members.push(member);
            }
        }
    }

    /// Returns the reason not to bootstrap a new cluster yet, although this node knows of none to join. `waited` is how
    /// long it has been looking.
    fn reason_not_to_bootstrap(&self, waited: Duration) -> Result<Option<String>, NodeError> {
        let config = &self.context.config;
        let wait = config.prophet.founding_wait;
        let contact = *self.last_inbound_peer_identity.borrow();
        // Never bootstrap a new cluster in a data directory with quarantined files: they show that a cluster exists,
        // and the new one would report all of its keys as missing.
        Ok(if MarkerAndQuarantineFiles::new(&self.context.env, config).has_quarantined_files()? {
            Some("it has set damaged files aside, and waits for its old cluster, see docs/disasters.md".into())
        } else if config.prophet.embed_etcd.initial_cluster_state == "existing" {
            Some("it waits for its old cluster, since initial-cluster-state = \"existing\" forbids to found one".into())
        } else if let Some(store) = contact {
            // A store of an existing cluster has contacted this node, so it must not bootstrap a new one. If `peers`
            // lists other hosts, keep waiting, since one of them may return as a member of that cluster. Otherwise this
            // node has no member to join, so fail once the wait is over.
            if !peer_list::has_other_peers(config) && waited >= wait + wait.max(PROPHET_MEMBER_CONTACT_TIMEOUT) {
                return Err(bootstrap_refused_error(&store));
            }
            Some(format!(
                "it knows no member of a cluster, but a store of {} still calls this node, so none is founded. Bring the \
                 members' folders back, see docs/disasters.md; for a new cluster stop that store and restart this node",
                store.cluster
            ))
        } else {
            // Wait for `founding-wait`, within which the members and stores of an existing cluster would contact this
            // node.
            (waited < wait).then(|| "it is about to found a new cluster".into())
        })
    }

    /// Logs why this node is not a member yet and reports it to clients, unless `reason` equals `logged`, the last
    /// reason reported.
    fn report_why_not_joined(&self, reason: String, logged: &mut String) {
        if reason != *logged {
            log::info!(reason, "not a member of Prophet yet");
            self.context.status().set_why_not_joined(&reason);
            *logged = reason;
        }
    }

    /// Returns the peer address of the first member of a running cluster that contacts this node within `wait`.
    async fn wait_for_member_contact(
        &self,
        inbox: &mut Inbox<Input>,
        wait: Duration,
    ) -> Result<Option<String>, NodeError> {
        let until = self.context.env.now() + wait;
        while let Some(input) = within(&self.context.env, until.since(self.context.env.now()), inbox.recv()).await {
            let Some((input, _)) = input else { return Err(NodeError::StartupFailed("the node is stopping".into())) };
            if let Some(member) = self.handle_input_without_prophet(input) {
                return Ok(Some(member));
            }
        }
        Ok(None)
    }

    /// Handles an input while Prophet is not running on this node. For a raft message, returns the sender's peer
    /// address, because the sender considers this node a member. Requests are rejected.
    pub(super) fn handle_input_without_prophet(&self, input: Input) -> Option<String> {
        let (ticket, reply) = match input {
            Input::Raft { from, .. } => return from.map(|member| member.peer_address),
            Input::Request { ticket, .. } => (ticket, Response::Prophet(ProphetReply::NotLeader(None))),
            Input::Join { ticket, .. } => {
                (ticket, Response::Join(JoinReply::RetryLater("Prophet has not started on this node yet".into())))
            }
            _ => return None,
        };
        self.prophet.respond(ticket.0, reply);
        None
    }

    async fn bootstrap_cluster(&self, engine: &Engine) -> Result<(), NodeError> {
        // Keep the id within 53 bits, so that JSON readers which use doubles represent it exactly.
        let cluster = ClusterId(self.context.env.rng().nonzero_id() >> 11);
        let founder = MemberInfo { id: ReplicaId(1), voter: true, ..own_member_info(&self.context) };
        let mut batch = Batch::new(engine.view());
        let version = self.context.newest_supported_version;
        let is_closed = self.context.config.await_restore && version >= ClusterVersion::RELEASE_0_2_0;
        let settings = ClusterSettings { is_closed, ..self.context.config.cluster.clone() };
        Prophet::write_bootstrap(cluster, &founder, version, settings, &mut batch)?;
        self.commit(engine, batch).await?;
        self.context
            .env
            .observe(&TraceEvent::Decision(DecisionKind::Other, format!("{} founds {cluster}", founder.node)));
        log::info!(%cluster, "a new cluster is founded");
        self.become_member(cluster, founder.id).await
    }

    /// Rejoins Prophet after this member was replaced. A rejection does not exit the node, because its store keeps
    /// serving. Returns `false` if an administrator has removed the member in the meantime.
    pub(super) async fn rejoin(&self, engine: &Engine, inbox: &mut Inbox<Input>) -> Result<bool, NodeError> {
        probe!(Membership, "a member of Prophet that was replaced joins again");
        log::info!("this member of Prophet was replaced, and joins again");
        let mut members = self.context.config.join_addresses();
        let mut logged = String::new();
        loop {
            // Add the members from the address book, because the node that bootstrapped the cluster has no `join`
            // setting, and the members may change while this node waits.
            members.extend(self.context.address_book().members.iter().map(|member| member.peer_address.clone()));
            members.retain(|address| *address != self.context.config.peer_address());
            members.sort();
            members.dedup();
            match self.try_to_join(engine, &mut members).await? {
                JoinOutcome::Joined => return Ok(true),
                JoinOutcome::Refused { is_removed: true, .. } => return Ok(false),
                JoinOutcome::RetryLater(reason) | JoinOutcome::Refused { reason, .. } => {
                    self.report_why_not_joined(reason, &mut logged)
                }
            }
            self.collect_member_contacts(inbox, &mut members).await?;
        }
    }

    /// Sends one join request to each address in `members`. If a reply names Prophet's leader, adds its address to
    /// `members`.
    async fn try_to_join(&self, engine: &Engine, members: &mut Vec<String>) -> Result<JoinOutcome, NodeError> {
        let request = JoinRequest {
            member: own_member_info(&self.context),
            supported_cluster_version: self.context.newest_supported_version,
        };
        let mut retry_reason = None;
        for address in members.clone() {
            match send_join_request(self.context.router.rpc(), &address, &request).await {
                Some(JoinReply::Joined { cluster, id }) => {
                    let mut batch = Batch::new(engine.view());
                    Prophet::erase_replaced_member_log(&mut batch)?;
                    Prophet::write_new_member_state(id, &mut batch);
                    self.commit(engine, batch).await?;
                    log::info!(%cluster, %id, "joined Prophet");
                    return self.become_member(cluster, id).await.map(|()| JoinOutcome::Joined);
                }
                Some(JoinReply::Refused(reason)) => {
                    return Ok(JoinOutcome::Refused { address, reason, is_removed: false });
                }
                Some(JoinReply::MemberRemoved(reason)) => {
                    return Ok(JoinOutcome::Refused { address, reason, is_removed: true });
                }
                Some(JoinReply::NotLeader(Some(leader))) if !members.contains(&leader) => members.push(leader),
                Some(JoinReply::RetryLater(reason)) => {
                    _ = retry_reason.get_or_insert(format!("{address} asks it to retry later: {reason}"))
                }
                Some(JoinReply::NotLeader(_)) | None => {}
            }
        }
        Ok(JoinOutcome::RetryLater(
            retry_reason
                .unwrap_or_else(|| format!("it is trying to join, but no leader of Prophet answers at {members:?}")),
        ))
    }

    /// Waits until the next attempt to join the cluster is due. Each Prophet member that contacts this node in the
    /// meantime has its address added to `members`. Returns whether any member made contact.
    async fn collect_member_contacts(
        &self,
        inbox: &mut Inbox<Input>,
        members: &mut Vec<String>,
    ) -> Result<bool, NodeError> {
        let until = self.context.env.now() + self.context.env.rng().jitter(JOIN_RETRY_DELAY);
        let mut was_contacted = false;
        while let Some(member) = self.wait_for_member_contact(inbox, until.since(self.context.env.now())).await? {
            was_contacted = true;
            if !members.contains(&member) {
                members.push(member);
            }
        }
        Ok(was_contacted)
    }

    async fn commit(&self, engine: &Engine, batch: Batch) -> Result<(), EngineError> {
        let engine = engine.clone();
        self.context.env.offload(move || engine.commit(batch)).await
    }

    /// Persists the membership in the node record, after the raft group's rows have been made durable. After a crash
    /// between the two, the node bootstraps or joins again and overwrites those rows.
    async fn become_member(&self, cluster: ClusterId, id: ReplicaId) -> Result<(), NodeError> {
        // First persist the allow-list (the addresses that this node may dial), which it may have inherited while
        // joining. A member does not join again after a restart, so it could not inherit the list a second time.
        address_change::save_allow_list(&self.context).await?;
        let mut data_dir = self.data_dir.lock().await;
        ensure_same_cluster(data_dir.node_record.cluster, cluster)?;
        data_dir.node_record.cluster = cluster;
        data_dir.node_record.membership = ProphetMembership::Member(id);
        data_dir.save(&self.context.env).await?;
        self.context.identity.set_cluster(cluster);
        self.context.status().set_why_not_joined("it is a member of Prophet, and registers its store");
        Ok(())
    }
}

/// Describes this node as a new Prophet member, which has no replica id and no vote yet.
pub(super) fn own_member_info(context: &Context) -> MemberInfo {
    let config = &context.config;
    MemberInfo {
        id: ReplicaId::NONE,
        node: context.identity.get().node,
        name: config.prophet.name.clone(),
        peer_address: config.peer_address(),
        client_url: config.prophet.embed_etcd.advertise_client_urls.clone(),
        rpc_address: config.prophet.rpc_advertise_addr.clone(),
        voter: false,
    }
}

fn join_refused_error(address: &str, reason: &str) -> NodeError {
    NodeError::DataDirRejected(format!("Prophet at {address} refuses this node: {reason}"))
}

fn bootstrap_refused_error(peer: &Identity) -> NodeError {
    NodeError::DataDirRejected(format!(
        "this data folder is empty and `join` is empty, but {} of the running {} knows this address: founding a second cluster \
         beside it is refused. Name a member of that cluster in `join`, or in `peers` if that is set; if a new cluster is \
         wanted, give it other addresses",
        peer.node, peer.cluster
    ))
}

async fn send_join_request(rpc: &RpcClient, address: &str, request: &JoinRequest) -> Option<JoinReply> {
    match rpc.call(Channel::Member, address, Request::Join(request.clone()), JOIN_TIMEOUT).await {
        Ok(Response::Join(reply)) => Some(reply),
        Ok(_) | Err(CallError::NotSent | CallError::NoResponse) => None,
    }
}
