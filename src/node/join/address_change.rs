//! Keeps a copy of a cluster from contacting its original. A data directory that starts at new addresses may be a copy,
//! in which case the addresses that it remembers lead to the original's nodes. Those nodes cannot tell the copy from
//! the real node. So a node that has moved does not dial them, and they never learn its addresses.
//!
//! The node's configured peers (`peers`, `join` or `external-etcd`) specify which cluster it is meant for:
//! - if they include a member at an address that the data directory knows, only this node has moved, and it dials all
//!   nodes;
//! - if they include none, the whole cluster has moved or was copied, and the two cases look the same. The node keeps
//!   an allow-list of its configured peers and the addresses at which nodes have been seen since the move;
//! - the first member's configuration may list no peers at all. That node has moved alone if its [`DataDirFingerprint`]
//!   proves that the data directory is not a copy. An old address that does not respond proves nothing, because the
//!   original may start at any time.
//!
//! The allow-list is persisted, because Prophet keeps reporting the old addresses of nodes that were not copied. For
//! the same reason, a new node inherits the restriction from the member that admits it. The list is dropped once it
//! contains all addresses that the node knows.
//!
//! Invariant: a node with an allow-list neither dials any other address nor refers a peer to one (test
//! `no_node_of_a_drill_calls_one_that_was_not_copied`).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use matrixkv_base::{
    config::{Config, host_port_from_url},
    log, planted,
    types::NodeToken,
    wire::{Body, JoinReply, MemberInfo, ProphetReply, Request, Response, StoreInfo, decode, encode},
};
use matrixkv_core::{
    engine::{Batch, EngineError, Table},
    prophet::{Prophet, ProphetConfig},
};
use matrixkv_env::{AllowList, Identity, ReplyPath};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::{
    NodeError,
    context::Context,
    data::{
        address_book::{saved_own_addresses, store_addresses},
        data_dir::{ProphetMembership, SharedDataDir, put_meta},
    },
    router::{AddressBook, DiscoveredMembers, fetch_bootstrap_status, fetch_members},
};

const ALLOW_LIST_ROW: &[u8] = b"allow-list";
const DATA_DIR_FINGERPRINT_ROW: &[u8] = b"fingerprint";

/// The interval at which a node that has moved to new addresses looks for the new addresses of its peers.
const PEER_ADDRESS_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout for a request to a member's client URL.
const MEMBER_REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a node keeps its allow-list after the list has come to include all known nodes, so that Prophet's members
/// have time to persist the new addresses. A node that starts at new addresses may be a copy, and dials only addresses
/// on that list to avoid contacting the original cluster.
const COMPLETE_ALLOW_LIST_RETENTION: Duration = Duration::from_secs(60);
/// How long a node with new addresses waits before it warns about the stores that are not on its allow-list yet, and
/// that it therefore may not dial. The warning repeats every [`UNDIALABLE_STORES_WARNING_INTERVAL`].
const UNDIALABLE_STORES_WARNING_DELAY: Duration = Duration::from_secs(30);
const UNDIALABLE_STORES_WARNING_INTERVAL: Duration = Duration::from_secs(600);
/// Replaces a Prophet member's addresses in the member list that this node serves, if they are not on this node's
/// allow-list. This keeps new nodes from dialling addresses from before the move.
const NO_ADDRESS: &str = "0.0.0.0:0";

/// The persisted form of the allow-list, which holds the only addresses that a node may dial after its own addresses
/// have changed.
#[derive(Serialize, Deserialize)]
struct SavedAllowList {
    /// The node's own raft and client addresses when this allow-list was persisted. The next start compares them with
    /// its addresses to detect another move.
    own: [String; 2],
    allowed: BTreeSet<String>,
}

/// Detects whether the node runs on the same data directory as in its last run, rather than on a copy. See
/// `Disk::directory_fingerprint`.
pub(crate) struct DataDirFingerprint {
    saved_fingerprint: Option<u64>,
    current_fingerprint: Option<u64>,
}

impl DataDirFingerprint {
    pub fn new(context: &Context) -> Result<DataDirFingerprint, EngineError> {
        let saved_fingerprint =
            context.engine.view().get(Table::Meta, DATA_DIR_FINGERPRINT_ROW)?.map(|row| decode(&row)).transpose()?;
        Ok(DataDirFingerprint {
            saved_fingerprint,
            current_fingerprint: context.env.disk().directory_fingerprint(&context.config.dir_data),
        })
    }

