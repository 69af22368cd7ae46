//! The error with which the state machines refuse an action.

/// The reason why an action is refused, as a message for the administrator. The action has not taken effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Rejection(pub String);

impl From<&str> for Rejection {
    fn from(reason: &str) -> Rejection {
        Rejection(reason.into())
    }
}
