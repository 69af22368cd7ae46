//! Builds the response to etcd's `MemberList`.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message;

use crate::{
    format::{
        Status,
        call::{Call, Command, Reply},
        proto::{Empty, Member},
    },
    host::{Host, Node},
};

const CLIENT_URL_FETCH_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct Members {
    /// The URL at which clients reach this node, or empty if it has no etcd port.
    pub own_client_url: String,
    /// The last known client URL of each node, by node id.
    client_urls_by_node: Mutex<BTreeMap<u64, String>>,
}

impl Members {
    pub fn new(client_url: Option<String>) -> Members {
        Members { own_client_url: client_url.unwrap_or_default(), client_urls_by_node: Mutex::default() }
    }

    /// Returns the nodes that serve etcd clients. As in etcd, an unresponsive node stays in the list. Clients replace
    /// their endpoints with the list, so this fails rather than return an incomplete one.
    pub async fn list(&self, host: &dyn Host) -> Result<Vec<Member>, Status> {
        let nodes = host.nodes();
        let call =
            Bytes::from(Call { command: Some(Command::GetClientUrl(Empty {})), ..Call::default() }.encode_to_vec());
        let request_url = async |node: &Node| match &node.client_url {
            _ if node.id == host.cluster_and_node_id().1 => Ok(self.own_client_url.clone()),
            Some(url) => Ok(url.clone()),
            // The node has not announced its URL, because it has just joined or the cluster is being upgraded. Ask it
            // directly.
            None => Reply::decode_outcome(
                host.call_node(node.id, call.clone(), host.add_round_trip_margin(CLIENT_URL_FETCH_TIMEOUT)).await?,
            )
            .map(|reply| reply.text),
        };
        let responses = join_all(nodes.iter().map(request_url)).await;
        let (mut urls, mut members) = (self.client_urls_by_node.lock().expect("lock poisoned"), Vec::new());
        for (Node { id, name, peer_url, .. }, response) in nodes.into_iter().zip(responses) {
            urls.extend(response.map(|url| (id, url)));
            let unknown_url = || Status::unavailable(format_args!("the client URL of node {name} is not known yet"));
            let url = urls.get(&id).ok_or_else(unknown_url)?;
            if !url.is_empty() {
                members.push(Member { id, name, peer_urls: vec![peer_url], client_urls: vec![url.clone()] });
            }
        }
        Ok(members)
    }
}
