//! The keyspaces of a node, and which user has which.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use matrixkv_base::config::Config;

use super::{keyspace::Keyspace, members::Members, meter::Meter, peer::Caller, session::Session};
use crate::{
    format::{
        Code, Error, Status,
        call::{Call, Command, Reply},
        grpc::decode,
        rows::Rows,
    },
    host::{Budget, Host, Limits, Pool, Storage},
    mvcc::{Shared, restore},
    write::{handover, routing},
};

/// The interval at which a node looks at its leaderships, which asks no other node.
const SUPERVISE_EVERY: Duration = Duration::from_millis(500);
/// Leases can also come without a client of etcd, by a restore or an import.
const LIST_LEASES_EVERY: Duration = Duration::from_secs(20);

/// The etcd layer of a node. Each node has one, also without the port, since any may come to lead the shard of a head.
pub struct Layer {
    pub(crate) shared: Arc<Shared>,
    keyspaces: Mutex<BTreeMap<String, Arc<Keyspace>>>,
    /// Apart from `keyspaces`, whose number divides the memory for tails.
    meters: Mutex<BTreeMap<String, Arc<Meter>>>,
    pub(crate) members: Members,
}

impl Layer {
    /// `url` is that of this node's port, if it has one.
    pub fn new(host: Box<dyn Host>, storage: Box<dyn Storage>, config: &Config, url: Option<String>) -> Layer {
        let shared = Arc::new(Shared::new(host, storage, Limits::new(config)));
        Layer { shared, keyspaces: Mutex::default(), meters: Mutex::default(), members: Members::new(url) }
    }

    fn keyspace(&self, name: &str) -> Arc<Keyspace> {
        let mut keyspaces = self.keyspaces.lock().expect("no holder panics");
        if let Some(keyspace) = keyspaces.get(name) {
            return keyspace.clone();
        }
        keyspaces.entry(name.to_owned()).or_insert(Arc::new(Keyspace::new(self.shared.clone(), name))).clone()
    }

    /// The keyspaces that this node has used.
    pub(crate) fn all(&self) -> Vec<Arc<Keyspace>> {
        self.keyspaces.lock().expect("no holder panics").values().cloned().collect()
    }

    /// The watchers on this node, by keyspace.
    pub(crate) fn own_watchers(&self) -> BTreeMap<String, u64> {
        self.all()
            .iter()
            .map(|keyspace| (keyspace.mirror().name.clone(), keyspace.mirror().subscriptions().count() as u64))
            .collect()
    }

    pub(crate) fn meter(&self, name: &str) -> Arc<Meter> {
        let mut meters = self.meters.lock().expect("no holder panics");
        meters.entry(name.to_owned()).or_insert_with(|| Arc::new(Meter::new(self.shared.clone(), name))).clone()
    }

    /// Answers what another node has passed to [`Host::call`].
    pub async fn answer(&self, message: Bytes) -> Bytes {
        let outcome = async {
            let mut budget = Budget::new(&*self.shared.host, Pool::Requests, usize::MAX);
            budget.take(message.len())?;
            let Call { keyspace, timeout, command } = decode(message)?;
            match command.filter(|_| !keyspace.contains('\0')) {
                None => Err(Error::unavailable("the node of the sequencer does not know this call")),
                Some(Command::Url(_)) => Ok(Reply { text: self.members.url.clone(), ..Reply::default() }),
                Some(Command::Watchers(_)) => Ok(Reply { watchers: self.own_watchers(), ..Reply::default() }),
                Some(Command::Repair(_)) => {
                    restore::start(&self.shared);
                    Ok(Reply::default())
                }
                Some(command) => {
                    routing::execute(self.keyspace(&keyspace).writer(), command, Duration::from_millis(timeout)).await
                }
            }
        };
        Reply::encode_outcome(outcome.await)
    }

    /// Moves the sequencers of a stopping node to the nodes that have got its leaderships.
    pub async fn hand_over(&self) {
        let running = self.all().into_iter().filter(|keyspace| keyspace.writer().has_sequencer());
        join_all(running.map(async |keyspace| handover::leave(keyspace.writer()).await)).await;
    }

    /// The last revision of the keyspace of `user` that this node has seen; zero if it has seen none.
    pub(crate) fn known_revision(&self, user: &str) -> i64 {
        let own = self.keyspace(user);
        if own.mirror().is_replaced() { self.keyspace("") } else { own }
            .mirror()
            .known()
            .map_or(0, |head| head.revision)
    }

    /// After a restore from snapshots, waits until the keyspaces are repaired. The range must be reserved.
    pub async fn wait_for_repair(&self) -> Result<(), Error> {
        restore::wait(&self.shared).await
    }

    /// The first session of a cluster reserves the range.
    pub(crate) async fn session(&self, caller: Box<dyn Caller>) -> Result<Session, Status> {
        let mut keyspace = self.keyspace(caller.keyspace());
        if keyspace.mirror().known().is_none() || !keyspace.is_followed() {
            self.shared.host.reserve().await?;
        }
        if keyspace.mirror().may_be_replaced() {
            keyspace = Box::pin(self.own_or_inherited(keyspace)).await?;
        }
        keyspace.follow();
        Ok(Session { caller, keyspace, patience: self.shared.limits.deadline })
    }

    /// Keeps the leases of all keyspaces running, which must expire although no client comes. A node looks for leases while
    /// it leads a shard of the layer: at once when it has got such a leadership, and else now and then.
    pub async fn supervise(&self) -> Infallible {
        let host = &self.shared.host;
        let mut seen = 0;
        let mut due = host.now();
        loop {
            let leaderships = host.leaderships();
            if leaderships != 0 && (leaderships != seen || host.now() >= due) && self.follow_leases().await.is_ok() {
                seen = leaderships;
                due = host.now() + LIST_LEASES_EVERY;
            }
            host.sleep(SUPERVISE_EVERY).await;
        }
    }

    /// Follows each keyspace that has a lease.
    pub async fn follow_leases(&self) -> Result<(), Error> {
        let names = self.shared.names().await?;
        if !names.is_empty() {
            self.wait_for_repair().await?;
        }
        for name in names {
            if self.shared.first_key(Rows::of(&name).leases()).await?.is_some() {
                self.keyspace(&name).follow();
            }
        }
        Ok(())
    }

    /// The keyspace of a user whose own one seems unused. A program that gets a login must not find its keys gone, so
    /// no user begins a keyspace while the one from the time without users has no owner.
    ///
    /// All nodes agree, because the rows decide: `ctl etcd give` demands an unused keyspace, and after it neither a
    /// sequencer nor a tool writes a first key there. Older builds could, and a keyspace with keys stays with its user.
    async fn own_or_inherited(&self, own: Arc<Keyspace>) -> Result<Arc<Keyspace>, Status> {
        match self.shared.read_default_owner().await? {
            Some(owner) if *owner == own.mirror().name => {
                let is_unused = own.mirror().known().is_some() || own.mirror().sync().await?.is_unused();
                Ok(if is_unused { self.keyspace("") } else { own })
            }
            Some(_) => Ok(own),
            None if !own.mirror().sync().await?.is_unused() || self.keyspace("").mirror().sync().await?.is_unused() => {
                Ok(own)
            }
            None => Err(Status::new(
                Code::FAILED_PRECONDITION,
                "matrixkv: the keys from the time without users have no owner; name one with `matrixkv ctl etcd give USER`",
            )),
        }
    }
}
