//! A node's data folder: its lock, its engine and the node's record.

use std::{
    path::Path,
    sync::{Arc, atomic::Ordering},
};

use serde::{Deserialize, Serialize};
use tokio::sync::Mutex as AsyncMutex;

use super::{ballast, refusal};
use crate::{
    admission::{self, Admission, OwnFolder, Refusal},
    config::Config,
    engine::{Batch, Engine, EngineError, Sizes, Table},
    env::{Disk, Env, Identity, Lock, SharedIdentity, SharedLock},
    log,
    migrate::{
        self,
        format6::{self, Content, DataFile},
    },
    node::NodeError,
    planted,
    restore::RestoreRecord,
    router::AddressBook,
    types::{ClusterId, ClusterVersion, FolderVersion, Incarnation, NodeToken, ReplicaId, StoreId, User},
    wire::{Policy, decode, encode},
};

const RECORD: &[u8] = b"node";
pub(super) const ADDRESS_BOOK: &[u8] = b"book";
const USERS: &[u8] = b"users";
const POLICY: &[u8] = b"policy";
pub(in crate::node) const RESTORE: &[u8] = b"restore";
/// This row is there only while the node waits for its new cluster, see [`crate::node::join::forming`].
const FORMING: &[u8] = b"forming";

pub(in crate::node) const STORE_FILE: &str = "store.redb";
pub(in crate::node) const PROPHET_FILE: &str = "prophet.redb";

/// Bytes of page cache for `prophet.redb`.
const PROPHET_CACHE_BYTES: usize = 4 << 20;
/// Bytes of a segment of its journal, at most.
const PROPHET_ROUND_BYTES: usize = 1 << 20;

/// The node's record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(in crate::node) struct Record {
    pub node: NodeToken,
    pub incarnation: Incarnation,
    /// The latest versions of this folder, the present one last.
    pub versions: Vec<FolderVersion>,
    pub cluster: ClusterId,
    pub store: StoreId,
    /// The configured name; `None` for the host's.
    pub name: Option<String>,
    pub membership: Membership,
    /// Batches of Prophet's file when it was opened last, or when this node left Prophet. After that the file may be
    /// deleted.
    pub prophet_batches: u64,
    /// No build opens the folder that does not know this version.
    pub version: ClusterVersion,
}

impl Record {
    /// Lists the version of the present incarnation, which begins with the batches that these engines have found.
    pub fn begin_version(&mut self, store: &Engine, prophet: Option<&Engine>) {
        let found = prophet.map_or(0, Engine::found);
        let is_member = matches!(self.membership, Membership::Member(_));
        let of_prophet = if is_member { found } else { found.max(self.prophet_batches) };
        let version = FolderVersion { incarnation: self.incarnation, batch: store.found() + of_prophet };
        admission::append(&mut self.versions, version);
    }
}

/// The folder's part in Prophet's group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) enum Membership {
    /// Not a member, or not yet.
    None,
    /// A member.
    Member(ReplicaId),
    /// A former member. It takes part no more.
    Removed(ReplicaId),
    /// It founded a second cluster although it belongs to this one.
    SecondCluster(ClusterId),
}

/// An open data folder. Its engines hold its lock.
pub(in crate::node) struct Folder {
    pub engine: Engine,
    /// Prophet's file, on a Prophet node or a former one.
    pub prophet: Option<Engine>,
    pub record: Record,
    pub address_book: AddressBook,
    pub policy: Option<Policy>,
    /// Whether the node has `peers`, and has not seen its cluster replicated yet.
    pub is_forming: bool,
    /// Its restores, as of this start.
    pub restores: RestoreRecord,
    /// The refusal of an earlier start. Only a folder that waits for a restore opens with one.
    refusal: Option<Refusal>,
    users: Option<Vec<User>>,
}

/// The tasks that change the record take turns.
pub(in crate::node) type SharedFolder = Arc<AsyncMutex<Folder>>;

