//! A node's data directory: its lock, its engines and the node record.

use std::{
    path::Path,
    sync::{Arc, atomic::Ordering},
};

use matrixkv_base::{
    config::Config,
    log,
    types::{ClusterId, ClusterVersion, DataDirVersion, Incarnation, NodeToken, ReplicaId, StoreId, User},
    wire::{ClusterPolicy, decode, encode},
};
use matrixkv_core::{
    engine::{Batch, Engine, EngineError, EngineOptions, Table},
    fencing::{self, FenceReason, Fencing, LocalDataDir},
    migrate::{
        self,
        format6::{self, FileKind, MigrationSourceFile},
    },
    restore::RestoreHistory,
};
use matrixkv_env::{Disk, Identity, Lock, Platform, SharedLock, SharedNodeIdentity};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex as AsyncMutex;

use super::{ballast, fencing_errors};
use crate::{NodeError, router::AddressBook};

const NODE_RECORD_KEY: &[u8] = b"node";
pub(super) const ADDRESS_BOOK_KEY: &[u8] = b"book";
const USERS_KEY: &[u8] = b"users";
const CLUSTER_POLICY_KEY: &[u8] = b"policy";
pub(crate) const RESTORE_RECORD_KEY: &[u8] = b"restore";
/// The key of a row that exists only while the node waits for its new cluster to be replicated; see
/// [`crate::join::forming`].
const CLUSTER_FORMING_KEY: &[u8] = b"forming";

pub(crate) const STORE_FILE: &str = "store.redb";
pub(crate) const PROPHET_FILE: &str = "prophet.redb";

/// The size in bytes of the page cache for `prophet.redb`.
const PROPHET_CACHE_BYTES: usize = 4 << 20;
/// The maximum size in bytes of a segment of Prophet's WAL.
const PROPHET_WAL_SEGMENT_BYTES: usize = 1 << 20;

/// The node's persistent identity and the version history of its data directory, stored as one metadata row.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct NodeRecord {
    pub node: NodeToken,
    pub incarnation: Incarnation,
    /// The version (start count and number of durable write batches) that the data directory had at each recent start,
    /// oldest first. Comparing these with the version that a peer remembers reveals whether this directory is a stale
    /// copy.
    pub versions: Vec<DataDirVersion>,
    pub cluster: ClusterId,
    pub store: StoreId,
    /// The configured node name, or `None` if the node uses the host's name.
    pub name: Option<String>,
    pub membership: ProphetMembership,
    /// The number of durable batches in Prophet's file when this record was last saved, such as at a start or on
    /// leaving Prophet. The data directory's version sums the batches of the store's file and Prophet's file. This
    /// field keeps the sum from decreasing if a former member deletes Prophet's file.
    pub prophet_batches: u64,
    /// The data directory's cluster version. A build that does not support it refuses to open the directory.
    pub version: ClusterVersion,
}

impl NodeRecord {
    /// Appends an entry for this start to the data directory's version history: the incarnation (start count), and the
    /// number of write batches that the engines had when they were opened.
    pub fn append_data_dir_version(&mut self, store: &Engine, prophet: Option<&Engine>) {
        let found = prophet.map_or(0, Engine::batch_number_at_open);
        let is_member = matches!(self.membership, ProphetMembership::Member(_));
        let prophet_batches = if is_member { found } else { found.max(self.prophet_batches) };
        let version = DataDirVersion {
            incarnation: self.incarnation,
            batch_count: store.batch_number_at_open() + prophet_batches,
        };
        fencing::append_version(&mut self.versions, version);
    }
}

/// The node's membership in Prophet's raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ProphetMembership {
    /// The node is not a member of Prophet's raft group, though it may still join.
    None,
    /// The node is a member with this replica id.
    Member(ReplicaId),
    /// The node was a member with this replica id, and no longer participates.
    Removed(ReplicaId),
    /// The node bootstrapped or joined a second cluster by mistake, after starting with an empty data directory. It is
    /// still a member of its original cluster, which has this id.
    SecondCluster(ClusterId),
}

