//! Puts the quarantined files of a stopped node back into use, if they turn out to be intact.
//!
//! Invariants:
//! - the files are intact, and no responding node knows of a write that they lack (test
//!   `an_old_copy_is_not_taken_back`);
//! - the files' store was not replaced by a newer store at its address, removed or declared lost, since another store
//!   may then have voted or served in its place (test
//!   `files_that_were_set_aside_outlast_a_recovery_and_cannot_return_after_it`);
//! - no file is deleted, and a rejected attempt changes engine files only as the next start would (test
//!   `whole_files_are_taken_back_with_all_their_writes`).

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
};

use matrixkv_base::{
    config::Config,
    types::{ClusterVersion, StoreId},
    wire::{Request, Response, StoreInfo},
};
use matrixkv_core::{
    Rejection,
    data_dir_lifecycle::{Action, DataDirLifecycle, LifecycleEvent, PeerResponse, UnquarantineEvidence},
    engine::{Engine, EngineError},
    store::Scrub,
};
use matrixkv_env::{Disk, Identity, Platform};

use super::offline_client::NonMemberRpcClient;
use crate::{
    NodeError,
    data::{
        corruption_files::MarkerAndQuarantineFiles,
        data_dir::{self, PROPHET_FILE, ProphetMembership, STORE_FILE},
        fencing_errors,
    },
    router::AddressBook,
};

/// The number of bytes that each step of the integrity check reads.
const INTEGRITY_CHECK_STEP_BYTES: u64 = 1 << 20;

/// Maps the `addr-client` of each other node to its name, or to that same address if the name is unknown.
type PeerNamesByAddress = BTreeMap<String, String>;

/// The result of putting a node's quarantined files back into use with [`restore_quarantined_files`].
pub struct RestoredQuarantinedFiles {
    /// The id of the store whose quarantined files were put back into use.
    pub store: StoreId,
    /// The file name pattern, such as `displaced-1.*`, of the newer files that were renamed to make room for the
    /// quarantined ones.
    pub displaced_files_pattern: String,
}

