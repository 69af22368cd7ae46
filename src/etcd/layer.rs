//! The keyspaces of a node, and which user has which.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, OnceLock, atomic::Ordering::SeqCst},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{join_all, select};
use matrixkv_base::{config::Config, types::KeyRange, wire::ScanDetail};
use prost::Message;
use tokio::sync::Semaphore;

use crate::{
    Caller, Code, Host, Status,
    call::{Call, Command, Reply},
    handover,
    host::{Budget, Limits, Node, Pool},
    inbound::decode,
    keyspace::{Keyspace, Shared, replaced},
    meter::Meter,
    proto::{Empty, Member, ResponseHeader},
    restore, routing,
    rows::{self, Head, Rows},
};

/// Reads of the log from the cluster that a node makes at once.
const LOG_READERS: usize = 4;
/// The time for another node to name its URL.
const URL_TIMEOUT: Duration = Duration::from_millis(500);

/// The etcd layer of a node. Each node has one, also without the port, since any may come to lead the shard of a head.
pub struct Layer {
    pub(crate) shared: Arc<Shared>,
    keyspaces: Mutex<BTreeMap<String, Arc<Keyspace>>>,
    /// Apart from `keyspaces`, whose number divides the memory for tails.
    meters: Mutex<BTreeMap<String, Arc<Meter>>>,
    /// Where clients reach this node; empty without the port.
    url: String,
    /// The same of the other nodes, as they have named it last.
    urls: Mutex<BTreeMap<u64, String>>,
}

/// A caller with its keyspace.
pub(crate) struct Session {
    pub caller: Box<dyn Caller>,
    pub keyspace: Arc<Keyspace>,
}

impl Layer {
    /// `url` is that of this node's port, if it has one.
    pub fn new(host: Box<dyn Host>, config: &Config, url: Option<String>) -> Layer {
        let limits = Limits::new(config);
        let places = || Arc::new(Semaphore::new(limits.watchers));
        let (watchers, streams, log_readers) = (places(), places(), Semaphore::new(LOG_READERS));
        let shared = Arc::new(Shared {
            host,
            limits,
            keyspaces: 0.into(),
            refused_events: 0.into(),
            watchers,
            streams,
            log_readers,
            default_owner: OnceLock::new(),
            is_repairing: false.into(),
        });
        let (keyspaces, meters, urls) = Default::default();
        Layer { shared, keyspaces, meters, url: url.unwrap_or_default(), urls }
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
                None => Err(Status::unavailable("the node of the sequencer runs an older build")),
                Some(Command::Url(_)) => Ok(Reply { text: self.url.clone(), ..Reply::default() }),
                Some(Command::Watchers(_)) => Ok(Reply { watchers: self.own_watchers(), ..Reply::default() }),
                Some(Command::Repair(_)) => {
                    restore::start(&self.shared);
                    Ok(Reply::default())
                }
                Some(command) => {
                    routing::execute(&self.keyspace(&keyspace), command, Duration::from_millis(timeout)).await
                }
            }
        };
        Reply::encode_outcome(outcome.await)
    }

    /// Moves the sequencers of a stopping node to the nodes that have got its leaderships.
    pub async fn hand_over(&self) {
        let running = self.all().into_iter().filter(|keyspace| keyspace.inbox.has_sequencer());
        join_all(running.map(async |keyspace| handover::leave(&keyspace).await)).await;
    }

    /// The last revision of the keyspace of `user` that this node has seen; zero if it has seen none.
    pub(crate) fn known_revision(&self, user: &str) -> i64 {
        let own = self.keyspace(user);
        if own.is_replaced() { self.keyspace("") } else { own }.known().map_or(0, |head| head.revision)
    }

    /// After a restore from snapshots, waits until the keyspaces are repaired. The range must be reserved.
    pub async fn wait_for_repair(&self) -> Result<(), Status> {
        restore::wait(&self.shared).await
    }

    /// The first session of a cluster reserves the range.
    pub(crate) async fn session(&self, caller: Box<dyn Caller>) -> Result<Session, Status> {
        let mut keyspace = self.keyspace(caller.keyspace());
        if keyspace.known().is_none() || !keyspace.is_followed.load(SeqCst) {
            self.shared.host.reserve().await?;
        }
        if keyspace.may_be_replaced() {
            keyspace = Box::pin(self.own_or_inherited(keyspace)).await?;
        }
        self.follow(&keyspace);
        Ok(Session { caller, keyspace })
    }

    fn follow(&self, keyspace: &Arc<Keyspace>) {
        if !keyspace.is_followed.swap(true, SeqCst) {
            let followed = keyspace.clone();
            let follow = async move {
                select(Box::pin(routing::follow(followed.clone())), followed.host().stopped()).await;
            };
            self.shared.host.spawn("follow an etcd keyspace", Box::pin(follow));
        }
    }

    /// Starts the timers of all leases, which must expire although no client comes after a restart of all nodes.
    pub async fn resume(&self) -> Result<(), Status> {
        let names = self.shared.names().await?;
        if !names.is_empty() {
            self.wait_for_repair().await?;
        }
        for name in names {
            if self.shared.first_key(Rows::of(&name).leases()).await?.is_some() {
                self.follow(&self.keyspace(&name));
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
            Some(owner) if *owner == own.name => {
                let is_unused = own.known().is_some() || own.sync().await?.is_unused();
                Ok(if is_unused { self.keyspace("") } else { own })
            }
            Some(_) => Ok(own),
            None if !own.sync().await?.is_unused() || self.keyspace("").sync().await?.is_unused() => Ok(own),
            None => Err(Status::new(
                Code::FAILED_PRECONDITION,
                "matrixkv: the keys from the time without users have no owner; name one with `matrixkv ctl etcd give USER`",
            )),
        }
    }

    /// The nodes that serve etcd's clients. One that does not answer stays in the list, as in etcd. Clients replace their
    /// endpoints with the list, so it is whole or refused.
    pub(crate) async fn members(&self) -> Result<Vec<Member>, Status> {
        let (host, nodes) = (&self.shared.host, self.shared.host.nodes());
        let call = Bytes::from(Call { command: Some(Command::Url(Empty {})), ..Call::default() }.encode_to_vec());
        let ask = async |node: &Node| match &node.url {
            _ if node.id == host.identity().1 => Ok(self.url.clone()),
            Some(url) => Ok(url.clone()),
            // It has just joined, or the cluster is being upgraded.
            None => Reply::decode_outcome(host.call(node.id, call.clone(), host.patience(URL_TIMEOUT)).await?)
                .map(|reply| reply.text),
        };
        let answers = join_all(nodes.iter().map(ask)).await;
        let (mut urls, mut members) = (self.urls.lock().expect("no holder panics"), Vec::new());
        for (Node { id, name, peer_url, .. }, answer) in nodes.into_iter().zip(answers) {
            urls.extend(answer.map(|url| (id, url)));
            let silent = || Status::unavailable(format_args!("{name} has not told this node its URL yet"));
            let url = urls.get(&id).ok_or_else(silent)?;
            if !url.is_empty() {
                members.push(Member { id, name, peer_urls: vec![peer_url], client_urls: vec![url.clone()] });
            }
        }
        Ok(members)
    }
}

