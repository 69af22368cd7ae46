//! The id by which a store and its node refer to a pending request.

/// Identifies a pending request, so that `node::driver::mailbox` can route the response to its sender. Raft groups
/// identify the request by a token instead, which `store::requests::waiting` maps to the ticket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct Ticket(pub u64);