/// The reason why [`restore_quarantined_files`] did not put the quarantined files back into use.
#[derive(Debug, thiserror::Error)]
pub enum UnquarantineError {
    /// The quarantined files are missing, corrupt or outdated, or it cannot be shown that using them is safe.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The data directory is in use or fenced, does not match the configuration, or its disk failed.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// An engine file cannot be read.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The data directory cannot be listed, or the network cannot be started.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Puts the latest quarantined files of the node with `config` back into use, or fails with the reason why that is
/// unsafe. Every other store must respond, unless its name is in `stopped`. The files are inspected through `reader`,
/// which must keep writes from reaching them, because opening an engine may write.
pub async fn restore_quarantined_files(
    env: &Platform,
    reader: &dyn Disk,
    config: &Config,
    stopped: &[String],
) -> Result<RestoredQuarantinedFiles, UnquarantineError> {
    let files = MarkerAndQuarantineFiles::new(env, config);
    let dir = &config.dir_data;
    // Check that the data directory exists first, because locking would create it.
    env.disk().list(dir)?;
    let _lock = data_dir::lock(env.disk(), dir)?;
    let mut lifecycle = DataDirLifecycle::default();
    // The node may have decided to abandon its corrupt files, and not have restarted since to move them into
    // quarantine. Do that first.
    if let Action::QuarantineFiles(permit) =
        lifecycle.step(env.now(), LifecycleEvent::ActionCompleted, &files.status()?)
    {
        files.quarantine(permit).await?;
    }
    let number = files.quarantined_file_set_numbers()?.pop_last();
    let number =
        number.ok_or_else(|| rejection_error(format!("{} has no files that were set aside", dir.display())))?;
    let path = |name| files.quarantined_path(number, name);
    let not_intact = |reason: UnquarantineError| {
        rejection_error(format!(
            "the files damaged-{number}.* are not whole: {reason}. `matrixkv inspect {} --rows` prints what can be read",
            path(STORE_FILE).display()
        ))
    };
    let engine = open_engine_if_exists(reader, &path(STORE_FILE))
        .map_err(not_intact)?
        .ok_or_else(|| not_intact(missing_file_error(STORE_FILE)))?;
    let prophet = open_engine_if_exists(reader, &path(PROPHET_FILE)).map_err(not_intact)?;
    let (record, address_book, ..) = data_dir::read_metadata(&engine).map_err(|error| not_intact(error.into()))?;
    let last_run = record.as_ref().map(|record| record.incarnation).unwrap_or_default();
    fencing_errors::ensure_not_fenced(config, fencing_errors::saved_fence_reason(config, &address_book, last_run))?;
    let mut record = data_dir::prepare_node_record(env, config, ClusterVersion::NEWEST_SUPPORTED, record)?;
    if matches!(record.membership, ProphetMembership::Member(_)) && prophet.is_none() {
        return Err(not_intact(missing_file_error(PROPHET_FILE)));
    }
    verify_all_rows(&engine, Scrub::for_store(&engine.view(), Vec::new())).map_err(not_intact)?;
    prophet
        .iter()
        .try_for_each(|prophet| verify_all_rows(prophet, Ok(Scrub::for_engine_without_shards())))
        .map_err(not_intact)?;
    record.append_data_dir_version(&engine, prophet.as_ref());
    // Collect the peers' addresses from the quarantined `store.peers` file as well as from the address book. The
    // address book is persisted a few seconds later than that file, so it may lack some peers.
    let addresses = files.read_quarantined_peer_addresses(number).map(|peers| peers.addresses).unwrap_or_default();
    let mut known: PeerNamesByAddress = addresses.into_iter().map(|address| (address.clone(), address)).collect();
    for store in address_book.stores.into_values() {
        add_peer(&mut known, store, record.store);
    }
    let replacement_node_description = describe_replacement_node(reader, dir)?;
    let mut evidence = UnquarantineEvidence {
        store: record.store,
        data_dir_version_history: record.versions.clone(),
        replacement_node_description,
        ..UnquarantineEvidence::default()
    };
    if evidence.replacement_node_description.is_none() {
        let identity =
            Identity { cluster: record.cluster, node: record.node, store: record.store, incarnation: last_run };
        query_peers(env, config, identity, known, stopped, &mut evidence).await?;
    }
    let permit = lifecycle.authorize_unquarantine(number, &evidence)?;
    Ok(RestoredQuarantinedFiles { store: record.store, displaced_files_pattern: files.unquarantine(permit).await? })
}

fn rejection_error(reason: String) -> UnquarantineError {
    Rejection(reason).into()
}

fn missing_file_error(name: &str) -> UnquarantineError {
    rejection_error(format!("{name} is missing"))
}

/// Opens the engine at `path`, or returns `None` if the file does not exist.
fn open_engine_if_exists(reader: &dyn Disk, path: &Path) -> Result<Option<Engine>, UnquarantineError> {
    match reader.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        _ => Ok(Some(Engine::open(reader, path)?)),
    }
}

fn verify_all_rows(engine: &Engine, scrub: Result<Scrub, EngineError>) -> Result<(), UnquarantineError> {
    let mut scrub = scrub?;
    while !scrub.is_done() {
        if let Some(shard) = scrub.step(engine.view(), INTEGRITY_CHECK_STEP_BYTES)?.stats_mismatch {
            return Err(rejection_error(format!("the rows of {shard} do not match their checksum")));
        }
    }
    match engine.corrupt_value_count() {
        0 => Ok(()),
        count => Err(rejection_error(format!("{count} values are damaged"))),
    }
}

