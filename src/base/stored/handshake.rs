//! The encoding of the fencing handshake. Its messages are sent back over the existing connection, so they need no
//! address. Most are encoded as responses with reserved call ids, which no real call uses.

use crate::{
    types::{CallId, DataDirVersion, NodeToken},
    wire::{Body, Request, Response},
};

/// The bit that distinguishes the call id of a handshake challenge ([`challenge_call_id`]) from those of real RPCs,
/// which a node numbers from 1.
const CHALLENGE_CALL_ID_BIT: u64 = 1 << 63;
/// The reserved call id that marks a response as a [`HandshakeMessage::ChallengeResponse`].
const CHALLENGE_RESPONSE_CALL_ID: CallId = CallId(u64::MAX);
/// The reserved call id that marks a response as a [`HandshakeMessage::RequestChallenge`].
const REQUEST_CHALLENGE_CALL_ID: CallId = CallId(u64::MAX - 1);

/// A message of the fencing handshake, in which a node proves that its data directory is not a stale copy.
#[derive(Clone, Copy)]
pub enum HandshakeMessage {
    /// The sender requests a [`Self::Challenge`], to be sent as the response to this call.
    RequestChallenge(CallId),
    /// Asks the receiver to prove that its data directory contains `version`.
    Challenge {
        /// The latest version of the receiver's data directory that the sender has seen, if any.
        version: Option<DataDirVersion>,
        /// Whether this challenge is the response to a pending RPC of the receiver. If so, the receiver passes it to
        /// that call even before the handshake is complete.
        is_awaited: bool,
    },
    /// Tells the receiver that its store was removed from the cluster or declared lost. Sent instead of a `Challenge`,
    /// which would ask it to prove that its data directory is not a stale copy.
    StoreRemoved,
    /// The reply to a [`Self::Challenge`], which echoes the challenge's `version`. It confirms that the sender's data
    /// directory has reached that version, and so is not a stale copy.
    ChallengeResponse(Option<DataDirVersion>),
    /// A handshake message meant for another data directory that previously had this node's address.
    WrongRecipient,
}

impl HandshakeMessage {
    /// Decodes a handshake message from `body`. Returns `None` for an ordinary message.
    #[inline]
    pub fn decode_from_body(body: &Body, from: NodeToken, to: NodeToken) -> Option<HandshakeMessage> {
        let is_stray = |call: CallId| call.0 >= CHALLENGE_CALL_ID_BIT && call != challenge_call_id(to);
        Some(match *body {
            Body::Request { call, request: Request::GetDataDirVersion } => HandshakeMessage::RequestChallenge(call),
            Body::Response { call, response: Response::DataDirVersion(version) } => match call {
                REQUEST_CHALLENGE_CALL_ID => HandshakeMessage::RequestChallenge(challenge_call_id(from)),
                CHALLENGE_RESPONSE_CALL_ID => HandshakeMessage::ChallengeResponse(version),
                _ if is_stray(call) => HandshakeMessage::WrongRecipient,
                _ => HandshakeMessage::Challenge { version, is_awaited: call.0 < CHALLENGE_CALL_ID_BIT },
            },
            Body::Response { call, response: Response::RequesterDeclaredLost } if is_stray(call) => {
                HandshakeMessage::WrongRecipient
            }
            Body::Response { response: Response::RequesterDeclaredLost, .. } => HandshakeMessage::StoreRemoved,
            _ => return None,
        })
    }
}

/// Returns the call id for a handshake challenge to the data directory `node`. The id encodes `node`, so that a
/// receiver can tell whether the challenge was meant for it: the node at the dialed address may have restarted with a
/// new directory.
pub fn challenge_call_id(node: NodeToken) -> CallId {
    // Clear the two highest bits of the node token, so that the resulting call id never equals the reserved ids
    // `CHALLENGE_RESPONSE_CALL_ID` or `REQUEST_CHALLENGE_CALL_ID`.
    CallId(CHALLENGE_CALL_ID_BIT | (node.0 & (u64::MAX >> 2)))
}

/// Builds the fencing handshake message that asks the receiver for a challenge. By answering the challenge, the sender
/// proves that its data directory is not a stale copy.
pub fn ask_for_challenge() -> Body {
    Body::Response { call: REQUEST_CHALLENGE_CALL_ID, response: Response::DataDirVersion(None) }
}

/// Builds the reply to a fencing challenge, in which a peer checks that the sender's data directory is not a stale
/// copy. The reply confirms that the directory contains `version`.
pub fn challenge_response(version: DataDirVersion) -> Body {
    Body::Response { call: CHALLENGE_RESPONSE_CALL_ID, response: Response::DataDirVersion(Some(version)) }
}
