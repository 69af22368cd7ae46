//! Runs Prophet on this node, from becoming a member ([`super::founding`]) until it is removed.

use std::sync::Arc;

use matrixkv_base::{
    log,
    types::{ClusterId, Instant, ReplicaId, UnsupportedVersion},
    wire::{Body, Response},
};
use matrixkv_core::{
    engine::{Batch, Engine, EngineError},
    prophet::{Input, MemberExitReason, OutgoingMessage, Prophet, ProphetConfig, ProphetStatus, ReplyTicket},
};
use matrixkv_env::{Channel, Identity, Signal, Transport};
use tokio::sync::watch;

use super::discovery::publish_members_if_changed;
use crate::{
    NodeError,
    context::Context,
    data::{
        data_dir::{PROPHET_FILE, ProphetMembership, SharedDataDir, conflicting_cluster_error},
        fencing_errors,
    },
    driver::{
        drive::{CycleOutput, DrivenMachine, DriverOptions, drive},
        flusher::Flusher,
        inboxes::Inbox,
        mailbox::ProphetMailbox,
        watchdog::Watchdog,
    },
    router::DiscoveredMembers,
};

impl DrivenMachine for Prophet {
    type Input = Input;
    type Send = OutgoingMessage;

    fn tick() -> Input {
        Input::Tick
    }

    fn has_stopped(&self) -> bool {
        self.exit_reason().is_some()
    }

    fn step(&mut self, now: Instant, input: Input) {
        Prophet::step(self, now, input);
    }

    fn has_work(&self) -> bool {
        Prophet::has_work(self)
    }

    fn ready(&mut self, batch: &mut Batch) -> Result<CycleOutput<OutgoingMessage>, EngineError> {
        let ready = Prophet::ready(self, batch)?;
        Ok(CycleOutput {
            send_before_commit: ready.send_before_commit,
            send_after_commit: ready.send_after_commit,
            trace_events: ready.trace_events,
        })
    }

    fn advance(&mut self) -> Vec<OutgoingMessage> {
        Prophet::advance(self)
    }
}

/// The task that runs this node's member of Prophet.
pub(crate) struct ProphetTask {
    pub context: Arc<Context>,
    pub prophet: ProphetMailbox,
    pub data_dir: SharedDataDir,
    /// Raised once the startup checks have found no sign that the data directory is a stale copy.
    pub startup_checks_passed: Signal,
    /// The identity of the cluster node that most recently connected to this node before it had a cluster of its own.
    pub last_inbound_peer_identity: watch::Receiver<Option<Identity>>,
    pub discovery: watch::Sender<DiscoveredMembers>,
    pub watchdog: Watchdog,
}

impl ProphetTask {
    /// Joins or bootstraps a cluster if this node is not a member yet, then drives Prophet until the inbox closes or
    /// the member is removed.
    pub async fn run(self, mut inbox: Inbox<Input>) -> Result<(), NodeError> {
        self.startup_checks_passed.raised().await;
        let (membership, engine) = {
            let data_dir = self.data_dir.lock().await;
            (data_dir.node_record.membership, data_dir.prophet.clone().expect("a Prophet node has Prophet's engine"))
        };
        if membership == ProphetMembership::None {
            self.join_or_bootstrap(&engine, &mut inbox).await?;
        }
        if let ProphetMembership::Removed(id) = membership {
            log::info!(%id, "this node was removed from Prophet: it is a store only");
            self.publish_other_members(&self.open_prophet(&engine)?);
            self.refuse_queued_requests(inbox);
            return Ok(());
        }
        let options = DriverOptions {
            tick_interval: self.context.config.raft.tick_interval,
            watchdog: self.watchdog.clone(),
            last_tick: Default::default(),
            data_dir: self.context.config.dir_data.clone(),
            disk_reserve_bytes: self.context.config.limits.disk_reserve,
            flusher: Flusher::new(&self.context.config.dir_data, PROPHET_FILE, &self.context.config.limits),
            metrics: self.context.metrics.clone(),
        };
        loop {
            let mut status = Default::default();
            let deliver = |prophet: &Prophet, sends: Vec<OutgoingMessage>| {
                sends.into_iter().for_each(|send| deliver_message(&self.context.network, &self.prophet, send));
                publish_members_if_changed(prophet, &mut status, &self.discovery);
            };
            let prophet = self.open_prophet(&engine)?;
            let prophet =
                drive(self.context.env.clone(), engine.clone(), prophet, &mut inbox, options.clone(), deliver).await?;
            let Some(exit) = prophet.exit_reason() else { return Ok(()) };
            self.context.metrics.set_cluster_health(None);
            self.publish_other_members(&prophet);
            // If Prophet has replaced this member, rejoin the group as a new one. Nothing about the replacement is
            // persisted until the node has rejoined. If it crashes before that, it restarts with its old replica, and
            // the other members tell it again that it was replaced.
            let is_member = exit == MemberExitReason::Replaced && self.rejoin(&engine, &mut inbox).await?;
            if !is_member {
                self.refuse_queued_requests(inbox);
                return self.leave(prophet.replica(), exit).await;
            }
        }
    }

