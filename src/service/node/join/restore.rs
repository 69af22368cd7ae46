//! Startup with `restored = NAME`: the node polls the other nodes until the [restore](crate::restore) is decided.

use std::time::Duration;

use futures_util::future::join_all;

use super::{founding::own_info, moves};
use crate::{
    engine::EngineError,
    env::{Channel, Env},
    log,
    node::{
        NodeError,
        context::Context,
        data::{
            address_book::store_addresses,
            folder::{Folder, Membership, RESTORE, new_restore},
            refusal,
        },
    },
    probe::probe,
    prophet::{Prophet, ProphetConfig},
    restore::{Outcome, Wait},
    router::{AddressBook, Discovery, fetch_members},
    store::stored_replicas,
    types::ReplicaId,
    wire::{Knowledge, Request, Response, RestoreAnswer, RestorePlan, RestoreReport, StoreInfo, encode},
};

/// The delay between two polls of the other nodes.
const PAUSE: Duration = Duration::from_millis(300);
/// The timeout for a restore response, which contains the descriptors of all replicas of a store.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Puts the node into the restore wait if its configuration specifies a new restore. Must run before any message from
/// another node reaches fencing. `store` describes the node's own store.
///
/// Returns the member list to serve at the client URL during the wait, so that stores at new addresses can find this
/// node.
pub(in crate::node) fn begin<E: Env>(
    context: &Context<E>,
    folder: &Folder,
    store: StoreInfo,
) -> Result<Discovery, EngineError> {
    let Context { env, config, engine, .. } = context;
    context.status().restore().record = folder.restores.clone();
    let Some(name) = new_restore(config, &folder.restores) else {
        if let Some(name) = config.restored.as_ref().filter(|_| !store.id.is_none()) {
            log::warn!(
                name,
                "`restored` is ignored, since this name is used. Remove the key; another restore needs a new name"
            );
        }
        if let Some(plan) = &folder.restores.plan {
            // Ignore unreadable rows here, because the store handles them when it opens.
            let replicas = stored_replicas(&engine.view()).unwrap_or_default();
            let mut peers = replicas.iter().flat_map(|replica| &replica.shard.peers);
            context.status().restore().was_over_at_start = peers.all(|peer| peer.replica.0 >= plan.first_id());
        }
        return Ok(Discovery::default());
    };
    let book = &folder.address_book;
    let stores = book.stores.values().cloned().collect();
    let mut report = RestoreReport {
        store,
        replicas: stored_replicas(&engine.view())?.into_iter().map(|replica| replica.shard).collect(),
        knowledge: Knowledge { stores, version: book.version, policy: folder.policy.clone(), ..Knowledge::default() },
        last_id: book.restored().unwrap_or(0),
        ..RestoreReport::default()
    };
    if let (Membership::Member(_), Some(engine)) = (folder.record.membership, &folder.prophet) {
        Prophet::open_idle(
            env.now(),
            folder.record.incarnation,
            ProphetConfig::new(config),
            env.rng(),
            &engine.view(),
        )?
        .report_for_restore(own_info(context), &mut report);
    }
    let members = report.member.iter().map(|(member, _)| member.clone()).collect();
    let runs = folder.record.versions.iter().map(|version| version.incarnation).collect();
    context.status().restore().wait = Some(Wait::new(name.clone(), report, runs));
    Ok(Discovery { cluster: folder.record.cluster, leader: ReplicaId::NONE, members })
}

