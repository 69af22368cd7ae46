//! Passes every message from another node through [fencing](matrixkv_core::fencing), which rejects removed stores and
//! stale copies of data directories. A message is buffered until the fencing handshake with its sender completes.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use matrixkv_base::{
    log, planted,
    probe::probe,
    types::Instant,
    wire::{Body, Request, Response, encoded_size_bytes},
};
use matrixkv_core::{
    fencing::{Caller, FencingDecision, MessageDisposition, SenderMembership},
    health::IGNORED_NODE_HELP,
};
use matrixkv_env::{Channel, EnvelopeSender, Identity, ReplyPath};

use crate::{
    context::Context,
    data::fencing_errors,
    router::AddressBook,
    watch::{TokenIssuer, TokenIssuerRegistry},
};

/// Limits on the count, bytes and age of the messages that are buffered until the fencing handshake with their sender
/// completes. A handshake takes one round trip, so older messages are treated as lost.
const HELD_MESSAGES_MAX: usize = 1024;
const HELD_MESSAGE_BYTES_MAX: usize = 4 << 20;
const HELD_MESSAGE_AGE_MAX: Duration = Duration::from_secs(1);

/// A message received from another node.
pub(super) struct InboundMessage {
    pub channel: Channel,
    pub sender: EnvelopeSender,
    pub reply_path: ReplyPath,
    pub body: Body,
}

/// Applies the fencing decision for each incoming message: deliver it, buffer it until its sender is verified, drop it,
/// or exit the node. Fencing keeps removed stores and stale copies of data directories out of the cluster.
pub(crate) struct FencingGate {
    context: Arc<Context>,
    /// The node incarnations (process runs) whose watch resume tokens this node accepts. Every sender that passes
    /// fencing is added, because a client may resume a watch here with a token from that sender, even after the sender
    /// has exited.
    resume_token_issuers: TokenIssuerRegistry,
    held_messages: HeldMessages,
}

impl FencingGate {
    pub fn new(context: Arc<Context>, resume_token_issuers: TokenIssuerRegistry) -> FencingGate {
        for (node, version) in &context.address_book().versions.peer_data_dir_versions {
            resume_token_issuers.record_peer(TokenIssuer::new(*node, version.incarnation));
        }
        FencingGate { context, resume_token_issuers, held_messages: HeldMessages::default() }
    }

    /// Returns whether the message can be delivered without further fencing, the check for stale or removed senders.
    /// That is true of nearly all messages. Any other message must be passed to [`Self::admit`].
    pub(super) fn accepts_on_fast_path(&self, sender: &EnvelopeSender, body: &Body) -> bool {
        let is_gone = is_sender_removed_or_lost(&self.context.address_book(), &sender.identity);
        !is_gone && self.context.fencing().accepts_on_fast_path(&caller(sender), body)
    }

    /// Runs `message` through fencing, the check for stale or removed senders. Returns the messages that may now be
    /// delivered, including earlier buffered ones, in arrival order.
    pub(super) fn admit(&mut self, message: InboundMessage) -> Vec<InboundMessage> {
        // Messages about a restore from volume snapshots bypass fencing, because nodes restored from different times
        // would reject each other as stale copies. This is safe: these messages carry no votes or acknowledgements, and
        // do not advance the recorded versions of the peers' data directories.
        if matches!(
            message.body,
            Body::Request { request: Request::GetRestoreState(_), .. }
                | Body::Response { response: Response::RestoreState(_), .. }
        ) {
            return vec![message];
        }
        // While a restore from volume snapshots is pending, drop all other messages, even fencing handshakes. Until the
        // nodes agree on a restore plan, none of them may exit as a stale copy or be accepted as up to date.
        if self.context.status().lock_restore_state().plan_waiter.is_some() {
            return Vec::new();
        }
        let now = self.context.env.now();
        let from = message.sender.identity;
        let decision = self.step(now, &message);
        let name = || self.context.address_book().name_of(from.store);
        for reply in decision.replies {
            self.context.network.reply(&message.reply_path, reply);
        }
        if let Some(reason) = decision.new_ignore_reason {
            log::warn!(
                "this node ignores {}; {IGNORED_NODE_HELP}",
                fencing_errors::describe_ignored_store(&name(), reason)
            );
        }
        let mut deliverable = Vec::new();
        if decision.is_admitted {
            deliverable = self.held_messages.release(now, &from);
            // These messages were held during the handshake, so the sender's data directory version that each one
            // carries is not recorded yet. Run them through the fencing check again to record it.
            deliverable.retain(|held| self.step(now, held).disposition == MessageDisposition::Deliver);
            if !from.store.is_none() {
                self.resume_token_issuers.record_peer(TokenIssuer::new(from.node, from.incarnation));
            }
        }
        match decision.disposition {
            MessageDisposition::Deliver => deliverable.push(message),
            MessageDisposition::BufferUntilHandshake => self.held_messages.push(now, message),
            MessageDisposition::Drop => {}
            MessageDisposition::Exit(fence_reason) => {
                // Ignore a failed send: if the channel of fatal errors is full, the node is already exiting.
                let _ = self.context.fatal_error_sender.try_send(fencing_errors::fenced_error(
                    &self.context.config,
                    fence_reason,
                    &name(),
                ));
            }
        }
        deliverable
    }

    fn step(&self, now: Instant, message: &InboundMessage) -> FencingDecision {
        let own = self.context.identity.get();
        let status = caller_status(&self.context.address_book(), &own, &message.sender.identity);
        self.context.fencing().step(now, &caller(&message.sender), &status, &message.body)
    }
}