impl Folder {
    /// Opens the folder, or creates it, and begins a new incarnation. The caller has its [`lock`].
    pub async fn open<E: Env>(
        env: &E,
        config: &Config,
        build: ClusterVersion,
        lock: SharedLock,
    ) -> Result<Folder, NodeError> {
        let (disk, folder) = (env.disk(), &config.dir_data);
        make_room(env, config)?;
        let engine = open_engine(env, config, STORE_FILE, lock.clone()).await?;
        let names = disk.list(folder).map_err(NodeError::disk)?;
        let prophet = match config.prophet.prophet_node || names.iter().any(|name| name == PROPHET_FILE) {
            true => Some(open_engine(env, config, PROPHET_FILE, lock).await?),
            false => None,
        };
        let (record, mut address_book, users, policy) = read(&engine)?;
        let mut restores = read_restores(&engine)?;
        let refusal = check_refusal(config, record.as_ref(), &address_book, &restores)?;
        if let Some(name) = new_restore(config, &restores) {
            // The snapshots of the replicas may be older than these, and a router takes no older route than it has.
            address_book.routes.clear();
            // A new folder has nothing to restore, and must not wait at its next start either.
            if record.as_ref().is_none_or(|record| record.store.is_none()) {
                restores.used.push(name.clone());
                put(env, &engine, RESTORE, encode(&restores)).await?;
            }
        }
        let waits = !config.peers.is_empty() || config.waits_for_replicas;
        // Before the record, or a crash between the two would leave a folder that seems to be past the wait.
        if waits && record.as_ref().is_none_or(|record| record.store.is_none()) {
            put(env, &engine, FORMING, vec![1]).await?;
        }
        let is_forming = waits && engine.view().get(Table::Meta, FORMING)?.is_some();
        let mut record = admit(env, config, build, record)?;
        record.begin_version(&engine, prophet.as_ref());
        let mut folder = Folder { engine, prophet, record, address_book, policy, is_forming, restores, refusal, users };
        // The new version shares the batch of the new incarnation. A batch before it would let an old copy that crashes
        // in between pass for a later state of the folder.
        folder.raise_version();
        folder.save(env).await?;
        // After the record, so that an older build refuses the folder by its version.
        let (engine, disk, path) = (folder.engine.clone(), env.disk().clone(), config.dir_data.join(STORE_FILE));
        env.disk().offload(move || migrate::raise_format(&engine, &disk, &path)).await?;
        Ok(folder)
    }

    /// Gives the folder of an older release the oldest version of this build. A folder without a store gets its version
    /// when it registers.
    fn raise_version(&mut self) {
        if self.record.store.is_none() {
            return;
        }
        if migrate::is_old(self.record.version) {
            log::info!(
                "migrating the data folder from {}: no older build opens it from now on, and all nodes must run this build",
                self.record.version
            );
        }
        self.record.version = migrate::raised(self.record.version);
        self.address_book.version = migrate::raised(self.address_book.version);
    }

    /// Makes the record durable.
    pub async fn save<E: Env>(&mut self, env: &E) -> Result<(), EngineError> {
        let batches = self.prophet.as_ref().map_or(0, |prophet| prophet.durable().load(Ordering::Acquire));
        self.record.prophet_batches = self.record.prophet_batches.max(batches);
        put(env, &self.engine, RECORD, encode(&self.record)).await
    }

    /// The users of the cluster, as Prophet sent them last.
    pub fn known_users(&self) -> Option<Vec<User>> {
        planted!(ForgetUsers, return Some(Vec::new()));
        self.users.clone()
    }

    /// Admission for this run, with the memory of the last one.
    pub fn admission(&self, config: &Config) -> Admission {
        let own = OwnFolder {
            node: self.record.node,
            versions: self.record.versions.clone(),
            disowned: config.disown_incarnation,
        };
        Admission::new(own, &self.address_book.versions, self.refusal)
    }

    pub fn identity(&self) -> SharedIdentity {
        let Record { node, incarnation, cluster, store, .. } = self.record;
        let engines = [Some(&self.engine), self.prophet.as_ref()];
        let durable = engines.into_iter().flatten().map(Engine::durable).collect();
        let identity = SharedIdentity::with_durable(Identity { cluster, node, store, incarnation }, durable);
        identity.shut_out_old_builds(migrate::must_shut_out_old_builds(self.address_book.stores.values()));
        identity
    }
}

fn read_restores(engine: &Engine) -> Result<RestoreRecord, EngineError> {
    Ok(engine.view().get(Table::Meta, RESTORE)?.map(|row| decode(&row)).transpose()?.unwrap_or_default())
}