/// An open data directory. The directory stays locked for as long as its engines are open.
pub(crate) struct DataDir {
    pub engine: Engine,
    /// Prophet's engine, on a current or former Prophet node.
    pub prophet: Option<Engine>,
    pub node_record: NodeRecord,
    pub address_book: AddressBook,
    pub cluster_policy: Option<ClusterPolicy>,
    /// Whether the cluster is new and this node has not yet seen it fully replicated. The node rejects writes until it
    /// has.
    pub is_cluster_forming: bool,
    /// The restores from volume snapshots that this data directory has been through, as of this start.
    pub restore_history: RestoreHistory,
    /// The reason why this data directory was fenced (barred from the cluster, for example as a stale copy) before this
    /// start. A fenced directory opens only to wait for a restore.
    fence_reason: Option<FenceReason>,
    users: Option<Vec<User>>,
}

/// The data directory behind a mutex, which serializes the tasks that update its node record.
pub(crate) type SharedDataDir = Arc<AsyncMutex<DataDir>>;

impl DataDir {
    /// Opens or creates the data directory, and increments its incarnation (start count). The caller must hold its
    /// [`lock`].
    pub async fn open(
        env: &Platform,
        config: &Config,
        build: ClusterVersion,
        lock: SharedLock,
    ) -> Result<DataDir, NodeError> {
        let disk = env.disk();
        let dir = &config.dir_data;
        free_ballast_if_full(env, config)?;
        let engine = open_engine(env, config, STORE_FILE, lock.clone()).await?;
        let names = disk.list(dir).map_err(NodeError::from_disk_error)?;
        let prophet = match config.prophet.prophet_node || names.iter().any(|name| name == PROPHET_FILE) {
            true => Some(open_engine(env, config, PROPHET_FILE, lock).await?),
            false => None,
        };
        let (record, mut address_book, users, policy) = read_metadata(&engine)?;
        let mut restores = read_restore_record(&engine)?;
        let fence_reason = check_migration_and_fencing(config, record.as_ref(), &address_book, &restores)?;
        if let Some(name) = pending_restore_name(config, &restores) {
            // Drop the cached routes. The restored replicas may be older than them, and a router never accepts an older
            // route than it has.
            address_book.routes.clear();
            // A new data directory has nothing to restore. Record the restore that the configuration names as already
            // done, so that the node does not wait for it, now or at its next start.
            if record.as_ref().is_none_or(|record| record.store.is_none()) {
                restores.used_restore_names.push(name.clone());
                put_meta(env, &engine, RESTORE_RECORD_KEY, encode(&restores)).await?;
            }
        }
        let waits = !config.peers.is_empty() || config.waits_for_replicas;
        // A node in a new cluster rejects writes until the cluster's data is replicated. Persist the flag for this wait
        // before saving the node record. In the opposite order, a crash between the two writes would leave a data
        // directory that appears to have finished waiting.
        if waits && record.as_ref().is_none_or(|record| record.store.is_none()) {
            put_meta(env, &engine, CLUSTER_FORMING_KEY, vec![1]).await?;
        }
        let is_cluster_forming = waits && engine.view().get(Table::Meta, CLUSTER_FORMING_KEY)?.is_some();
        let mut record = prepare_node_record(env, config, build, record)?;
        record.append_data_dir_version(&engine, prophet.as_ref());
        let mut dir = DataDir {
            engine,
            prophet,
            node_record: record,
            address_book,
            cluster_policy: policy,
            is_cluster_forming,
            restore_history: restores,
            fence_reason,
            users,
        };
        // Persist the new cluster version in the same write batch as the new incarnation (start count). Peers detect a
        // stale copy of a data directory by its incarnation and batch count. An extra batch under the old incarnation,
        // followed by a crash, could make a stale copy look up to date.
        dir.raise_unsupported_cluster_version();
        dir.save(env).await?;
        // Upgrade the file format only after the node record, with its raised cluster version, is saved. An older
        // release that cannot read the new format then rejects the data directory because of that cluster version.
        let engine = dir.engine.clone();
        let disk = env.shared_disk();
        let path = config.dir_data.join(STORE_FILE);
        env.offload(move || migrate::upgrade_file_format(&engine, &*disk, &path)).await?;
        Ok(dir)
    }

    /// Raises the cluster version recorded in a data directory from an old release to the oldest one that this build
    /// supports. Skips a directory without a store, which gets its version when it registers with Prophet.
    fn raise_unsupported_cluster_version(&mut self) {
        if self.node_record.store.is_none() {
            return;
        }
        if migrate::version_needs_migration(self.node_record.version) {
            log::info!(
                "migrating the data folder from {}: no older build opens it from now on, and all nodes must run this build",
                self.node_record.version
            );
        }
        self.node_record.version = migrate::version_after_migration(self.node_record.version);
        self.address_book.version = migrate::version_after_migration(self.address_book.version);
    }

