//! The encoding of the fencing handshake. Its messages are sent back over the existing connection, so they need no
//! address. Most are encoded as responses with reserved call ids, which no real call uses.

use crate::{
    types::{CallId, FolderVersion, NodeToken},
    wire::{Body, Request, Response},
};

/// The bit that marks the call id of a challenge; see [`challenge_of`]. A node numbers its real calls from 1.
const CHALLENGE_BIT: u64 = 1 << 63;
const PROOF: CallId = CallId(u64::MAX);
const CHALLENGE_ME: CallId = CallId(u64::MAX - 1);

/// A message of the fencing handshake, in which a node proves that its data directory is not a stale copy.
#[derive(Clone, Copy)]
pub enum Greeting {
    /// The sender requests a challenge, to be sent as the response to this call.
    ChallengeMe(CallId),
    /// Challenges the receiver with the latest version of its data directory that the sender remembers.
    Challenge {
        /// The remembered version of the receiver's data directory, or `None` if the sender has none.
        version: Option<FolderVersion>,
        /// Whether the receiver has a pending call that waits for this challenge.
        is_awaited: bool,
    },
    /// Sent instead of a challenge if the receiver's store was removed from the cluster or abandoned.
    GivenUp,
    /// The reply to a challenge: the sender's data directory contains this version.
    Proof(Option<FolderVersion>),
    /// A handshake message meant for another data directory that previously had this node's address.
    Stray,
}

impl Greeting {
    /// Decodes a handshake message from `body`. Returns `None` for an ordinary message.
    #[inline]
    pub fn read(body: &Body, from: NodeToken, to: NodeToken) -> Option<Greeting> {
        let is_stray = |call: CallId| call.0 >= CHALLENGE_BIT && call != challenge_of(to);
        Some(match *body {
            Body::Request { call, request: Request::LastVersion } => Greeting::ChallengeMe(call),
            Body::Response { call, response: Response::LastVersion(version) } => match call {
                CHALLENGE_ME => Greeting::ChallengeMe(challenge_of(from)),
                PROOF => Greeting::Proof(version),
                _ if is_stray(call) => Greeting::Stray,
                _ => Greeting::Challenge { version, is_awaited: call.0 < CHALLENGE_BIT },
            },
            Body::Response { call, response: Response::GivenUp } if is_stray(call) => Greeting::Stray,
            Body::Response { response: Response::GivenUp, .. } => Greeting::GivenUp,
            _ => return None,
        })
    }
}

/// Returns the call id for a challenge to `node`. The id identifies the intended data directory, because a reply over a
/// dialed connection reaches whoever has the address by then, which may be the same node with a new directory.
pub fn challenge_of(node: NodeToken) -> CallId {
    // Clear the token's two highest bits, so that the id never collides with `PROOF` or `CHALLENGE_ME`.
    CallId(CHALLENGE_BIT | (node.0 & (u64::MAX >> 2)))
}

/// Builds the message that requests a challenge from the receiver.
pub fn challenge_me() -> Body {
    Body::Response { call: CHALLENGE_ME, response: Response::LastVersion(None) }
}

/// Builds the reply to a challenge, which confirms that the sender's data directory contains `version`.
pub fn proof(version: FolderVersion) -> Body {
    Body::Response { call: PROOF, response: Response::LastVersion(Some(version)) }
}