    fn is_unchanged(&self) -> bool {
        self.current_fingerprint.is_some() && self.current_fingerprint == self.saved_fingerprint
    }

    /// Persists the data directory's current fingerprint, by which a later start recognises whether the directory was
    /// copied, unless that fingerprint is already saved.
    pub async fn save(&mut self, context: &Context) -> Result<(), EngineError> {
        let Some(current) = self.current_fingerprint else { return Ok(()) };
        if !self.is_unchanged() {
            put_meta(&context.env, &context.engine, DATA_DIR_FINGERPRINT_ROW, encode(&current)).await?;
            self.saved_fingerprint = Some(current);
        }
        Ok(())
    }
}

/// State of a node that has started at new addresses, until it has decided whether it moved alone or the whole cluster
/// was moved or copied.
pub(crate) struct PendingAddressChange {
    /// The allow-list that the node had at its old addresses, if any.
    previous_allow_list: Option<BTreeSet<String>>,
}

/// Restricts the addresses that this node may dial if it has moved to new addresses, at this start or an earlier one.
/// If the addresses changed at this start, returns a [`PendingAddressChange`] on which the caller must call
/// `decide_allowed_peers`. Must run before any task dials another node.
pub(crate) async fn restrict_dialling_if_moved(
    context: &Context,
    data_dir: &SharedDataDir,
) -> Result<Option<PendingAddressChange>, EngineError> {
    planted!(CopyContactsOriginalCluster, return Ok(None));
    let row: Option<SavedAllowList> =
        context.engine.view().get(Table::Meta, ALLOW_LIST_ROW)?.map(|row| decode(&row)).transpose()?;
    let (old, previous_allow_list) = row.map(|row| (row.own, row.allowed)).unzip();
    let old = old.or_else(|| saved_own_addresses(&context.address_book(), context.identity.get()));
    // The node counts as having moved only if both its raft address and its client address have changed. A move is
    // treated specially because the data directory could be a copy that runs alongside its original. That is impossible
    // if the two would share an address.
    let has_moved = match old {
        Some(old) => old.iter().zip(own_advertised_addresses(&context.config)).all(|(old, new)| *old != new),
        None => has_member_moved(context, data_dir).await?,
    };
    if !has_moved {
        set_allow_list(context, previous_allow_list);
        return Ok(None);
    }
    set_allow_list(context, Some(BTreeSet::new()));
    Ok(Some(PendingAddressChange { previous_allow_list }))
}

/// Returns whether this node's configured Prophet addresses differ from those in its persisted member record. Checking
/// the store's addresses is not enough, because a Prophet member persists the other members' addresses before its store
/// has registered.
async fn has_member_moved(context: &Context, data_dir: &SharedDataDir) -> Result<bool, EngineError> {
    let config = &context.config;
    let node = context.identity.get().node;
    Ok(known_members(context, data_dir).await?.iter().any(|member| {
        member.node == node
            && member.peer_address != config.peer_address()
            && member.rpc_address != config.prophet.rpc_advertise_addr
    }))
}

/// Sets the list of addresses that this node may dial, or allows all addresses if `list` is `None`. The addresses in
/// the node's configuration are always allowed.
fn set_allow_list(context: &Context, list: Option<BTreeSet<String>>) {
    let config = &context.config;
    let allowed = context.network.allow_list();
    allowed.set(list);
    allowed.add(own_advertised_addresses(config).into_iter().chain(configured_peers(config)));
    if config.prophet.prophet_node {
        allowed.add([config.peer_address(), config.client_url_address(), config.prophet.rpc_advertise_addr.clone()]);
    }
}

fn own_advertised_addresses(config: &Config) -> [String; 2] {
    [config.addr_advertise_raft.clone(), config.addr_advertise_client.clone()]
}

/// Returns the addresses of Prophet's members that this node's configuration lists: their peer addresses if this node
/// is configured as a member too, and otherwise the `host:port` of each member's client URL.
fn configured_peers(config: &Config) -> Vec<String> {
    if config.prophet.prophet_node { config.join_addresses() } else { config.external_addresses() }
}