    /// Persists the node record.
    pub async fn save(&mut self, env: &Platform) -> Result<(), EngineError> {
        let batches =
            self.prophet.as_ref().map_or(0, |prophet| prophet.durable_batch_counter().load(Ordering::Acquire));
        self.node_record.prophet_batches = self.node_record.prophet_batches.max(batches);
        put_meta(env, &self.engine, NODE_RECORD_KEY, encode(&self.node_record)).await
    }

    /// Returns the cluster's users as last received from Prophet, or `None` if this node has never received them.
    pub fn known_users(&self) -> Option<Vec<User>> {
        self.users.clone()
    }

    /// Creates the fencing state machine, which detects stale copies of data directories, from the state that the
    /// previous run saved.
    pub fn new_fencing(&self, config: &Config) -> Fencing {
        let own = LocalDataDir {
            node: self.node_record.node,
            version_history: self.node_record.versions.clone(),
            disown_incarnation: config.disown_incarnation,
        };
        Fencing::new(own, &self.address_book.versions, self.fence_reason)
    }

    pub fn identity(&self) -> SharedNodeIdentity {
        let NodeRecord { node, incarnation, cluster, store, .. } = self.node_record;
        let engines = [Some(&self.engine), self.prophet.as_ref()];
        let counters = engines.into_iter().flatten().map(Engine::durable_batch_counter).collect();
        let identity =
            SharedNodeIdentity::with_durable_batch_counters(Identity { cluster, node, store, incarnation }, counters);
        identity.set_locks_out_old_builds(migrate::must_lock_out_old_builds(self.address_book.stores.values()));
        identity
    }
}

fn read_restore_record(engine: &Engine) -> Result<RestoreHistory, EngineError> {
    Ok(engine.view().get(Table::Meta, RESTORE_RECORD_KEY)?.map(|row| decode(&row)).transpose()?.unwrap_or_default())
}

/// Returns the name of the restore from volume snapshots that the `restored` configuration key requests. Returns `None`
/// if the key is not set, or if this data directory has already used that name.
pub(crate) fn pending_restore_name<'a>(config: &'a Config, restore_history: &RestoreHistory) -> Option<&'a String> {
    config.restored.as_ref().filter(|name| !restore_history.used_restore_names.contains(name))
}

/// Fails if the data directory cannot be migrated, or if it was [fenced](matrixkv_core::fencing) (barred from the
/// cluster) before this start. A fenced directory may still open to wait for a restore, in which case the fencing
/// reason is returned.
fn check_migration_and_fencing(
    config: &Config,
    record: Option<&NodeRecord>,
    address_book: &AddressBook,
    restore_history: &RestoreHistory,
) -> Result<Option<FenceReason>, NodeError> {
    let Some(record) = record else { return Ok(None) };
    let saved = fencing_errors::saved_fence_reason(config, address_book, record.incarnation);
    let is_restore = pending_restore_name(config, restore_history).is_some();
    if !record.store.is_none() {
        check_migration(config, record.version, is_restore)?;
    }
    if !is_restore || record.store.is_none() {
        fencing_errors::ensure_not_fenced(config, saved)?;
    }
    Ok(saved)
}

fn check_migration(config: &Config, version: ClusterVersion, is_restore: bool) -> Result<(), NodeError> {
    migrate::check_store_may_start(config, version, is_restore).map_err(|reason| {
        NodeError::StartupFailed(format!("dir-data = {:?}: {reason}", config.dir_data.display().to_string()))
    })
}

/// Deletes the ballast file, which reserves disk space, if the node would otherwise lack the space to start.
pub(crate) fn free_ballast_if_full(env: &Platform, config: &Config) -> Result<(), NodeError> {
    ballast::remove_if_disk_full(env.disk(), &config.dir_data, config.limits.disk_reserve)
        .map_err(NodeError::from_disk_error)
}