/// The value of `restored`, unless the folder has used that name.
pub(in crate::node) fn new_restore<'a>(config: &'a Config, restores: &RestoreRecord) -> Option<&'a String> {
    config.restored.as_ref().filter(|name| !restores.used.contains(name))
}

/// Fails if an earlier start was refused, unless the folder is to wait for a restore. Gives the refusal in that case.
fn check_refusal(
    config: &Config,
    record: Option<&Record>,
    book: &AddressBook,
    restores: &RestoreRecord,
) -> Result<Option<Refusal>, NodeError> {
    let Some(record) = record else { return Ok(None) };
    let saved = refusal::saved(config, book, record.incarnation);
    let is_restore = new_restore(config, restores).is_some();
    if !record.store.is_none() {
        check_migration(config, record.version, is_restore)?;
    }
    if !is_restore || record.store.is_none() {
        refusal::check(config, saved)?;
    }
    Ok(saved)
}

fn check_migration(config: &Config, version: ClusterVersion, is_restore: bool) -> Result<(), NodeError> {
    migrate::check_start(config, version, is_restore)
        .map_err(|why| NodeError::Start(format!("dir-data = {:?}: {why}", config.dir_data.display().to_string())))
}

/// Frees the space that was reserved for a start, if the disk has no other.
pub(in crate::node) fn make_room<E: Env>(env: &E, config: &Config) -> Result<(), NodeError> {
    ballast::give_up(env.disk(), &config.dir_data, config.limits.disk_reserve).map_err(NodeError::disk)
}

/// Opens an engine of the folder, or creates it. Migrates the folder first if the file has format 6.
async fn open_engine<E: Env>(
    env: &E,
    config: &Config,
    name: &'static str,
    lock: SharedLock,
) -> Result<Engine, NodeError> {
    match open_current(env, config, name, lock.clone()).await {
        Err(error) if format6::needs_migration(&error) => {}
        opened => return Ok(opened?),
    }
    check_migration(config, format6::CLUSTER_VERSION, config.restored.is_some())?;
    migrate_format6(env, config, lock.clone()).await?;
    Ok(open_current(env, config, name, lock).await?)
}

async fn migrate_format6<E: Env>(env: &E, config: &Config, lock: SharedLock) -> Result<(), EngineError> {
    let parts = [(PROPHET_FILE, Content::prophet(&config.cluster)), (STORE_FILE, Content::Store)];
    let parts = parts.map(|(name, content)| DataFile { name, content, segment_bytes: segment_bytes(config, name) });
    let (disk, folder, began) = (env.disk().clone(), config.dir_data.clone(), env.now());
    log::info!("the data folder has format 6: migrating it, which copies all rows");
    let migrate = move || {
        // The work may outlast a node that is stopped.
        let _lock = lock;
        format6::migrate(&disk, &folder, &parts)
    };
    env.disk().offload(migrate).await?;
    log::info!(took = ?env.now().since(began), "migrated the data folder; no build of format 6 opens it any more");
    Ok(())
}

/// Bytes of a segment of the journal of the file `name`.
fn segment_bytes(config: &Config, name: &str) -> usize {
    let bytes = config.limits.segment_bytes();
    if name == STORE_FILE { bytes } else { bytes.min(PROPHET_ROUND_BYTES) }
}

/// Opens an engine of today's format, or creates it.
async fn open_current<E: Env>(
    env: &E,
    config: &Config,
    name: &'static str,
    lock: SharedLock,
) -> Result<Engine, EngineError> {
    let (opener, path) = (env.disk().clone(), config.dir_data.join(name));
    let limits = &config.limits;
    let space = env.disk().space(&config.dir_data).map_err(|error| EngineError::Disk(error.to_string()))?;
    // The space that the ballast has freed for this start may be gone by the next flush.
    let is_disk_short = space.available <= 2 * limits.disk_reserve;
    let sizes = match name {
        STORE_FILE => Sizes {
            cache_bytes: limits.cache_bytes(),
            segment_bytes: segment_bytes(config, name),
            segment_rows: ballast::segment_rows(limits.disk_reserve),
            deferred_bytes: limits.deferred_bytes(),
            must_checkpoint: is_disk_short,
        },
        // Prophet's file is small.
        _ => Sizes {
            cache_bytes: PROPHET_CACHE_BYTES,
            segment_bytes: segment_bytes(config, name),
            must_checkpoint: is_disk_short,
            ..Sizes::default()
        },
    };
    env.disk().offload(move || Engine::open_with(&opener, &path, &sizes).map(|engine| engine.with_lock(lock))).await
}