pub(super) fn member_addresses(member: &MemberInfo) -> impl Iterator<Item = String> + use<> {
    [member.peer_address.clone(), member.rpc_address.clone()]
        .into_iter()
        .chain(host_port_from_url(&member.client_url).ok())
}

fn is_member_allowed(allowed: &AllowList, member: &MemberInfo) -> bool {
    member_addresses(member).all(|address| allowed.allows(&address))
}

impl PendingAddressChange {
    /// Decides which other nodes this node may connect to, now that its own addresses have changed. Neither the store
    /// nor the Prophet member may start before this returns.
    pub async fn decide_allowed_peers(self, context: &Context, data_dir: &SharedDataDir) -> Result<(), NodeError> {
        let config = &context.config;
        let node = context.identity.get().node;
        let (own, others): (Vec<_>, Vec<_>) =
            known_members(context, data_dir).await?.into_iter().partition(|member| member.node == node);
        let peers = configured_peers(config);
        let has_moved_alone = if others.iter().flat_map(member_addresses).any(|address| peers.contains(&address)) {
            if let Some(own) = own.first()
                && node_at_member_url(context, own).await == Some(node)
            {
                return Err(original_node_running_error(config, own));
            }
            true
        } else if peers.is_empty() && config.peers.is_empty() && !others.is_empty() {
            let is_original = DataDirFingerprint::new(context)?.is_unchanged();
            if !is_original {
                log::warn!(
                    "this node has new addresses and no `join`, and its data folder may be a copy: it waits until a member \
                     calls. If it has moved alone, name a running member in `join`, see docs/reference/copies.md"
                );
            }
            is_original
        } else {
            false
        };
        if has_moved_alone {
            set_allow_list(context, self.previous_allow_list);
        } else {
            log::info!(?peers, "this node has moved, or is a copy: it calls no node at an address from before");
        }
        Ok(save_allow_list(context).await?)
    }
}

/// Returns Prophet's members with the addresses that the data directory records. Prefers the local replica of Prophet,
/// because the address book lags behind by a few seconds.
async fn known_members(context: &Context, data_dir: &SharedDataDir) -> Result<Vec<MemberInfo>, EngineError> {
    let data_dir = data_dir.lock().await;
    if let (ProphetMembership::Member(_), Some(engine)) = (data_dir.node_record.membership, &data_dir.prophet) {
        let env = &context.env;
        let config = ProphetConfig::new(&context.config);
        let prophet = Prophet::open(env.now(), data_dir.node_record.incarnation, config, env.rng(), &engine.view())?;
        let members = prophet.status().members;
        if !members.is_empty() {
            return Ok(members);
        }
    }
    Ok(data_dir.address_book.members.clone())
}

/// Returns the token of the node of this cluster that runs at the member's old client URL, if any. The query uses HTTP,
/// because this process may run on a copied data directory. Over a connection between nodes, the other node would
/// record this process as the directory's latest incarnation (run of the node).
async fn node_at_member_url(context: &Context, member: &MemberInfo) -> Option<NodeToken> {
    let status = fetch_bootstrap_status(&context.env, &member.client_url, MEMBER_REQUEST_TIMEOUT).await.ok()?;
    let own = context.identity.get();
    // This node may run on a copy of a data directory whose original is still running at the member's old client URL.
    // But that URL may also lead to this very process, under another host name, so do not mistake this process for the
    // original.
    let is_this_process = (status.node, status.incarnation) == (own.node.0, own.incarnation.0);
    (status.cluster_id == own.cluster.0 && !is_this_process).then_some(NodeToken(status.node))
}

fn original_node_running_error(config: &Config, original: &MemberInfo) -> NodeError {
    NodeError::DataDirRejected(format!(
        "dir-data = {:?} is an old copy: its original runs at {}, and `peers` or `join` name members of the original's \
         cluster. For a drill, list only the addresses of the copies there, see docs/disasters.md",
        config.dir_data.display().to_string(),
        original.client_url
    ))
}

