//! The name of a request between a store and its node.

/// Names the sender of a request, whom `node::driver::mailbox` knows. A raft group knows the request by a token, and
/// `store::requests::waiting` finds the ticket for it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct Ticket(pub u64);