/// Opens or creates the engine with the data file `name`. If that file has format 6, migrates the data directory first.
async fn open_engine(
    env: &Platform,
    config: &Config,
    name: &'static str,
    lock: SharedLock,
) -> Result<Engine, NodeError> {
    match open_current_format_engine(env, config, name, lock.clone()).await {
        Err(error) if format6::needs_migration(&error) => {}
        opened => return Ok(opened?),
    }
    check_migration(config, format6::CLUSTER_VERSION_AFTER_MIGRATION, config.restored.is_some())?;
    migrate_format6(env, config, lock.clone()).await?;
    Ok(open_current_format_engine(env, config, name, lock).await?)
}

async fn migrate_format6(env: &Platform, config: &Config, lock: SharedLock) -> Result<(), EngineError> {
    let parts = [(PROPHET_FILE, FileKind::for_prophet_member(&config.cluster)), (STORE_FILE, FileKind::Store)];
    let parts =
        parts.map(|(name, kind)| MigrationSourceFile { name, kind, segment_bytes: wal_segment_bytes(config, name) });
    let disk = env.shared_disk();
    let dir = config.dir_data.clone();
    let began = env.now();
    log::info!("the data folder has format 6: migrating it, which copies all rows");
    let migrate = move || {
        // Move the data directory's lock into this closure. The migration runs on another thread, and may still be
        // running after the node has been stopped.
        let _lock = lock;
        format6::migrate(&*disk, &dir, &parts)
    };
    env.offload(migrate).await?;
    log::info!(took = ?env.now().since(began), "migrated the data folder; no build of format 6 opens it any more");
    Ok(())
}

/// Returns the WAL segment size in bytes for the engine with the data file `name`.
fn wal_segment_bytes(config: &Config, name: &str) -> usize {
    let bytes = config.limits.wal_segment_bytes();
    if name == STORE_FILE { bytes } else { bytes.min(PROPHET_WAL_SEGMENT_BYTES) }
}

/// Opens or creates an engine in the current file format.
async fn open_current_format_engine(
    env: &Platform,
    config: &Config,
    name: &'static str,
    lock: SharedLock,
) -> Result<Engine, EngineError> {
    let disk = env.shared_disk();
    let path = config.dir_data.join(name);
    let limits = &config.limits;
    let space = env.disk().space(&config.dir_data).map_err(|error| EngineError::Disk(error.to_string()))?;
    // If the disk is nearly full, write the WAL's batches to the data file (a checkpoint) while opening the engine.
    // There is room for that now, because startup has deleted the ballast file, which exists to reserve this space. By
    // the next regular flush, the disk may be full again.
    let is_disk_short = space.available_bytes <= 2 * limits.disk_reserve;
    let options = match name {
        STORE_FILE => EngineOptions {
            cache_bytes: limits.page_cache_bytes(),
            wal_segment_bytes: wal_segment_bytes(config, name),
            rows_per_flush_max: ballast::wal_segment_rows_max(limits.disk_reserve),
            sorted_run_bytes_max: limits.deferred_rows_bytes_max(),
            checkpoint_on_open: is_disk_short,
        },
        // Prophet's data file is small, so its engine gets a small cache and mostly default options.
        _ => EngineOptions {
            cache_bytes: PROPHET_CACHE_BYTES,
            wal_segment_bytes: wal_segment_bytes(config, name),
            checkpoint_on_open: is_disk_short,
            ..EngineOptions::default()
        },
    };
    env.offload(move || Engine::open_with(&*disk, &path, &options).map(|engine| engine.with_data_dir_lock(lock))).await
}

/// Records that this node's new cluster has been fully formed and replicated. The node waits for that before it accepts
/// writes, and later starts then skip the wait.
pub(crate) async fn mark_cluster_formed(env: &Platform, engine: &Engine) -> Result<(), EngineError> {
    let mut batch = Batch::new(engine.view());
    batch.delete(Table::Meta, CLUSTER_FORMING_KEY.to_vec());
    let engine = engine.clone();
    env.offload(move || engine.commit(batch)).await
}

/// Persists the cluster's policy (its users and settings), and a separate row with the users, in one batch.
pub(crate) async fn save_cluster_policy(
    env: &Platform,
    engine: &Engine,
    policy: &ClusterPolicy,
) -> Result<(), EngineError> {
    put_meta_rows(env, engine, vec![(CLUSTER_POLICY_KEY, encode(policy)), (USERS_KEY, encode(&policy.users))]).await
}

/// Commits one metadata row.
pub(crate) async fn put_meta(env: &Platform, engine: &Engine, key: &[u8], value: Vec<u8>) -> Result<(), EngineError> {
    put_meta_rows(env, engine, vec![(key, value)]).await
}

