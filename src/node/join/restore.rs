//! Starts a node whose configuration sets `restored = NAME`: it polls the other nodes until they agree on a plan for
//! the [restore](matrixkv_core::restore) from volume snapshots.

use std::time::Duration;

use futures_util::future::join_all;
use matrixkv_base::{
    log,
    probe::probe,
    types::ReplicaId,
    wire::{KnownClusterMetadata, Request, Response, RestorePlan, RestoreQueryReply, RestoreReport, StoreInfo, encode},
};
use matrixkv_core::{
    engine::EngineError,
    prophet::{Prophet, ProphetConfig},
    restore::{RestorePlanWaiter, RestoreWaitOutcome},
    store::stored_replicas,
};
use matrixkv_env::Channel;

use super::{address_change, founding::own_member_info};
use crate::{
    NodeError,
    context::Context,
    data::{
        address_book::store_addresses,
        data_dir::{DataDir, ProphetMembership, RESTORE_RECORD_KEY, pending_restore_name},
        fencing_errors,
    },
    router::{AddressBook, DiscoveredMembers, fetch_members},
};

/// The delay between two polls of the other nodes.
const PEER_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The timeout for a restore response, which contains the descriptors of all replicas of a store.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Makes the node wait for a restore from volume snapshots, if the `restored` setting names one that this data
/// directory has not been through. Must run before any message from another node is handled, since peers may take a
/// restored data directory for a stale copy. `store` describes the node's own store.
///
/// Returns the list of Prophet's members to serve at the client URL during the wait, so that stores at new addresses
/// can find this node.
pub(crate) fn begin_pending_restore(
    context: &Context,
    data_dir: &DataDir,
    store: StoreInfo,
) -> Result<DiscoveredMembers, EngineError> {
    let Context { env, config, engine, .. } = context;
    context.status().lock_restore_state().persisted_record = data_dir.restore_history.clone();
    let Some(name) = pending_restore_name(config, &data_dir.restore_history) else {
        if let Some(name) = config.restored.as_ref().filter(|_| !store.id.is_none()) {
            log::warn!(
                name,
                "`restored` is ignored, since this name is used. Remove the key; another restore needs a new name"
            );
        }
        if let Some(plan) = &data_dir.restore_history.plan {
            // Ignore unreadable rows here, because the store handles them when it opens.
            let replicas = stored_replicas(&engine.view()).unwrap_or_default();
            let mut peers = replicas.iter().flat_map(|replica| &replica.shard.peers);
            context.status().lock_restore_state().was_restored_before_startup =
                peers.all(|peer| peer.replica.0 >= plan.first_allocated_id());
        }
        return Ok(DiscoveredMembers::default());
    };
    let address_book = &data_dir.address_book;
    let stores = address_book.stores.values().cloned().collect();
    let mut report = RestoreReport {
        store,
        replicas: stored_replicas(&engine.view())?.into_iter().map(|replica| replica.shard).collect(),
        cluster_knowledge: KnownClusterMetadata {
            stores,
            version: address_book.version,
            policy: data_dir.cluster_policy.clone(),
            ..KnownClusterMetadata::default()
        },
        last_allocated_id: address_book.first_id_after_last_restore().unwrap_or(0),
        ..RestoreReport::default()
    };
    if let (ProphetMembership::Member(_), Some(engine)) = (data_dir.node_record.membership, &data_dir.prophet) {
        Prophet::open_without_campaign(
            env.now(),
            data_dir.node_record.incarnation,
            ProphetConfig::new(config),
            env.rng(),
            &engine.view(),
        )?
        .add_to_restore_report(own_member_info(context), &mut report);
    }
    let members = report.prophet_member.iter().map(|(member, _)| member.clone()).collect();
    let runs = data_dir.node_record.versions.iter().map(|version| version.incarnation).collect();
    context.status().lock_restore_state().plan_waiter = Some(RestorePlanWaiter::new(name.clone(), report, runs));
    Ok(DiscoveredMembers { cluster: data_dir.node_record.cluster, leader: ReplicaId::NONE, members })
}

