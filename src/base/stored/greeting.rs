//! The messages of admission. They go back over the connection that is there, so they need no address. Most are
//! encoded as responses to calls that nobody makes, which builds without admission drop silently.

use crate::{
    types::{CallId, FolderVersion, NodeToken},
    wire::{Body, Request, Response},
};

/// Marks the call of a challenge, see [`challenge_of`]. A node numbers its real calls from 1.
const CHALLENGE_BIT: u64 = 1 << 63;
const PROOF: CallId = CallId(u64::MAX);
const CHALLENGE_ME: CallId = CallId(u64::MAX - 1);

/// A message of admission.
#[derive(Clone, Copy)]
pub enum Greeting {
    /// The sender wants to be challenged, in a response to this call.
    ChallengeMe(CallId),
    /// The last version of the receiver's folder that the sender remembers.
    Challenge {
        /// `None` if it remembers none.
        version: Option<FolderVersion>,
        /// Whether a call of the receiver waits for it.
        is_awaited: bool,
    },
    /// In place of a challenge: the receiver's store is gone.
    GivenUp,
    /// The sender's folder holds this version.
    Proof(Option<FolderVersion>),
    /// It is about another folder that had this node's address.
    Stray,
}

impl Greeting {
    /// `None` for an ordinary message.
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

/// The call of a challenge names the folder that is meant. A reply over a dialled connection goes to whoever has that
/// address by now, which may be a new folder of the same node.
pub fn challenge_of(node: NodeToken) -> CallId {
    // Without its two highest bits a token never gives one of the other two calls.
    CallId(CHALLENGE_BIT | (node.0 & (u64::MAX >> 2)))
}

/// Asks the receiver for a challenge.
pub fn challenge_me() -> Body {
    Body::Response { call: CHALLENGE_ME, response: Response::LastVersion(None) }
}

/// Tells the receiver that the sender's folder holds `version`.
pub fn proof(version: FolderVersion) -> Body {
    Body::Response { call: PROOF, response: Response::LastVersion(Some(version)) }
}