pub(super) async fn put_meta_rows(
    env: &Platform,
    engine: &Engine,
    rows: Vec<(&[u8], Vec<u8>)>,
) -> Result<(), EngineError> {
    let mut batch = Batch::new(engine.view());
    rows.into_iter().for_each(|(key, value)| batch.put(Table::Meta, key.to_vec(), value.into()));
    let engine = engine.clone();
    env.offload(move || engine.commit(batch)).await
}

/// Returns whether a file called `name` in a data directory belongs to the node, as opposed to the user.
pub fn is_node_owned_file(name: &str) -> bool {
    ["LOCK", "ballast", ".gitkeep", "store.", "prophet.", "damaged-", "displaced-"]
        .iter()
        .any(|own| name.starts_with(own))
}

/// Checks whether a node with `config` would accept its data directory. The check opens the engines, so `disk` must not
/// pass writes through to the real files.
pub fn check_data_dir(env: &Platform, disk: &dyn Disk, config: &Config) -> Result<(), NodeError> {
    data_dir_warning(env, disk, config).map(drop)
}

/// Checks the data directory like [`check_data_dir`], and also returns the warning that the node would log at startup,
/// if any.
pub fn data_dir_warning(env: &Platform, disk: &dyn Disk, config: &Config) -> Result<Option<String>, NodeError> {
    let open = |name: &str| match Engine::open(disk, &config.dir_data.join(name)) {
        // A file in format 6 is acceptable, because a start migrates it.
        Err(error) if format6::needs_migration(&error) => {
            check_migration(config, format6::CLUSTER_VERSION_AFTER_MIGRATION, config.restored.is_some()).map(|()| None)
        }
        opened => Ok(Some(opened?)),
    };
    let Some(engine) = open(STORE_FILE)? else { return Ok(None) };
    config.prophet.prophet_node.then(|| open(PROPHET_FILE)).transpose()?;
    let (record, address_book, ..) = read_metadata(&engine)?;
    check_migration_and_fencing(config, record.as_ref(), &address_book, &read_restore_record(&engine)?)?;
    let record = prepare_node_record(env, config, ClusterVersion::NEWEST_SUPPORTED, record)?;
    Ok(host_not_in_peers_warning(config).filter(|_| matches!(record.membership, ProphetMembership::Member(_))))
}

/// Returns the warning to show on a Prophet member whose host is missing from `peers`, or `None` if the host is listed
/// or there is no list.
pub(crate) fn host_not_in_peers_warning(config: &Config) -> Option<String> {
    let host = config.host.as_ref().filter(|host| !config.peers.is_empty() && !config.peers.contains(host))?;
    Some(format!(
        "{host} is a member of Prophet, and is not among its peers. It stays one until `matrixkv ctl prophet remove {}`",
        config.prophet.name
    ))
}

/// Creates the data directory if it is missing, and locks it against other processes.
pub(crate) fn lock(disk: &dyn Disk, dir: &Path) -> Result<Box<dyn Lock>, NodeError> {
    let start = |what: &str, error: std::io::Error| {
        NodeError::StartupFailed(format!("dir-data = {:?}: {what}: {error}", dir.display().to_string()))
    };
    disk.create_private_dir(dir, &is_node_owned_file).map_err(|error| start("cannot be made", error))?;
    disk.lock(&dir.join("LOCK")).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => NodeError::StartupFailed(format!(
            "dir-data = {:?} is in use by another matrixkv process; stop it, or give this node a folder of its own",
            dir.display().to_string()
        )),
        _ => start("cannot be locked", error),
    })
}

/// The node's metadata rows: its record, its address book, the users and the policy.
type NodeMetadata = (Option<NodeRecord>, AddressBook, Option<Vec<User>>, Option<ClusterPolicy>);

pub(crate) fn read_metadata(engine: &Engine) -> Result<NodeMetadata, EngineError> {
    let view = engine.view();
    let record = view.get(Table::Meta, NODE_RECORD_KEY)?.map(|row| decode(&row)).transpose()?;
    // Ignore an address book that fails to decode, because rebuilding it only costs time.
    let address_book = view.get(Table::Meta, ADDRESS_BOOK_KEY)?.and_then(|row| decode(&row).ok()).unwrap_or_default();
    let users = view.get(Table::Meta, USERS_KEY)?.map(|row| decode(&row)).transpose()?;
    let policy = view.get(Table::Meta, CLUSTER_POLICY_KEY)?.map(|row| decode(&row)).transpose()?;
    Ok((record, address_book, users, policy))
}