#[inline]
fn caller(sender: &EnvelopeSender) -> Caller {
    let Identity { node, store, incarnation, .. } = sender.identity;
    Caller { node, store, incarnation, durable_batch_count: sender.durable_batch_count }
}

fn caller_status(address_book: &AddressBook, own: &Identity, from: &Identity) -> SenderMembership {
    let has_address = address_book.stores.get(&from.store).is_some_and(|store| store.node == from.node);
    let is_member = address_book.members.iter().any(|member| member.node == from.node);
    // If this node has no store id yet, accept every sender as if it were in the address book. This node's data
    // directory may be a copy that was made before the node registered. Such a copy knows no peers, and it holds no
    // keys that could be lost.
    let is_listed = is_member || has_address && !address_book.unconfirmed.contains(&from.store) || own.store.is_none();
    // Never treat a sender without a cluster id as known, because it could belong to any cluster.
    let is_known_to_cluster = is_listed && !from.cluster.is_none();
    SenderMembership { is_removed_or_lost: is_sender_removed_or_lost(address_book, from), is_known_to_cluster }
}

fn is_sender_removed_or_lost(address_book: &AddressBook, from: &Identity) -> bool {
    planted!(AcceptRemovedStore, return false);
    match address_book.stores.get(&from.store) {
        Some(store) => store.node == from.node && store.state.is_lost_or_removed(),
        // Look the sender up by its node token. It has no store id if it runs on a copy of a data directory that was
        // made before the original node registered with Prophet.
        None => address_book.is_lost_or_removed(from.node),
    }
}

struct HeldMessage {
    message: InboundMessage,
    bytes: usize,
    arrived_at: Instant,
}

/// The messages whose senders have not completed the fencing handshake yet, in arrival order.
#[derive(Default)]
struct HeldMessages {
    queue: VecDeque<HeldMessage>,
    bytes: usize,
}

impl HeldMessages {
    fn push(&mut self, now: Instant, message: InboundMessage) {
        probe!(Fencing, "a message waits for the admission of its sender");
        let bytes = encoded_size_bytes(&message.body);
        self.bytes += bytes;
        self.queue.push_back(HeldMessage { message, bytes, arrived_at: now });
        // Drop the oldest held messages without replying to their senders. A rejection would tell a sender that its
        // request had no effect, but a duplicate of that request may still be delivered.
        while self.queue.len() > HELD_MESSAGES_MAX || self.bytes > HELD_MESSAGE_BYTES_MAX {
            self.bytes -= self.queue.pop_front().expect("a queue over its limit is not empty").bytes;
        }
    }

    /// Removes and returns the buffered messages from the `admitted` sender, whose fencing handshake has just
    /// completed. Also drops expired messages from any sender.
    fn release(&mut self, now: Instant, admitted: &Identity) -> Vec<InboundMessage> {
        let mut released = Vec::new();
        for held in std::mem::take(&mut self.queue) {
            let from = held.message.sender.identity;
            let is_fresh = now.since(held.arrived_at) <= HELD_MESSAGE_AGE_MAX;
            if is_fresh && (from.node, from.incarnation) != (admitted.node, admitted.incarnation) {
                self.queue.push_back(held);
                continue;
            }
            self.bytes -= held.bytes;
            if is_fresh {
                released.push(held.message);
            }
        }
        released
    }
}

#[cfg(test)]
mod tests {
    use matrixkv_base::{
        types::{ClusterId, Incarnation, NodeToken, StoreId},
        wire::StoreInfo,
    };

    use super::*;

    fn identity(id: u64) -> Identity {
        Identity { cluster: ClusterId(1), node: NodeToken(id), store: StoreId(id), incarnation: Incarnation(1) }
    }

    #[test]
    fn held_messages_are_limited() {
        let sender = EnvelopeSender { identity: identity(2), seq: 1, durable_batch_count: 0 };
        for (waited, released) in [(HELD_MESSAGE_AGE_MAX, HELD_MESSAGES_MAX), (HELD_MESSAGE_AGE_MAX * 2, 0)] {
            let mut held = HeldMessages::default();
            for _ in 0..2 * HELD_MESSAGES_MAX {
                let message = InboundMessage {
                    channel: Channel::Raft,
                    sender,
                    reply_path: ReplyPath::InboundConnection(1),
                    body: Body::RequestAddresses,
                };
                held.push(Instant::default(), message);
            }
            assert!(held.release(Instant::default(), &identity(3)).is_empty());
            assert_eq!(held.release(Instant::default() + waited, &identity(2)).len(), released);
            assert_eq!(held.bytes, 0);
        }
    }

    #[test]
    fn self_introduced_store_does_not_count_as_known() {
        let is_known =
            |address_book: &AddressBook, from| caller_status(address_book, &identity(1), &from).is_known_to_cluster;
        let store = StoreInfo { id: StoreId(2), node: NodeToken(2), ..StoreInfo::default() };
        let mut address_book = AddressBook::default();
        address_book.update_from_peer(vec![store.clone()]);
        assert!(!is_known(&address_book, identity(2)));
        assert!(!is_known(&address_book.persistent_part(), identity(2)), "nor after a restart");

        address_book.update_from_prophet(vec![store.clone()], Vec::new());
        assert!(is_known(&address_book, identity(2)));
        assert!(!is_known(&address_book, Identity { cluster: ClusterId::NONE, ..identity(2) }));

        // A peer announces the same store id with a different data directory, as a node from a copy of the cluster
        // would. `is_known` must still be false for that directory, since Prophet has not listed it.
        address_book.update_from_peer(vec![StoreInfo { node: NodeToken(3), incarnation: Incarnation(9), ..store }]);
        assert!(!is_known(&address_book, Identity { node: NodeToken(3), ..identity(2) }));
    }
}