/// Describes the store or Prophet member that the node has become with the files that it created after the quarantine.
/// Returns `None` if it has not rejoined.
fn describe_replacement_node(reader: &dyn Disk, dir: &Path) -> Result<Option<String>, UnquarantineError> {
    let unknown = |reason: UnquarantineError| {
        rejection_error(format!("the node may have joined the cluster again with its present files: {reason}"))
    };
    let Some(engine) = open_engine_if_exists(reader, &dir.join(STORE_FILE)).map_err(unknown)? else { return Ok(None) };
    match data_dir::read_metadata(&engine).map_err(|error| unknown(error.into()))?.0 {
        Some(record) if !record.store.is_none() => Ok(Some(record.store.to_string())),
        Some(record) if record.membership != ProphetMembership::None => Ok(Some("a new member of Prophet".into())),
        _ => Ok(None),
    }
}

/// Queries the other nodes about the store `own`, and records their responses in `evidence`. Starts with the `known`
/// nodes, which the quarantined files list. `stopped` holds the names or addresses of nodes that need not respond
/// (`--stopped`).
async fn query_peers(
    env: &Platform,
    config: &Config,
    own: Identity,
    mut known: PeerNamesByAddress,
    stopped: &[String],
    evidence: &mut UnquarantineEvidence,
) -> Result<(), UnquarantineError> {
    let client = NonMemberRpcClient::connect(env, config, own.cluster).await?;
    let mut queried = BTreeSet::from([config.addr_advertise_client.clone()]);
    let mut responded = BTreeSet::new();
    let mut peers = AddressBook::default();
    // Repeat until no new address turns up, because the other nodes may know stores that the quarantined files do not
    // list.
    loop {
        let new: Vec<_> = known.keys().filter(|address| queried.insert((*address).clone())).cloned().collect();
        if new.is_empty() {
            break;
        }
        let (knowledge, more) = client.fetch_inventories(&new).await;
        let is_successor =
            |store: &&StoreInfo| store.raft_address == config.addr_advertise_raft && store.id > own.store;
        evidence.replacement_node_description =
            knowledge.stores.iter().find(is_successor).map(|store| store.id.to_string());
        evidence.is_store_lost_or_removed =
            knowledge.stores.iter().any(|store| store.id == own.store && store.state.is_lost_or_removed());
        if evidence.is_store_lost_or_removed || evidence.replacement_node_description.is_some() {
            return Ok(());
        }
        responded.extend(more);
        for store in knowledge.stores {
            peers.stores.insert(store.id, store.clone());
            add_peer(&mut known, store, own.store);
        }
    }
    known.remove(&config.addr_advertise_client);
    if known.is_empty() {
        return Ok(());
    }
    if let Some(name) = stopped.iter().find(|name| known.iter().all(|(at, other)| ![at, other].contains(name))) {
        return Err(rejection_error(format!(
            "--stopped: there is no other node {name:?}, only {:?}",
            Vec::from_iter(known.values())
        )));
    }
    for (address, name) in &known {
        let response = if responded.contains(address) {
            PeerResponse::Pending
        } else if stopped.contains(name) || stopped.contains(address) {
            PeerResponse::Stopped
        } else {
            PeerResponse::Unreachable
        };
        evidence.peer_responses.push((name.clone(), response));
    }
    // Stop here if the peers' responses so far already forbid putting the quarantined files back into use. The requests
    // below are sent under the identity of the quarantined data directory, and that identity should not be shown to the
    // cluster needlessly.
    if evidence.reason_store_cannot_rejoin().is_some() {
        return Ok(());
    }
    let data_dir_client = NonMemberRpcClient::connect_as(env, config, own, peers).await?;
    for (address, (_, response)) in known.keys().zip(&mut evidence.peer_responses) {
        if *response == PeerResponse::Pending {
            // A peer that does not respond stays `Pending`. One such peer is enough to forbid restoring the quarantined
            // files, so the remaining peers need not be asked.
            let Some(Response::DataDirVersion(version)) =
                data_dir_client.call(address, Request::GetDataDirVersion).await
            else {
                break;
            };
            *response = PeerResponse::LastSeenDataDirVersion(version);
        }
    }
    Ok(())
}

fn add_peer(known: &mut PeerNamesByAddress, store: StoreInfo, own: StoreId) {
    if store.id != own && !store.state.is_lost_or_removed() {
        known.insert(store.client_address, store.name);
    }
}