/// Checks the stored record `found` against the configuration and the build, and returns it with its incarnation (start
/// count) incremented. Creates a record if there is none.
pub(crate) fn prepare_node_record(
    env: &Platform,
    config: &Config,
    build: ClusterVersion,
    found: Option<NodeRecord>,
) -> Result<NodeRecord, NodeError> {
    let is_chosen = |name: &String| config.prophet.is_name_chosen && *name != Config::default().prophet.name;
    let name = Some(config.prophet.name.clone()).filter(is_chosen);
    let random = env.rng().nonzero_id();
    let Some(mut record) = found else {
        // Keep the token within 53 bits, so that JSON readers which use doubles represent it exactly.
        let node = NodeToken(random >> 11);
        let incarnation = Incarnation::NONE.next(env.rng().nonzero_id());
        return Ok(NodeRecord {
            node,
            incarnation,
            versions: Vec::new(),
            cluster: ClusterId::NONE,
            store: StoreId::NONE,
            name,
            membership: ProphetMembership::None,
            prophet_batches: 0,
            version: ClusterVersion::FIRST,
        });
    };
    if build < record.version {
        return Err(NodeError::StartupFailed(format!(
            "dir-data = {:?} has {}, and this build knows {} at most: all nodes of the cluster ran a newer build; start \
             that one",
            config.dir_data.display().to_string(),
            record.version,
            build.0
        )));
    }
    if let (Some(ours), Some(theirs)) = (&name, &record.name)
        && ours != theirs
    {
        return Err(NodeError::StartupFailed(format!(
            "dir-data = {:?} belongs to the node {theirs:?}, and prophet.name (or host) says {ours:?}; one of the two is wrong",
            config.dir_data.display().to_string()
        )));
    }
    if let ProphetMembership::SecondCluster(first) = record.membership {
        if !fencing_errors::is_incarnation_disowned(config, record.incarnation) {
            return Err(conflicting_cluster_error(config, first, record.incarnation));
        }
        // Record the membership with a placeholder replica id. The real id is stored in Prophet's own file, which is
        // authoritative.
        record.membership = ProphetMembership::Member(ReplicaId::NONE);
    }
    // Refuse to start if the data directory holds a Prophet member, but `prophet-node` is false. If `peers` is set, the
    // node continues as a member instead, because that setting provides the addresses that a member needs.
    if matches!(record.membership, ProphetMembership::Member(_))
        && !config.prophet.prophet_node
        && config.peers.is_empty()
    {
        return Err(NodeError::StartupFailed(format!(
            "prophet.prophet-node = false, but this data folder holds a Prophet member; it cannot be left out silently. \
             Start the node as a member, and run `matrixkv ctl prophet remove {}` first, or again",
            config.prophet.name
        )));
    }
    record.name = record.name.or(name);
    record.incarnation = record.incarnation.next(random);
    Ok(record)
}

