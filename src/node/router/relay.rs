//! Relays calls through a third node while the direct link is down.
//!
//! When a call gets no response, a search pings its address both directly and through other stores. Calls follow the
//! path of the last successful ping, so that a write is not handed to a dead relay. The search stops when the address
//! responds directly, or when no path exists and no caller needs one.
//!
//! Invariants:
//! - a call takes a single path, and is sent once on each hop (by construction);
//! - a relayed call fails with [`CallError::NotSent`] only if this node or the relay knows that it was never sent
//!   (simulator check `Linearizable`).

use std::{
    collections::BTreeMap,
    future::pending,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures_util::future::{Either, select, select_ok};
use matrixkv_base::{
    log,
    probe::probe,
    types::{ClusterVersion, Instant},
    wire::{ForwardEnvelope, ForwardedRequest, Request, Response},
};
use matrixkv_env::{Channel, Platform};

use super::{AddressBook, CallError, RpcClient};

/// How long a search for a relay waits for its direct ping to the unreachable address, before it pings through other
/// stores.
const DIRECT_PING_HEAD_START: Duration = Duration::from_millis(100);
/// Timeout for a ping that is relayed through another store.
const RELAY_PING_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay between two rounds of pings in a search for a relay.
const PING_ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// The number of candidate relays that each round of a search pings through, in addition to the relay in use.
const RELAY_PINGS_PER_ROUND: usize = 3;
/// How long a search for a relay continues without finding one, after the last failed call to the unreachable address.
const RELAY_SEARCH_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of rounds of pings that must find another store to relay through, before the node logs that it is
/// relaying its requests. Brief relaying is normal while reconnecting to a restarted node.
const RELAY_PING_ROUNDS_BEFORE_LOGGING: u32 = 4;

/// Makes calls on one channel, and relays them through another store if the direct link is down. Cheap to clone.
#[derive(Clone)]
pub(super) struct RelayClient(Arc<RelayClientInner>);

struct RelayClientInner {
    env: Platform,
    rpc: RpcClient,
    channel: Channel,
    address_book: Arc<Mutex<AddressBook>>,
    /// The active relay searches, keyed by the unreachable address.
    searches_by_target_address: Mutex<BTreeMap<String, RelaySearch>>,
}

#[derive(Default)]
struct RelaySearch {
    /// The client address of the third node that currently forwards calls to the unreachable address, if one was found.
    relay_address: Option<String>,
    /// The number of ping rounds in which some relay reached the target address. Relaying is logged only once this
    /// reaches `RELAY_PING_ROUNDS_BEFORE_LOGGING`.
    successful_ping_rounds: u32,
    last_failure_at: Instant,
}

impl RelayClient {
    pub fn new(env: Platform, rpc: RpcClient, channel: Channel, address_book: Arc<Mutex<AddressBook>>) -> Self {
        RelayClient(Arc::new(RelayClientInner {
            env,
            rpc,
            channel,
            address_book,
            searches_by_target_address: Mutex::default(),
        }))
    }

    /// Makes a call like [`RpcClient::call`], either directly or through a relay.
    pub async fn call(
        &self,
        address: &str,
        request: ForwardedRequest,
        timeout: Duration,
    ) -> Result<Response, CallError> {
        self.call_until_cancelled(address, request, timeout, async { self.0.env.sleep(timeout).await }).await
    }

    /// Makes a call like [`Self::call`], but times out when `cancel` resolves. `cancel` must resolve within `timeout`.
    pub async fn call_until_cancelled(
        &self,
        address: &str,
        request: ForwardedRequest,
        timeout: Duration,
        cancel: impl Future<Output = ()>,
    ) -> Result<Response, CallError> {
        let via = self.lock_relay_searches().get(address).and_then(|search| search.relay_address.clone());
        let response = match via {
            None => self.0.rpc.call_until(self.0.channel, address, request.into(), cancel).await,
            // Boxed, so that the future of each direct call stays small.
            Some(via) => Box::pin(self.call_via(&via, address, request, timeout, cancel)).await,
        };
        if response.is_err() {
            self.begin_relay_search(address);
        }
        response
    }

    async fn call_via(
        &self,
        via: &str,
        address: &str,
        request: ForwardedRequest,
        timeout: Duration,
        cancel: impl Future<Output = ()>,
    ) -> Result<Response, CallError> {
        if self.has_only_removed_or_lost_stores(address) {
            return Err(CallError::NotSent);
        }
        probe!(
            Relay,
            matches!(&request, ForwardedRequest::Data(data) if !data.op.is_read()),
            "a write goes through a third node"
        );
        probe!(
            Relay,
            matches!(request, ForwardedRequest::Prophet(_)),
            "a request to Prophet goes through a third node"
        );
        // Give the relay a shorter timeout than this node's own, so that it still has time to report that it never sent
        // the request.
        let forward =
            ForwardEnvelope { destination_address: address.to_owned(), timeout: timeout - timeout / 8, request };
        match self.0.rpc.call_until(Channel::Client, via, Request::Forward(Box::new(forward)), cancel).await? {
            Response::NotForwarded => Err(CallError::NotSent),
            Response::NoResponse => Err(CallError::NoResponse),
            response => Ok(response),
        }
    }

    /// Returns whether all known nodes at `address` are removed or lost. A call to such an address must not be relayed:
    /// this node ignores direct responses from those nodes, but a relay that does not know their state yet would pass
    /// their responses on.
    fn has_only_removed_or_lost_stores(&self, address: &str) -> bool {
        let address_book = self.address_book();
        let mut nodes = address_book.nodes_at(self.0.channel, address).peekable();
        nodes.peek().is_some() && nodes.all(|node| address_book.is_lost_or_removed(node))
    }

    /// Starts or extends the search for a relay to `address`, after a call to it failed or was slow.
    pub fn begin_relay_search(&self, address: &str) {
        // Do not search for a relay until this node has registered, because peers relay requests only for registered
        // nodes. A node learns the cluster version when it registers, so a known version shows that it has.
        let may_forward = self.address_book().version >= ClusterVersion::OLDEST_SUPPORTED;
        if !may_forward || self.0.rpc.is_own_address(address) {
            return;
        }
        let mut searches = self.lock_relay_searches();
        let is_new = !searches.contains_key(address);
        searches.entry(address.to_owned()).or_default().last_failure_at = self.0.env.now();
        drop(searches);
        if is_new {
            self.0.env.spawn("search a detour", self.clone().search_for_relay(address.to_owned()));
        }
    }

    async fn search_for_relay(self, address: String) {
        let mut offset = self.0.env.rng().below(u16::MAX.into()) as usize;
        while self.ping_directly_and_via_relays(&address, offset).await {
            offset += RELAY_PINGS_PER_ROUND;
        }
        if self.lock_relay_searches().remove(&address).is_some_and(|search| {
            search.relay_address.is_some() && search.successful_ping_rounds >= RELAY_PING_ROUNDS_BEFORE_LOGGING
        }) {
            log::info!(address, "address is directly reachable again; stopped relaying requests");
        }
    }

    /// Pings `address` once, both directly and through candidate relays, which are taken from position `offset` in the
    /// list of stores. Returns whether to keep searching for a relay.
    async fn ping_directly_and_via_relays(&self, address: &str, offset: usize) -> bool {
        let RelayClientInner { env, rpc, channel, .. } = &*self.0;
        let direct = async {
            if rpc
                .call(
                    *channel,
                    address,
                    Request::Ping,
                    rpc.add_round_trip_margin(DIRECT_PING_HEAD_START + RELAY_PING_TIMEOUT + PING_ROUND_INTERVAL),
                )
                .await
                .is_err()
            {
                pending().await
            }
        };
        let indirect = async {
            env.sleep(rpc.add_round_trip_margin(DIRECT_PING_HEAD_START)).await;
            let via = self.find_relay(address, offset).await;
            self.set_relay(address, via);
            env.sleep(PING_ROUND_INTERVAL).await;
        };
        let is_needed = |search: &RelaySearch| {
            search.relay_address.is_some() || env.now().since(search.last_failure_at) < RELAY_SEARCH_IDLE_TIMEOUT
        };
        match select(pin!(direct), pin!(indirect)).await {
            Either::Left(_) => false,
            Either::Right(_) => self.lock_relay_searches().get(address).is_some_and(is_needed),
        }
    }

    /// Pings `address` through a few other stores concurrently, and returns the address of the first store that relays
    /// a response. `offset` is the position in the list of stores from which the candidates are taken.
    async fn find_relay(&self, address: &str, offset: usize) -> Option<String> {
        let stores = self.relays_to_ping(address, offset);
        let timeout = self.0.rpc.add_round_trip_margin(RELAY_PING_TIMEOUT);
        let pings = stores.iter().map(|via| {
            let cancel = self.0.env.sleep(timeout);
            Box::pin(
                async move { self.call_via(via, address, ForwardedRequest::Ping, timeout, cancel).await.map(|_| via) },
            )
        });
        let pings = (!stores.is_empty()).then_some(pings)?;
        select_ok(pings).await.ok().map(|(via, _)| via.clone())
    }

    /// Returns the addresses of the stores to ping next in the search for a relay to `address`: the relay in use, if
    /// any, and a few other stores, starting at position `offset` in their list.
    fn relays_to_ping(&self, address: &str, offset: usize) -> Vec<String> {
        let in_use = self.lock_relay_searches().get(address).and_then(|search| search.relay_address.clone());
        let address_book = self.address_book();
        let stores = address_book.stores.values().filter(|store| !store.state.is_lost_or_removed());
        let is_other =
            |via: &&String| *via != address && !self.0.rpc.is_own_address(via) && Some(*via) != in_use.as_ref();
        let others: Vec<_> = stores.map(|store| &store.client_address).filter(is_other).collect();
        let next =
            (0..others.len().min(RELAY_PINGS_PER_ROUND)).map(|nth| others[(offset + nth) % others.len()].clone());
        in_use.iter().cloned().chain(next).collect()
    }

    fn set_relay(&self, address: &str, via: Option<String>) {
        let mut searches = self.lock_relay_searches();
        let search = searches.get_mut(address).expect("a relay search is removed only by its own task");
        let is_new = search.relay_address.is_none() && via.is_some();
        search.successful_ping_rounds += u32::from(via.is_some());
        if via.is_some() && search.successful_ping_rounds == RELAY_PING_ROUNDS_BEFORE_LOGGING {
            log::warn!(address, via, "address is not directly reachable; relaying requests through another node");
        }
        search.relay_address = via;
        drop(searches);
        if is_new {
            self.0.rpc.withdraw_unsent_calls(self.0.channel, address);
        }
    }

    fn lock_relay_searches(&self) -> MutexGuard<'_, BTreeMap<String, RelaySearch>> {
        self.0.searches_by_target_address.lock().expect("lock poisoned")
    }

    fn address_book(&self) -> MutexGuard<'_, AddressBook> {
        self.0.address_book.lock().expect("lock poisoned")
    }
}
