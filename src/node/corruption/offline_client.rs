//! Queries the other nodes on behalf of a data directory whose node is not running, because its files are unreadable or
//! quarantined.
//!
//! The client listens on no address, and its messages carry no store id, so no node mistakes it for a replica.

use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use matrixkv_base::{
    config::Config,
    types::{ClusterId, Incarnation, NodeToken, StoreId},
    wire::{Body, KnownClusterMetadata, Request, Response},
};
use matrixkv_env::{Channel, Identity, NetworkEvent, NetworkSetup, Platform, SharedNodeIdentity, Transport};
use tokio::sync::mpsc;

use crate::router::{AddressBook, ProphetClient, Router, RpcClient};

/// The timeout for a call to another node, including the time to connect.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// An RPC client with which a node calls its peers while it is not running as a member of the cluster.
pub(super) struct NonMemberRpcClient {
    env: Platform,
    rpc: RpcClient,
    identity: SharedNodeIdentity,
}

impl NonMemberRpcClient {
    /// Creates a client with a new random identity, so that peers do not associate it with any data directory.
    pub async fn connect(env: &Platform, config: &Config, cluster: ClusterId) -> io::Result<Self> {
        let node = NodeToken(env.rng().nonzero_id() >> 11);
        let incarnation = Incarnation::NONE.next(env.rng().nonzero_id());
        Self::connect_as(
            env,
            config,
            Identity { cluster, node, store: StoreId::NONE, incarnation },
            AddressBook::default(),
        )
        .await
    }

    /// Creates a client that presents the node token of `identity`, but no store id. Peers remember the last version
    /// (start count and number of durable batches) of each data directory by its node token, so a request for that
    /// version must carry the directory's token. The client ignores a response from the wrong one of the `peers`.
    pub async fn connect_as(
        env: &Platform,
        config: &Config,
        identity: Identity,
        peers: AddressBook,
    ) -> io::Result<Self> {
        let identity = SharedNodeIdentity::new(Identity { store: StoreId::NONE, ..identity });
        let setup =
            NetworkSetup { identity: identity.clone(), listen_addresses: Vec::new(), limits: (&config.limits).into() };
        let (network, mut events) = Transport::start(env.clone(), setup).await?;
        // Pass a local channel whose receiver is dropped, so that calls to the node's own address fail immediately.
        let rpc = RpcClient::new(env.clone(), network, config.addr_advertise_client.clone(), mpsc::channel(1).0);
        let calls = rpc.clone();
        env.spawn("receive answers", async move {
            while let Some(event) = events.recv().await {
                match event {
                    NetworkEvent::Message { sender, via, body: Body::Response { call, mut response }, .. } => {
                        // A stale DNS name may lead to the wrong peer, whose response must not count.
                        if peers.is_in_place_of_another(sender.identity.node, &via) {
                            response = Response::NoResponse;
                        }
                        calls.on_response(&via, call, response);
                    }
                    NetworkEvent::PeerLost { channel, address, writes } => {
                        calls.on_connection_lost(channel, &address, &writes)
                    }
                    NetworkEvent::DroppedBeforeSending { body: Body::Request { call, .. }, .. } => {
                        calls.on_send_failed(call)
                    }
                    _ => {}
                }
            }
        });
        Ok(NonMemberRpcClient { env: env.clone(), rpc, identity })
    }

    pub async fn call(&self, address: &str, request: Request) -> Option<Response> {
        self.rpc.call(Channel::Client, address, request, PEER_TIMEOUT).await.ok()
    }

    /// Requests an inventory from each of the `addresses`. Returns the merged knowledge of the cluster, and the
    /// addresses that responded.
    pub async fn fetch_inventories(&self, addresses: &[String]) -> (KnownClusterMetadata, BTreeSet<String>) {
        let responses = join_all(addresses.iter().map(|address| self.call(address, Request::RecoveryInventory))).await;
        let mut knowledge = KnownClusterMetadata::default();
        let mut responded = BTreeSet::new();
        for (address, response) in addresses.iter().zip(responses) {
            if let Some(Response::Inventory(inventory)) = response {
                knowledge.merge(inventory.cluster_knowledge);
                responded.insert(address.clone());
            }
        }
        (knowledge, responded)
    }

    /// Creates a request router that acts as the node of `store`, and that knows the cluster's stores and Prophet
    /// members from `knowledge`.
    pub fn router(&self, config: &Config, knowledge: KnownClusterMetadata, store: StoreId) -> Router {
        let mut address_book = AddressBook { version: knowledge.version, ..AddressBook::default() };
        address_book.update_from_prophet(knowledge.stores, knowledge.members);
        let env = self.env.clone();
        let rpc = self.rpc.clone();
        let address_book = Arc::new(Mutex::new(address_book));
        let prophet =
            ProphetClient::new(env.clone(), rpc.clone(), address_book.clone(), self.identity.clone(), Vec::new());
        let router = Router::new(env, rpc, prophet, address_book, config);
        router.set_store_and_cluster_ids(store, self.identity.get().cluster);
        router
    }
}