/// Returns the error with which a node exits if it is a member of the running cluster `first`, but has since started
/// with an empty data directory and founded or joined another cluster.
pub(crate) fn conflicting_cluster_error(config: &Config, first: ClusterId, incarnation: Incarnation) -> NodeError {
    NodeError::DataDirRejected(format!(
        "dir-data = {:?} holds a second cluster: this node founded or joined it with an empty folder, although it is a \
         member of the running {first}. The writes to this node since then are in no other place, and \
         `matrixkv inspect --rows` prints them; move the folder away and keep it, also on a node that has joined this one, \
         and the node returns to its cluster. To run this folder instead, stop the other cluster, and set \
         disown-incarnation = {}",
        config.dir_data.display().to_string(),
        incarnation.number()
    ))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use matrixkv_env::real::RealEnv;

    use super::*;

    async fn open(env: &Platform, config: &Config) -> DataDir {
        let lock = SharedLock::new(lock(env.disk(), &config.dir_data).unwrap());
        DataDir::open(env, config, ClusterVersion::NEWEST_SUPPORTED, lock).await.unwrap()
    }

    #[tokio::test]
    async fn disown_incarnation_overrides_second_cluster_error() {
        let env = RealEnv::new().into_platform();
        let mut config = Config::default();
        config.prophet.prophet_node = true;
        let first = prepare_node_record(&env, &config, ClusterVersion::NEWEST_SUPPORTED, None).unwrap();
        let refused = Some(NodeRecord { membership: ProphetMembership::SecondCluster(ClusterId(7)), ..first });
        let reason = prepare_node_record(&env, &config, ClusterVersion::NEWEST_SUPPORTED, refused.clone()).unwrap_err();
        assert!(reason.to_string().ends_with("disown-incarnation = 1"), "{reason}");
        config.disown_incarnation = 1;
        let record = prepare_node_record(&env, &config, ClusterVersion::NEWEST_SUPPORTED, refused).unwrap();
        assert_matches!(record.membership, ProphetMembership::Member(_));
    }

    /// A node announces to its peers how many write batches it has committed. A batch that only records the peers'
    /// counts is omitted from that number, or idle nodes would keep each other writing. The next ordinary batch must be
    /// announced, or a copy of the data directory that lacks it would not be detected as stale.
    #[test]
    fn omitted_batches_are_announced_with_the_next_ordinary_batch() {
        let batches = Arc::new(std::sync::atomic::AtomicU64::new(10));
        let identity = SharedNodeIdentity::with_durable_batch_counters(Identity::default(), vec![batches.clone()]);
        for _ in 0..2 {
            identity.omit_batch_from_announced_count(batches.fetch_add(1, Ordering::Relaxed));
            assert_eq!(identity.announced_batch_count(), 10);
        }
        identity.omit_batch_from_announced_count(batches.fetch_add(2, Ordering::Relaxed));
        assert_eq!(identity.announced_batch_count(), 14, "a batch other than the hidden one was committed");
    }

    /// A node that has left Prophet may delete Prophet's file without being mistaken for a stale copy.
    #[tokio::test]
    async fn former_member_may_delete_prophet_file() {
        let env = RealEnv::new().into_platform();
        let temp = tempfile::tempdir().unwrap();
        let dir_data = temp.path().join("data");
        let mut config = Config { dir_data: dir_data.clone(), ..Config::default() };
        config.prophet.prophet_node = true;
        let mut dir = open(&env, &config).await;
        let prophet = dir.prophet.clone().unwrap();
        put_meta(&env, &prophet, b"key", Vec::new()).await.unwrap();
        dir.node_record.membership = ProphetMembership::Removed(ReplicaId(1));
        dir.save(&env).await.unwrap();
        let announced = dir.identity().announced_batch_count();
        drop((dir, prophet));
        config.prophet.prophet_node = false;
        for name in ["prophet.redb", "prophet.journal"] {
            env.disk().remove(&dir_data.join(name)).unwrap();
        }
        let dir = open(&env, &config).await;
        assert!(dir.node_record.versions.last().unwrap().batch_count >= announced);
    }

    /// The lock must last as long as the engine, because a flush runs on its own thread and may outlive the node's
    /// tasks.
    #[tokio::test]
    async fn data_dir_is_locked_until_its_engine_is_closed() {
        let env = RealEnv::new().into_platform();
        let temp = tempfile::tempdir().unwrap();
        let dir_data = temp.path().join("data");
        let config = Config { dir_data: dir_data.clone(), ..Config::default() };
        let engine = open(&env, &config).await.engine;
        assert!(lock(env.disk(), &dir_data).is_err(), "a second node could write the same files");
        drop(engine);
        assert!(lock(env.disk(), &dir_data).is_ok());
    }

    /// The data directory's version must count Prophet's batches too, or a stale copy of a Prophet member could vote
    /// again.
    #[tokio::test]
    async fn data_dir_version_counts_store_and_prophet_batches() {
        let env = RealEnv::new().into_platform();
        let temp = tempfile::tempdir().unwrap();
        let mut config = Config { dir_data: temp.path().join("data"), ..Config::default() };
        config.prophet.prophet_node = true;
        let dir = open(&env, &config).await;
        let identity = dir.identity();
        let prophet = dir.prophet.clone().unwrap();
        let before = identity.announced_batch_count();
        put_meta(&env, &prophet, b"key", Vec::new()).await.unwrap();
        assert_eq!(identity.announced_batch_count(), before + 1);
        drop((dir, prophet));
        let dir = open(&env, &config).await;
        assert!(dir.node_record.versions.last().unwrap().batch_count > before);
    }
}