impl Shared {
    /// Whether a client of etcd or a tool has reserved the range. It fails before the cluster knows the layer.
    pub async fn is_in_use(&self) -> Result<bool, Status> {
        self.host.demand_version()?;
        self.host.is_reserved().await
    }

    /// The names of the keyspaces that have a row.
    pub async fn names(&self) -> Result<Vec<String>, Status> {
        let (mut names, mut rest) = (Vec::new(), rows::keyspaces());
        while self.is_in_use().await?
            && let Some(name) =
                self.first_key(rest.clone()).await?.and_then(|key| Rows::name_in(&key).map(String::from))
        {
            rest.start = Rows::of(&name).all().end;
            names.push(name);
        }
        Ok(names)
    }

    async fn first_key(&self, range: KeyRange) -> Result<Option<Bytes>, Status> {
        let (rows, next) = self.host.scan(range, ScanDetail::Keys, 1, self.limits.part_bytes).await?;
        Ok(rows.into_iter().map(|(key, _)| key).chain(next).next())
    }

    /// The header of a response at `revision`. No term means anything for a keyspace.
    pub fn header(&self, revision: i64) -> Option<ResponseHeader> {
        let (cluster_id, member_id) = self.host.identity();
        Some(ResponseHeader { cluster_id, member_id, revision, raft_term: 1 })
    }
}

impl Session {
    pub fn header(&self, revision: i64) -> Option<ResponseHeader> {
        self.keyspace.shared.header(revision)
    }

    /// Ends a stream whose user was removed or changed, or has got another keyspace.
    pub fn demand_current(&self) -> Result<(), Status> {
        if self.keyspace.is_replaced() {
            return Err(replaced());
        }
        if self.caller.is_current() { Ok(()) } else { Err(Status::INVALID_TOKEN) }
    }

    /// A sync that counts as a request of this kind.
    pub async fn measured_sync(&self, kind: &'static str, key: &Bytes) -> Result<Head, Status> {
        let mut head = None;
        let sync = async {
            head = Some(self.keyspace.sync().await?);
            Ok(Bytes::new())
        };
        self.caller.measure(kind, key.clone(), key.len(), Box::pin(sync)).await?;
        Ok(head.expect("the sync has succeeded"))
    }
}