/// Records that the node has seen its cluster replicated.
pub(in crate::node) async fn end_forming<E: Env>(env: &E, engine: &Engine) -> Result<(), EngineError> {
    let mut batch = Batch::new(engine.view());
    batch.delete(Table::Meta, FORMING.to_vec());
    let engine = engine.clone();
    env.disk().offload(move || engine.commit(batch)).await
}

/// Makes the policy durable, and its users in the same batch.
pub(in crate::node) async fn save_policy<E: Env>(env: &E, engine: &Engine, policy: &Policy) -> Result<(), EngineError> {
    put_all(env, engine, vec![(POLICY, encode(policy)), (USERS, encode(&policy.users))]).await
}

pub(in crate::node) async fn put<E: Env>(
    env: &E,
    engine: &Engine,
    key: &[u8],
    value: Vec<u8>,
) -> Result<(), EngineError> {
    put_all(env, engine, vec![(key, value)]).await
}

pub(super) async fn put_all<E: Env>(env: &E, engine: &Engine, rows: Vec<(&[u8], Vec<u8>)>) -> Result<(), EngineError> {
    let mut batch = Batch::new(engine.view());
    rows.into_iter().for_each(|(key, value)| batch.put(Table::Meta, key.to_vec(), value.into()));
    let engine = engine.clone();
    env.disk().offload(move || engine.commit(batch)).await
}

/// Whether a file of this name in a data folder is a node's.
pub fn is_own_file(name: &str) -> bool {
    ["LOCK", "ballast", ".gitkeep", "store.", "prophet.", "damaged-", "displaced-"]
        .iter()
        .any(|own| name.starts_with(own))
}

/// Whether a node with `config` would take the folder. `disk` must keep its writes to itself.
pub fn check_folder<E: Env>(env: &E, disk: &impl Disk, config: &Config) -> Result<(), NodeError> {
    doubt_of_folder(env, disk, config).map(drop)
}

/// As [`check_folder`], and gives the warning with which the node would start.
pub fn doubt_of_folder<E: Env>(env: &E, disk: &impl Disk, config: &Config) -> Result<Option<String>, NodeError> {
    let open = |name: &str| match Engine::open(disk, &config.dir_data.join(name)) {
        // A start migrates such a file.
        Err(error) if format6::needs_migration(&error) => {
            check_migration(config, format6::CLUSTER_VERSION, config.restored.is_some()).map(|()| None)
        }
        opened => Ok(Some(opened?)),
    };
    let Some(engine) = open(STORE_FILE)? else { return Ok(None) };
    config.prophet.prophet_node.then(|| open(PROPHET_FILE)).transpose()?;
    let (record, address_book, ..) = read(&engine)?;
    check_refusal(config, record.as_ref(), &address_book, &read_restores(&engine)?)?;
    let record = admit(env, config, ClusterVersion::BUILD, record)?;
    Ok(unlisted_member(config).filter(|_| matches!(record.membership, Membership::Member(_))))
}

/// The words for a member of Prophet, if `peers` lacks its host.
pub(in crate::node) fn unlisted_member(config: &Config) -> Option<String> {
    let host = config.host.as_ref().filter(|host| !config.peers.is_empty() && !config.peers.contains(host))?;
    Some(format!(
        "{host} is a member of Prophet, and is not among its peers. It stays one until `matrixkv ctl prophet remove {}`",
        config.prophet.name
    ))
}

/// Creates the folder if it is missing, and keeps other processes out of it.
pub(in crate::node) fn lock<D: Disk>(disk: &D, folder: &Path) -> Result<Box<dyn Lock>, NodeError> {
    let start = |what: &str, error: std::io::Error| {
        NodeError::Start(format!("dir-data = {:?}: {what}: {error}", folder.display().to_string()))
    };
    disk.create_private_dir(folder, is_own_file).map_err(|error| start("cannot be made", error))?;
    disk.lock(&folder.join("LOCK")).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => NodeError::Start(format!(
            "dir-data = {:?} is in use by another matrixkv process; stop it, or give this node a folder of its own",
            folder.display().to_string()
        )),
        _ => start("cannot be locked", error),
    })
}

