//! Sends requests to Prophet's leader.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::BoxFuture;
use matrixkv_base::{
    buggify::buggify,
    log, planted,
    probe::probe,
    types::Instant,
    wire::{ForwardedRequest, MemberInfo, ProphetReply, ProphetRequest, Response},
};
use matrixkv_env::{Backoff, Channel, Platform, SharedNodeIdentity};

use super::{
    AddressBook, CallError, RpcClient,
    discovery::{DiscoveredMembers, fetch_members},
    faults::{DROPPED_RESPONSE_MESSAGE, REFUSED_MESSAGE, unknown_outcome_reply},
    relay::RelayClient,
};
use crate::error::{Error, prophet_unavailable};

/// Timeout for one Prophet member's response.
const MEMBER_RESPONSE_TIMEOUT: Duration = Duration::from_millis(800);
/// Upper limit to which the timeout grows while a node's registration keeps timing out.
const REGISTRATION_TIMEOUT_MAX: Duration = Duration::from_millis(3200);
/// Maximum number of members that one request tries.
const MEMBER_ATTEMPTS_MAX: usize = 6;

/// A client of Prophet. Cheap to clone.
#[derive(Clone)]
pub struct ProphetClient {
    env: Platform,
    rpc: RpcClient,
    relay: RelayClient,
    address_book: Arc<Mutex<AddressBook>>,
    identity: SharedNodeIdentity,
    /// The configured client URLs of Prophet's members.
    discovery_urls: Arc<Vec<String>>,
    leader: Arc<Mutex<Option<String>>>,
    /// The timeout for calls to Prophet until this node has registered its store. It grows after each timeout, because
    /// the node has no round-trip measurements yet.
    call_timeout_until_registered: Arc<Mutex<Backoff>>,
}

impl ProphetClient {
    /// Creates a client. `discovery_urls` lists the members' client URLs, which are queried if no known member
    /// responds.
    pub fn new(
        env: Platform,
        rpc: RpcClient,
        address_book: Arc<Mutex<AddressBook>>,
        identity: SharedNodeIdentity,
        discovery_urls: Vec<String>,
    ) -> ProphetClient {
        let relay = RelayClient::new(env.clone(), rpc.clone(), Channel::Prophet, address_book.clone());
        ProphetClient {
            env,
            rpc,
            relay,
            address_book,
            identity,
            discovery_urls: Arc::new(discovery_urls),
            leader: Arc::default(),
            call_timeout_until_registered: Arc::new(Mutex::new(Backoff::new(
                MEMBER_RESPONSE_TIMEOUT,
                REGISTRATION_TIMEOUT_MAX,
            ))),
        }
    }

    /// Returns the timeout for one member's response. A registration takes a round trip and a commit, so across distant
    /// zones it would never finish within a timeout meant for nearby nodes.
    fn timeout(&self) -> Duration {
        if self.identity.get().store.is_none() {
            self.call_timeout_until_registered.lock().expect("lock poisoned").delay()
        } else {
            self.rpc.add_round_trip_margin(MEMBER_RESPONSE_TIMEOUT)
        }
    }

    /// Increases the timeout for registering this store with Prophet, if the last registration call timed out. That
    /// call started at `started_at` and had the given `timeout`.
    fn grow_registration_timeout_if_expired(&self, started_at: Instant, timeout: Duration) {
        planted!(FixedRegistrationTimeout, return);
        if self.env.now().since(started_at) >= timeout {
            self.call_timeout_until_registered.lock().expect("lock poisoned").grow_delay_past_latency(timeout);
        }
    }