    /// Rejects the requests left in a removed member's inbox. Otherwise their callers would wait for a timeout, and
    /// their entries in the mailbox's table of pending requests would leak.
    fn refuse_queued_requests(&self, mut inbox: Inbox<Input>) {
        inbox.close();
        while let Ok((input, _)) = inbox.try_recv() {
            self.handle_input_without_prophet(input);
        }
    }

    fn open_prophet(&self, engine: &Engine) -> Result<Prophet, EngineError> {
        let Context { env, config, identity, .. } = &*self.context;
        let Identity { node, incarnation, .. } = identity.get();
        let mut prophet = Prophet::open_without_campaign(
            env.now(),
            incarnation,
            ProphetConfig::new(config),
            env.rng(),
            &engine.view(),
        )?;
        prophet
            .resume_member_after_open(node, self.context.status().lock_restore_state().persisted_record.plan.as_ref());
        Ok(prophet)
    }

    /// Records that the member no longer participates, so that the next start does not bring it back.
    async fn leave(&self, id: ReplicaId, exit: MemberExitReason) -> Result<(), NodeError> {
        let mut data_dir = self.data_dir.lock().await;
        match exit {
            MemberExitReason::Removed | MemberExitReason::Replaced => {
                data_dir.node_record.membership = ProphetMembership::Removed(id);
                data_dir.save(&self.context.env).await?;
                log::warn!("this node was removed from Prophet and is no longer a member; its store goes on");
                Ok(())
            }
            MemberExitReason::LogDiverged(divergence) => {
                Err(fencing_errors::forked_log_error(&self.context.config, divergence))
            }
            MemberExitReason::ClusterRunsOlderRelease => Err(UnsupportedVersion.into()),
            MemberExitReason::BootstrappedSecondCluster(first) => {
                data_dir.node_record.membership = ProphetMembership::SecondCluster(first);
                data_dir.save(&self.context.env).await?;
                Err(conflicting_cluster_error(&self.context.config, first, data_dir.node_record.incarnation))
            }
        }
    }

    /// Called after this node was removed from Prophet's raft group. Publishes the other members, as last known, to the
    /// node's member discovery. The store on this node may have no other way to find Prophet.
    fn publish_other_members(&self, prophet: &Prophet) {
        let ProphetStatus { cluster, mut members, .. } = prophet.status();
        members.retain(|member| member.id != prophet.replica());
        self.discovery.send_replace(DiscoveredMembers { cluster, leader: ReplicaId::NONE, members });
    }
}

/// Fails if the cluster id in the data directory (`ours`) is set and differs from the one that Prophet reports
/// (`theirs`). A data directory never changes its cluster.
pub(crate) fn ensure_same_cluster(ours: ClusterId, theirs: ClusterId) -> Result<(), NodeError> {
    if ours.is_none() || ours == theirs {
        return Ok(());
    }
    Err(NodeError::DataDirRejected(format!(
        "this data folder belongs to {ours}, and the configured Prophet belongs to {theirs}; use the right addresses or an \
         empty folder"
    )))
}

fn deliver_message(network: &Transport, mailbox: &ProphetMailbox, send: OutgoingMessage) {
    match send {
        OutgoingMessage::Raft { address, from, message } => {
            network.send(Channel::Member, &address, Body::MemberRaft { from, message });
        }
        OutgoingMessage::AnnounceAddresses { address, from, is_forwarded } => {
            network.send(Channel::Member, &address, Body::MemberAnnouncement { from, is_forwarded });
        }
        OutgoingMessage::MemberRemovedNotice { address, id } => {
            network.send(Channel::Member, &address, Body::MemberRemoved(id))
        }
        OutgoingMessage::MemberReplacedNotice { address, id } => {
            network.send(Channel::Member, &address, Body::MemberReplaced(id))
        }
        OutgoingMessage::Reply { ticket: ReplyTicket(ticket), reply } => {
            mailbox.respond(ticket, Response::Prophet(reply))
        }
        OutgoingMessage::JoinReply { ticket: ReplyTicket(ticket), reply } => {
            mailbox.respond(ticket, Response::Join(reply))
        }
    }
}