/// Adds the node addresses in a message to the allow-list, if the message shows that they are current. A node that
/// starts at new addresses may be a copy, and dials only addresses on that list to avoid contacting the original
/// cluster. The message cannot come from the original cluster, which never learns a copy's new addresses.
pub(crate) fn allow_addresses_in_message(allowed: &AllowList, sender: &Identity, via: &ReplyPath, body: &Body) {
    match body {
        Body::MemberRaft { from: Some(from), .. } | Body::MemberAnnouncement { from, .. } if allowed.is_set() => {
            allowed.add(member_addresses(from));
        }
        // Allow a joining Prophet member's addresses right away. It has no data yet, so it sends no other message that
        // carries them until the leader has dialed it.
        Body::Request { request: Request::Join(join), .. } => allowed.add(member_addresses(&join.member)),
        // Accept the addresses only if they belong to the sender's current run. A restarted store keeps sending those
        // of its previous run until Prophet has responded to its heartbeat.
        Body::StoreAddresses(store) if store.incarnation == sender.incarnation => allowed.add(store_addresses(store)),
        Body::Response { response, .. } if matches!(via, ReplyPath::OutboundConnection { .. }) => {
            let stores = match response {
                Response::Prophet(
                    ProphetReply::StoreHeartbeat(orders) | ProphetReply::StoreHeartbeatWithServedOrphans(orders, _),
                ) => &orders.stores,
                Response::Prophet(ProphetReply::Cluster { stores, .. }) | Response::Routes { stores, .. } => stores,
                Response::Prophet(ProphetReply::NotLeader(leader)) | Response::Join(JoinReply::NotLeader(leader)) => {
                    return allowed.add(leader.clone());
                }
                _ => return,
            };
            // Allow dialling a store only if Prophet reports the age of its last heartbeat. Otherwise its addresses may
            // be old ones, which lead to the cluster that this one was copied from. Prophet never persists heartbeat
            // times, so a known age proves that the store has sent a heartbeat since this node's addresses changed.
            allowed.add(stores.iter().filter(|store| store.heartbeat_age_ms.is_some()).flat_map(store_addresses));
        }
        _ => {}
    }
}

/// Removes the addresses that are not on this node's allow-list (the addresses that it may dial after a move) from the
/// member list that it serves at its client URL. A new node has no allow-list yet, and dials every address in that
/// member list.
pub(crate) fn without_old_addresses(context: &Context, mut discovery: DiscoveredMembers) -> DiscoveredMembers {
    let config = &context.config;
    let allowed = context.network.allow_list();
    for member in discovery.members.iter_mut().filter(|member| !is_member_allowed(allowed, member)) {
        // Use the configured addresses for this node's own member, and placeholders for the others. Without a quorum,
        // this node's new addresses never reach Prophet's metadata, but a recovery must still be able to contact it.
        [member.peer_address, member.client_url, member.rpc_address] = if member.node == context.identity.get().node {
            let url = config.prophet.embed_etcd.advertise_client_urls.clone();
            [config.peer_address(), url, config.prophet.rpc_advertise_addr.clone()]
        } else {
            [NO_ADDRESS.into(), format!("http://{NO_ADDRESS}"), NO_ADDRESS.into()]
        };
    }
    discovery
}

/// If this node has an allow-list (the addresses that it may dial), tells a joining or registering node to keep one
/// too. Must be called before responding to that node, because it learns new addresses from the response.
pub(crate) fn propagate_allow_list(context: &Context, via: &ReplyPath) {
    if context.network.allow_list().is_set() {
        context.network.reply(via, Body::RequestAddresses);
    }
}

/// Handles a Prophet member's request, sent by [`propagate_allow_list`], to restrict the addresses that this node may
/// dial. Does nothing if this node already has an allow-list.
pub(crate) fn inherit_allow_list(
    context: &Arc<Context>,
    via: &ReplyPath,
    discovered: watch::Receiver<DiscoveredMembers>,
) {
    let ReplyPath::OutboundConnection { address, .. } = via else { return };
    if !context.network.allow_list().is_set() {
        set_allow_list(context, Some(BTreeSet::from([address.clone()])));
        context.spawn("keep the allow-list", maintain_allow_list(context.clone(), discovered));
    }
}

/// Persists the allow-list, if there is one.
pub(crate) async fn save_allow_list(context: &Context) -> Result<(), EngineError> {
    let _guard = context.saved_address_book.write_lock.lock().await;
    let Some(allowed) = context.network.allow_list().get() else { return Ok(()) };
    put_meta(
        &context.env,
        &context.engine,
        ALLOW_LIST_ROW,
        encode(&SavedAllowList { own: own_advertised_addresses(&context.config), allowed }),
    )
    .await
}