    /// Sends `request` to Prophet's leader, following redirects. `Err` explains why no leader responded.
    ///
    /// A request with an unknown outcome is retried only if that is harmless. An administrator's command is not
    /// retried: it may have been committed, and another administrator may have overridden it since.
    pub fn call(&self, request: ProphetRequest) -> BoxFuture<'_, Result<ProphetReply, Error>> {
        Box::pin(async move {
            buggify!(Prophet, "prophet-call-refused", return Err(prophet_unavailable(REFUSED_MESSAGE)));
            buggify!(Prophet, "prophet-call-late");
            let mut reason = "no Prophet member is known".to_owned();
            let mut candidates = self.member_addresses_to_try();
            if candidates.is_empty() {
                candidates = self.discover_prophet_members().await?;
            }
            let mut attempts = 0;
            let last_leader = self.leader.lock().expect("lock poisoned").clone();
            while let Some(address) = candidates.first().cloned() {
                candidates.remove(0);
                attempts += 1;
                if attempts > MEMBER_ATTEMPTS_MAX {
                    break;
                }
                let started_at = self.env.now();
                let timeout = self.timeout();
                let response = self.relay.call(&address, ForwardedRequest::Prophet(request.clone()), timeout).await;
                self.grow_registration_timeout_if_expired(started_at, timeout);
                match response {
                    Ok(Response::Prophet(ProphetReply::NotLeader(leader))) => {
                        reason = format!("{address} does not lead Prophet");
                        candidates.retain(|candidate| Some(candidate) != leader.as_ref());
                        if let Some(leader) = leader.filter(|leader| *leader != address) {
                            candidates.insert(0, leader);
                        }
                    }
                    Ok(Response::Prophet(reply)) => {
                        self.set_leader(Some(address));
                        buggify!(
                            Prophet,
                            "prophet-answer-lost",
                            !request.changes_cluster(),
                            return Err(prophet_unavailable(DROPPED_RESPONSE_MESSAGE))
                        );
                        buggify!(
                            Users,
                            "admin-answer-lost",
                            request.changes_cluster(),
                            return Ok(unknown_outcome_reply())
                        );
                        buggify!(Prophet, "prophet-answer-late", reply);
                        return Ok(reply);
                    }
                    Ok(_) => reason = format!("{address} sent an unexpected response"),
                    Err(error) => {
                        // Forget the cached leader if it is the member that just failed, so that the next request does
                        // not wait for the same timeout again.
                        if last_leader.as_ref() == Some(&address) {
                            self.set_leader(None);
                        }
                        reason = match error {
                            CallError::NotSent => format!("Prophet at {address} cannot be reached"),
                            CallError::NoResponse => format!("Prophet at {address} does not answer"),
                        };
                        reason.extend(
                            self.rpc.why_unreachable(Channel::Prophet, &address).map(|cause| format!(": {cause}")),
                        );
                        let is_unknown = request.changes_cluster() && matches!(error, CallError::NoResponse);
                        planted!(RepeatUnknownCommand, let is_unknown = false);
                        if is_unknown {
                            probe!(Prophet, "an administrator's command gets no answer from Prophet");
                            return Ok(ProphetReply::OutcomeUnknown(reason));
                        }
                    }
                }
            }
            self.set_leader(None);
            // Discover Prophet's members again, since their addresses may have changed since the address book was
            // written.
            let _ = self.discover_prophet_members().await;
            Err(prophet_unavailable(
                self.quorum_loss_message().map_or(reason.clone(), |cause| format!("{cause}: {reason}")),
            ))
        })
    }

    /// Returns an error message if a quorum of Prophet's members is unreachable. The error from the last member tried
    /// would not reveal that.
    fn quorum_loss_message(&self) -> Option<String> {
        let mut voters = self.address_book.lock().expect("lock poisoned").members.clone();
        voters.retain(|member| member.voter);
        let is_unreachable =
            |member: &&MemberInfo| self.rpc.why_unreachable(Channel::Prophet, &member.rpc_address).is_some();
        let names: Vec<_> = voters.iter().filter(is_unreachable).map(|member| member.name.as_str()).collect();
        (voters.len() > 1 && 2 * names.len() >= voters.len()).then(|| {
            let count = names.len();
let all = voters.len();
let names = names.join(", ");
            format!("Prophet lacks a majority, since {count} of its {all} members cannot be reached from this node ({names})")
        })
    }

    fn set_leader(&self, leader: Option<String>) {
        *self.leader.lock().expect("lock poisoned") = leader;
    }

    /// Returns the addresses to try: the last known leader first, then all other members.
    fn member_addresses_to_try(&self) -> Vec<String> {
        let leader = self.leader.lock().expect("lock poisoned").clone();
        let address_book = self.address_book.lock().expect("lock poisoned");
        let members = address_book.members.iter().map(|member| member.rpc_address.clone());
        let others: Vec<String> = members.filter(|address| Some(address) != leader.as_ref()).collect();
        leader.into_iter().chain(others).collect()
    }

    /// Fetches Prophet's members from the configured URLs, and returns their addresses. Members of another cluster are
    /// ignored. If this node has no cluster yet and two different clusters respond, discovery fails.
    async fn discover_prophet_members(&self) -> Result<Vec<String>, Error> {
        let mut reason = "no client URL of a Prophet member is configured".to_owned();
        let mut cluster = self.identity.get().cluster;
        let is_ours = !cluster.is_none();
        let mut first = None;
        for url in self.discovery_urls.iter() {
            let started_at = self.env.now();
            let timeout = self.timeout();
            let response = fetch_members(&self.env, url, timeout).await;
            self.grow_registration_timeout_if_expired(started_at, timeout);
            match response {
                Ok(found) if found.members.is_empty() => reason = format!("{url} is not a member yet"),
                Ok(found) if self.is_led_by_removed_or_lost_store(&found) => {
                    reason = format!("the leader of {url} was given up")
                }
                Ok(found) if cluster.is_none() || found.cluster == cluster => {
                    cluster = found.cluster;
                    first.get_or_insert(found);
                    if is_ours {
                        break;
                    }
                }
                Ok(found) => {
                    reason = format!("{url} is of another cluster: {} instead of {cluster}", found.cluster);
                    log::warn!(reason, "ignoring the response from a configured client URL");
                    if !is_ours {
                        return Err(prophet_unavailable(reason));
                    }
                }
                Err(error) => reason = format!("{url}: {error}"),
            }
        }
        first.map(|found| self.save_members(found)).ok_or_else(|| prophet_unavailable(reason))
    }

    /// Returns whether the discovered Prophet leader is on a removed or lost store. Former members on such stores can
    /// elect a leader among themselves, and following it would keep this node from finding the real members.
    fn is_led_by_removed_or_lost_store(&self, found: &DiscoveredMembers) -> bool {
        planted!(AcceptRemovedStore, return false);
        let address_book = self.address_book.lock().expect("lock poisoned");
        found.members.iter().any(|member| member.id == found.leader && address_book.is_lost_or_removed(member.node))
    }

    /// Saves the discovered members in the address book. Returns their addresses, with the leader's first.
    fn save_members(&self, DiscoveredMembers { leader, members, .. }: DiscoveredMembers) -> Vec<String> {
        let (first, others): (Vec<_>, Vec<_>) = members.iter().cloned().partition(|member| member.id == leader);
        let known = &mut self.address_book.lock().expect("lock poisoned").members;
        // A removed member of Prophet reports an outdated member list. So if the response names no leader, accept its
        // list only if it is not older than the known one. Compare the highest member ids, since newer members have
        // higher ids.
        let newest = |members: &[MemberInfo]| members.iter().map(|member| member.id).max();
        if !leader.is_none() || newest(&members) >= newest(known) {
            *known = members;
        }
        first.into_iter().chain(others).map(|member| member.rpc_address).collect()
    }
}