/// Resolves when no restore is pending. Neither the store nor the Prophet member may start before then.
pub(in crate::node) async fn wait<E: Env>(context: &Context<E>) -> Result<(), NodeError> {
    let mut logged = String::new();
    while let Some(answers) = ask_all(context).await {
        let outcome = context.status().restore().wait.as_mut().and_then(|wait| wait.step(answers));
        match outcome {
            Some(Outcome::TakePart(plan)) => take_part(context, *plan).await?,
            Some(Outcome::Missed) => {
                log::warn!(
                    name = context.config.restored,
                    "`restored` is ignored, since this name was used without this data folder. Remove the key; another \
                     restore needs a new name"
                );
                refusal::check(&context.config, context.admission().refusal())?;
                context.status().restore().wait = None;
            }
            None => {
                if let Some(why) = context.status().why_restore_waits().filter(|why| *why != logged) {
                    log::warn!("{why}");
                    logged = why;
                }
                context.env.sleep(PAUSE).await;
            }
        }
    }
    Ok(())
}

/// Polls the other nodes once, and returns their responses. Returns `None` if no restore is pending.
async fn ask_all<E: Env>(context: &Context<E>) -> Option<Vec<RestoreAnswer>> {
    let (question, stores, is_complete) = {
        let restore = context.status().restore();
        let wait = restore.wait.as_ref()?;
        context.network.allowed().add(wait.heard().flat_map(store_addresses));
        (wait.question(), wait.addresses(), wait.missing().is_empty())
    };
    let mut targets: Vec<_> = stores.into_iter().map(|address| (Channel::Client, address)).collect();
    if !is_complete {
        targets.extend(configured_members(context).await.into_iter().map(|address| (Channel::Member, address)));
    }
    let rpc = context.router.rpc();
    let calls = targets.iter().map(async |(channel, address)| {
        let request = Request::Restore(Box::new(question.clone()));
        match rpc.call(*channel, address, request, rpc.patience(ANSWER_TIMEOUT)).await {
            Ok(Response::Restore(answer)) => Some(answer),
            _ => None,
        }
    });
    Some(join_all(calls).await.into_iter().flatten().collect())
}

/// Returns the peer addresses of the members in the configuration, through which nodes at new addresses find each
/// other.
async fn configured_members<E: Env>(context: &Context<E>) -> Vec<String> {
    let Context { env, config, network, .. } = context;
    if config.prophet.prophet_node {
        return config.join_addresses();
    }
    let urls = config.prophet.external_etcd.iter().filter(|_| network.allowed().is_set());
    let found = join_all(urls.map(|url| fetch_members(env, url, ANSWER_TIMEOUT))).await;
    found.into_iter().flatten().flat_map(|found| found.members).map(|member| member.peer_address).collect()
}

/// Persists the restore plan, and ends the wait.
async fn take_part<E: Env>(context: &Context<E>, plan: RestorePlan) -> Result<(), EngineError> {
    probe!(Recovery, "a node takes part in a restore from snapshots");
    let stores = &plan.knowledge.stores;
    let in_use = stores.iter().filter(|store| !store.state.is_gone()).flat_map(store_addresses);
    context.network.allowed().add(in_use.chain(moves::member_addresses(&plan.survivor)));
    moves::save(context).await?;

    let book = AddressBook {
        stores: stores.iter().map(|store| (store.id, store.clone())).collect(),
        members: vec![plan.survivor.clone()],
        settings: context.address_book().settings.clone(),
        version: plan.knowledge.version,
        ..AddressBook::default()
    };
    let mut record = context.status().restore().record.clone();
    record.used.push(plan.name.clone());
    record.plan = Some(plan.clone());
    // Write the plan and the cleared fencing state in one batch. A data directory that lost its fencing state without
    // getting the plan would let its old replicas vote.
    let forget = || {
        context.admission().forget();
        *context.address_book() = book.clone();
        (book, context.identity.get())
    };
    context.saved.write(&context.env, &context.engine, vec![(RESTORE, encode(&record))], forget).await?;

    log::warn!(name = plan.name, "the restore is decided: each shard continues from its latest log");
    for loss in &plan.losses {
        log::warn!(keys = ?loss.range, loss.is_empty, "these keys may lack writes from before the snapshots, as was accepted");
    }
    let mut restore = context.status().restore();
    restore.record = record;
    restore.wait = None;
    Ok(())
}