/// Resolves when no restore is pending. Neither the store nor the Prophet member may start before then.
pub(crate) async fn wait_for_pending_restore(context: &Context) -> Result<(), NodeError> {
    let mut logged = String::new();
    while let Some(responses) = poll_peer_restore_states(context).await {
        let outcome = context.status().lock_restore_state().plan_waiter.as_mut().and_then(|wait| wait.step(responses));
        match outcome {
            Some(RestoreWaitOutcome::Participate(plan)) => persist_restore_plan(context, *plan).await?,
            Some(RestoreWaitOutcome::ClusterRestoredWithoutThisNode) => {
                log::warn!(
                    name = context.config.restored,
                    "`restored` is ignored, since this name was used without this data folder. Remove the key; another \
                     restore needs a new name"
                );
                fencing_errors::ensure_not_fenced(&context.config, context.fencing().fence_reason())?;
                context.status().lock_restore_state().plan_waiter = None;
            }
            None => {
                if let Some(reason) = context.status().why_waiting_for_restore().filter(|reason| *reason != logged) {
                    log::warn!("{reason}");
                    logged = reason;
                }
                context.env.sleep(PEER_POLL_INTERVAL).await;
            }
        }
    }
    Ok(())
}

/// Polls the other nodes once, and returns their responses. Returns `None` if no restore is pending.
async fn poll_peer_restore_states(context: &Context) -> Option<Vec<RestoreQueryReply>> {
    let (query, stores, is_complete) = {
        let restore = context.status().lock_restore_state();
        let wait = restore.plan_waiter.as_ref()?;
        context.network.allow_list().add(wait.contacted_stores().flat_map(store_addresses));
        (wait.restore_query(), wait.addresses_to_poll(), wait.missing_stores().is_empty())
    };
    let mut targets: Vec<_> = stores.into_iter().map(|address| (Channel::Client, address)).collect();
    if !is_complete {
        targets.extend(configured_members(context).await.into_iter().map(|address| (Channel::Member, address)));
    }
    let rpc = context.router.rpc();
    let calls = targets.iter().map(async |(channel, address)| {
        let request = Request::GetRestoreState(Box::new(query.clone()));
        match rpc.call(*channel, address, request, rpc.add_round_trip_margin(RESPONSE_TIMEOUT)).await {
            Ok(Response::RestoreState(reply)) => Some(reply),
            _ => None,
        }
    });
    Some(join_all(calls).await.into_iter().flatten().collect())
}

/// Returns the peer addresses of the members in the configuration, through which nodes at new addresses find each
/// other.
async fn configured_members(context: &Context) -> Vec<String> {
    let Context { env, config, network, .. } = context;
    if config.prophet.prophet_node {
        return config.join_addresses();
    }
    let urls = config.prophet.external_etcd.iter().filter(|_| network.allow_list().is_set());
    let found = join_all(urls.map(|url| fetch_members(env, url, RESPONSE_TIMEOUT))).await;
    found.into_iter().flatten().flat_map(|found| found.members).map(|member| member.peer_address).collect()
}

/// Persists the restore plan, and lets the node stop waiting for the restore.
async fn persist_restore_plan(context: &Context, plan: RestorePlan) -> Result<(), EngineError> {
    probe!(Recovery, "a node takes part in a restore from snapshots");
    let stores = &plan.restored_cluster_state.stores;
    let in_use = stores.iter().filter(|store| !store.state.is_lost_or_removed()).flat_map(store_addresses);
    context.network.allow_list().add(in_use.chain(address_change::member_addresses(&plan.survivor)));
    address_change::save_allow_list(context).await?;

    let address_book = AddressBook {
        stores: stores.iter().map(|store| (store.id, store.clone())).collect(),
        members: vec![plan.survivor.clone()],
        settings: context.address_book().settings.clone(),
        version: plan.restored_cluster_state.version,
        ..AddressBook::default()
    };
    let mut record = context.status().lock_restore_state().persisted_record.clone();
    record.used_restore_names.push(plan.restore_name.clone());
    record.plan = Some(plan.clone());
    // Write the restore plan and the cleared fencing state (which detects stale data directories) in one batch. A data
    // directory that lost its fencing state without getting the plan would let its replicas from before the restore
    // vote.
    let reset_state = || {
        context.fencing().reset();
        *context.address_book() = address_book.clone();
        (address_book, context.identity.get())
    };
    context
        .saved_address_book
        .write(&context.env, &context.engine, vec![(RESTORE_RECORD_KEY, encode(&record))], reset_state)
        .await?;

    log::warn!(name = plan.restore_name, "the restore is decided: each shard continues from its latest log");
    for loss in &plan.losses {
        log::warn!(keys = ?loss.range, loss.is_entirely_lost, "these keys may lack writes from before the snapshots; an administrator accepted this loss");
    }
    let mut restore = context.status().lock_restore_state();
    restore.persisted_record = record;
    restore.plan_waiter = None;
    Ok(())
}