/// Extends and persists the allow-list (the addresses that this node may dial after it has moved) until it covers all
/// known nodes, and then lifts the restriction. `discovered` has the members according to this node's replica of
/// Prophet.
pub(crate) async fn maintain_allow_list(
    context: Arc<Context>,
    discovered: watch::Receiver<DiscoveredMembers>,
) -> Result<(), NodeError> {
    let env = &context.env;
    let allowed = context.network.allow_list();
    let mut saved = None;
    let mut complete_since = env.now();
    let mut warn_at = env.now() + UNDIALABLE_STORES_WARNING_DELAY;
    while let Some(list) = allowed.get() {
        if saved.as_ref() != Some(&list) {
            save_allow_list(&context).await?;
            saved = Some(list);
        }
        let address_book = context.address_book().persistent_part();
        let mut members = discovered.borrow().members.clone();
        members.extend(address_book.members.iter().cloned());
        if members.is_empty() || !members.iter().all(|member| is_member_allowed(allowed, member)) {
            discover_members(&context, &address_book).await;
            complete_since = env.now();
        }
        // Find the stores with an address that this node is not yet allowed to dial. Include removed stores, because a
        // node that has lost its cached routes queries those too.
        let is_missing = |store: &&StoreInfo| !store_addresses(store).iter().all(|address| allowed.allows(address));
        let missing: Vec<_> = address_book.stores.values().filter(is_missing).collect();
        if address_book.stores.is_empty() || !missing.is_empty() {
            complete_since = env.now();
        }
        if env.now().since(complete_since) >= COMPLETE_ALLOW_LIST_RETENTION {
            return Ok(remove_dial_allow_list(&context).await?);
        }
        let stores: Vec<_> =
            missing.iter().filter(|store| !store.state.is_lost_or_removed()).map(|store| store.full_name()).collect();
        if !stores.is_empty() && env.now() >= warn_at {
            log::warn!(
                ?stores,
                "these stores have not been heard since the move, and are not called at their old addresses, where the \
                 originals of a copy would run. If this node is no copy, name a running member at its present address \
                 in `peers`, `join` or `external-etcd`, see docs/reference/copies.md"
            );
            warn_at = env.now() + UNDIALABLE_STORES_WARNING_INTERVAL;
        }
        env.sleep(PEER_ADDRESS_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Fetches the list of Prophet's members from each client URL that this node may dial, and adds the members' addresses
/// to the allow-list. Otherwise two followers would never learn each other's addresses.
async fn discover_members(context: &Context, address_book: &AddressBook) {
    let allowed = context.network.allow_list();
    let known = address_book.members.iter().map(|member| &member.client_url);
    let mut urls: BTreeSet<_> = known.chain(&context.config.prophet.external_etcd).collect();
    urls.retain(|url| host_port_from_url(url).is_ok_and(|address| allowed.allows(&address)));
    let fetches = urls.into_iter().map(async |url| {
        let Ok(found) = fetch_members(&context.env, url, MEMBER_REQUEST_TIMEOUT).await else { return };
        let cluster = context.identity.get().cluster;
        if cluster.is_none() || found.cluster == cluster {
            allowed.add(found.members.iter().flat_map(member_addresses).filter(|address| address != NO_ADDRESS));
        }
    });
    join_all(fetches).await;
}

/// Deletes the persisted allow-list, so that the node may dial any address again.
async fn remove_dial_allow_list(context: &Context) -> Result<(), EngineError> {
    // Persist the address book before deleting the allow-list of addresses that this node may dial. Once the list is
    // gone, a restarted node relies on the saved address book to find its peers.
    context.save_address_book().await?;
    let _guard = context.saved_address_book.write_lock.lock().await;
    let mut batch = Batch::new(context.engine.view());
    batch.delete(Table::Meta, ALLOW_LIST_ROW.to_vec());
    let engine = context.engine.clone();
    context.env.offload(move || engine.commit(batch)).await?;
    context.network.allow_list().set(None);
    log::info!("all nodes have been heard at their new addresses: the move is complete");
    Ok(())
}
