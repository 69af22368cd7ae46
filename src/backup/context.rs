//! What all parts of one backup command share: the cluster, the repository, and the command's output.

use std::{
    fmt::Display,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use matrixkv_base::{mutex::lock, wire::ConsistentSnapshotId};
use matrixkv_client::{
    Client,
    api::export::{BackupCommand, ExportedMetadata},
    http::Answer,
};
use matrixkv_env::Platform;
use serde::{Serialize, de::DeserializeOwned};

use crate::{Repository, Result, error::parse_response};

/// Something that a command reports while it runs.
#[derive(Clone, Copy)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Event<'a> {
    /// A result, for standard output.
    Output(&'a str),
    /// A remark, for standard error.
    Note(&'a str),
    /// A problem that does not end the command.
    Warning(&'a str),
    /// The backup in progress has completed another file.
    FileCopied(&'a BackupSize),
    /// The backup in `dir` is complete, after `read_bytes` were read from the cluster. An increment has a `base`.
    /// `etcd_keys` are the keys of its keyspaces, which `size` leaves out.
    BackupCopied {
        dir: &'a Path,
        base: Option<&'a Path>,
        size: &'a BackupSize,
        etcd_keys: usize,
        read_bytes: u64,
        elapsed: Duration,
    },
    /// A restore has read `done` of the `total` points that it needs.
    PointsRead { done: usize, total: usize },
    /// A continuous backup has taken the snapshot `id`, at some instant within the last `elapsed`.
    SnapshotTaken { id: ConsistentSnapshotId, elapsed: Duration },
    /// A continuous backup has stored a point that restores the snapshot `id`.
    PointRestorable { id: ConsistentSnapshotId },
}

/// What a backup contains.
#[derive(Clone, Copy, Debug)]
pub struct BackupSize {
    /// The keys of clients, including those that an increment has left unchanged.
    pub keys: usize,
    /// The number of files.
    pub shards: usize,
    /// The bytes of plain text in the files.
    pub bytes: u64,
    /// Whether all files show the same consistent snapshot.
    pub is_consistent: bool,
}

/// The environment of one command. Clones share the client, and so know which nodes respond.
#[derive(Clone)]
pub struct Context {
    /// The clock, the executor and the network.
    pub env: Platform,
    /// The storages, with the command's formats and keys.
    pub repository: Repository,
    nodes: Arc<Mutex<Nodes>>,
    on_event: Arc<dyn Fn(Event<'_>) + Send + Sync>,
}

/// The addresses of the nodes in the order in which they are tried, and a client for that order.
struct Nodes {
    addresses: Vec<String>,
    client: Client<Platform>,
}

impl Context {
    /// Creates a context. `nodes` may be empty for a command that only reads files.
    pub fn new(
        env: &Platform,
        nodes: &[String],
        repository: Repository,
        on_event: impl Fn(Event<'_>) + Send + Sync + 'static,
    ) -> Context {
        let nodes = Nodes { addresses: nodes.into(), client: Client::with_env(env.clone(), nodes) };
        Context { env: env.clone(), repository, nodes: Arc::new(Mutex::new(nodes)), on_event: Arc::new(on_event) }
    }

    pub(crate) fn report(&self, event: Event<'_>) {
        (self.on_event)(event);
    }

    pub(crate) fn output(&self, message: impl Display) {
        self.report(Event::Output(&message.to_string()));
    }

    pub(crate) fn note(&self, message: impl Display) {
        self.report(Event::Note(&message.to_string()));
    }

    pub(crate) fn warn(&self, message: impl Display) {
        self.report(Event::Warning(&message.to_string()));
    }

    /// Returns the addresses of the nodes, starting with the one that is tried first.
    pub(crate) fn nodes(&self) -> Vec<String> {
        lock(&self.nodes).addresses.clone()
    }

    /// Makes all parts of the command try the next node first. A node may respond and still be unable to serve.
    pub(crate) fn rotate_nodes(&self) {
        let mut nodes = lock(&self.nodes);
        nodes.addresses.rotate_left(1);
        nodes.client = Client::with_env(self.env.clone(), &nodes.addresses);
    }

    /// Sends a request to the first node that can be reached.
    pub(crate) async fn request(&self, method: &str, path: &str, body: &[u8]) -> Result<Answer> {
        let client = lock(&self.nodes).client.clone();
        Ok(client.request(method, path, None, body).await?)
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        parse_response(&self.request("GET", path, &[]).await?)
    }

    pub(crate) async fn post(&self, path: &str, body: impl Serialize) -> Result<Answer> {
        let body = serde_json::to_vec(&body).expect("the types of the API are JSON");
        self.request("POST", path, &body).await
    }

    /// Returns the id of the cluster, or `None` if no node reports it.
    pub(crate) async fn cluster_id(&self) -> Option<u64> {
        Some(self.get::<ExportedMetadata>("/export/metadata").await.ok()?.metadata.cluster_id)
    }

    /// Tells the cluster that a backup is complete, for its metric and its console.
    pub(crate) async fn announce_backup(&self) {
        let response = self.post("/backups", BackupCommand::Done {}).await;
        if let Err(error) = response.and_then(|response| parse_response::<serde::de::IgnoredAny>(&response)) {
            self.warn(format_args!("the backup is complete, but the cluster may not have noted its time: {error}"));
        }
    }
}