type Known = (Option<Record>, AddressBook, Option<Vec<User>>, Option<Policy>);

pub(in crate::node) fn read(engine: &Engine) -> Result<Known, EngineError> {
    let view = engine.view();
    let record = view.get(Table::Meta, RECORD)?.map(|row| decode(&row)).transpose()?;
    // Losing the address book costs time only.
    let address_book = view.get(Table::Meta, ADDRESS_BOOK)?.and_then(|row| decode(&row).ok()).unwrap_or_default();
    let users = view.get(Table::Meta, USERS)?.map(|row| decode(&row)).transpose()?;
    let policy = view.get(Table::Meta, POLICY)?.map(|row| decode(&row)).transpose()?;
    Ok((record, address_book, users, policy))
}

/// The record for this start, if the folder fits the configuration.
pub(in crate::node) fn admit<E: Env>(
    env: &E,
    config: &Config,
    build: ClusterVersion,
    found: Option<Record>,
) -> Result<Record, NodeError> {
    let is_chosen = |name: &String| config.prophet.is_name_chosen && *name != Config::default().prophet.name;
    let name = Some(config.prophet.name.clone()).filter(is_chosen);
    let random = env.rng().id();
    let Some(mut record) = found else {
        // Exact as a JSON number, for readers that have only doubles.
        let node = NodeToken(random >> 11);
        let incarnation = Incarnation::NONE.next(env.rng().id());
        return Ok(Record {
            node,
            incarnation,
            versions: Vec::new(),
            cluster: ClusterId::NONE,
            store: StoreId::NONE,
            name,
            membership: Membership::None,
            prophet_batches: 0,
            version: ClusterVersion::FIRST,
        });
    };
    if build < record.version {
        return Err(NodeError::Start(format!(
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
        return Err(NodeError::Start(format!(
            "dir-data = {:?} belongs to the node {theirs:?}, and prophet.name (or host) says {ours:?}; one of the two is wrong",
            config.dir_data.display().to_string()
        )));
    }
    if let Membership::SecondCluster(first) = record.membership {
        if !refusal::is_disowned(config, record.incarnation) {
            return Err(second_cluster(config, first, record.incarnation));
        }
        // The id that counts is in Prophet's own file.
        record.membership = Membership::Member(ReplicaId::NONE);
    }
    // With `peers` the node has the addresses of a member, and goes on as one.
    if matches!(record.membership, Membership::Member(_)) && !config.prophet.prophet_node && config.peers.is_empty() {
        return Err(NodeError::Start(format!(
            "prophet.prophet-node = false, but this data folder holds a Prophet member; it cannot be left out silently. \
             Start the node as a member, and run `matrixkv ctl prophet remove {}` first, or again",
            config.prophet.name
        )));
    }
    record.name = record.name.or(name);
    record.incarnation = record.incarnation.next(random);
    Ok(record)
}

/// The error that ends a founder whose node belongs to the cluster `first`.
pub(in crate::node) fn second_cluster(config: &Config, first: ClusterId, told: Incarnation) -> NodeError {
    NodeError::Identity(format!(
        "dir-data = {:?} holds a second cluster: this node founded or joined it with an empty folder, although it is a \
         member of the running {first}. The writes to this node since then are in no other place, and \
         `matrixkv inspect --rows` prints them; move the folder away and keep it, also on a node that has joined this one, \
         and the node returns to its cluster. To run this folder instead, stop the other cluster, and set \
         disown-incarnation = {}",
        config.dir_data.display().to_string(),
        told.number()
    ))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::env::real::RealEnv;

    async fn open(env: &RealEnv, config: &Config) -> Folder {
        let lock = SharedLock::new(lock(env.disk(), &config.dir_data).unwrap());
        Folder::open(env, config, ClusterVersion::BUILD, lock).await.unwrap()
    }

    #[tokio::test]
    async fn an_administrator_overrules_the_refusal_of_a_second_cluster() {
        let env = RealEnv::new();
        let mut config = Config::default();
        config.prophet.prophet_node = true;
        let first = admit(&env, &config, ClusterVersion::BUILD, None).unwrap();
        let refused = Some(Record { membership: Membership::SecondCluster(ClusterId(7)), ..first });
        let why = admit(&env, &config, ClusterVersion::BUILD, refused.clone()).unwrap_err();
        assert!(why.to_string().ends_with("disown-incarnation = 1"), "{why}");
        config.disown_incarnation = 1;
        let record = admit(&env, &config, ClusterVersion::BUILD, refused).unwrap();
        assert_matches!(record.membership, Membership::Member(_));
    }

    /// Otherwise idle nodes would keep each other writing, or a copy that lacks the next write would pass.
    #[test]
    fn hidden_batches_are_announced_only_with_the_next_one() {
        let batches = Arc::new(std::sync::atomic::AtomicU64::new(10));
        let identity = SharedIdentity::with_durable(Identity::default(), vec![batches.clone()]);
        for _ in 0..2 {
            identity.hide_batch_after(batches.fetch_add(1, Ordering::Relaxed));
            assert_eq!(identity.durable(), 10);
        }
        identity.hide_batch_after(batches.fetch_add(2, Ordering::Relaxed));
        assert_eq!(identity.durable(), 14, "another batch has come beside the hidden one");
    }

    /// A node that left Prophet may lose Prophet's file, and is no old copy.
    #[tokio::test]
    async fn a_former_member_needs_no_file_of_prophet() {
        let env = RealEnv::new();
        let dir_data = std::env::temp_dir().join(format!("matrixkv-former-{}", std::process::id()));
        let mut config = Config { dir_data: dir_data.clone(), ..Config::default() };
        config.prophet.prophet_node = true;
        let mut folder = open(&env, &config).await;
        let prophet = folder.prophet.clone().unwrap();
        put(&env, &prophet, b"key", Vec::new()).await.unwrap();
        folder.record.membership = Membership::Removed(ReplicaId(1));
        folder.save(&env).await.unwrap();
        let heard = folder.identity().durable();
        drop((folder, prophet));
        config.prophet.prophet_node = false;
        for name in ["prophet.redb", "prophet.journal"] {
            env.disk().remove(&dir_data.join(name)).unwrap();
        }
        let folder = open(&env, &config).await;
        assert!(folder.record.versions.last().unwrap().batch >= heard);
        drop(folder);
        let files = env.disk().list(&dir_data).unwrap();
        files.iter().for_each(|file| env.disk().remove(&dir_data.join(file)).unwrap());
    }

    /// A flush runs on a thread of its own, and may outlast the node's tasks.
    #[tokio::test]
    async fn the_folder_is_locked_until_its_engine_is_closed() {
        let env = RealEnv::new();
        let dir_data = std::env::temp_dir().join(format!("matrixkv-locked-{}", std::process::id()));
        let config = Config { dir_data: dir_data.clone(), ..Config::default() };
        let engine = open(&env, &config).await.engine;
        assert!(lock(env.disk(), &dir_data).is_err(), "a second node could write the same files");
        drop(engine);
        assert!(lock(env.disk(), &dir_data).is_ok());
        let files = env.disk().list(&dir_data).unwrap();
        files.iter().for_each(|file| env.disk().remove(&dir_data.join(file)).unwrap());
    }

    /// Otherwise an old copy of a member of Prophet could vote again.
    #[tokio::test]
    async fn a_version_counts_the_batches_of_both_files() {
        let env = RealEnv::new();
        let dir_data = std::env::temp_dir().join(format!("matrixkv-folder-{}", std::process::id()));
        let mut config = Config { dir_data: dir_data.clone(), ..Config::default() };
        config.prophet.prophet_node = true;
        let folder = open(&env, &config).await;
        let (identity, prophet) = (folder.identity(), folder.prophet.clone().unwrap());
        let before = identity.durable();
        put(&env, &prophet, b"key", Vec::new()).await.unwrap();
        assert_eq!(identity.durable(), before + 1);
        drop((folder, prophet));
        let folder = open(&env, &config).await;
        assert!(folder.record.versions.last().unwrap().batch > before);
        drop(folder);
        let files = env.disk().list(&dir_data).unwrap();
        files.iter().for_each(|file| env.disk().remove(&dir_data.join(file)).unwrap());
    }
}
