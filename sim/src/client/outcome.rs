//! The outcome of a request in any protocol, and the checks that apply to every request.

use std::{fmt, time::Duration};

use matrixkv::{
    client::{Failure, http::RequestError},
    env::{Platform, within},
};

use super::Client;
use crate::{
    check::{Invariant, reads::Write},
    cluster::Cluster,
    history,
    knobs::Clients,
    record::{DONE, REFUSED, UNKNOWN},
};

/// The result of a request that took effect, or the reason why there is none.
pub type Outcome<T> = Result<T, Error>;

/// The reason why a request has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The request had no effect, for a reason that the client specified, such as a condition that does not hold.
    Unmet,
    /// The request had no effect, because the cluster could not serve it.
    Refused(String),
    /// The request may have taken effect, or may still do so.
    Unknown(String),
    /// The client hung up on purpose, so the request may have taken effect.
    Abandoned,
    /// A correct server never gives this response to this request.
    Invalid(String),
}

impl Error {
    pub fn invalid(response: impl ToString) -> Error {
        Error::Invalid(response.to_string())
    }

    /// Turns an unknown outcome into a refusal. Use it for a request that cannot have had an effect, because it only
    /// reads or was never sent.
    pub fn without_effect(self) -> Error {
        if let Error::Unknown(why) = self { Error::Refused(why) } else { self }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Error::Unmet => "the condition does not hold",
            Error::Abandoned => "the client has hung up",
            Error::Refused(why) | Error::Unknown(why) | Error::Invalid(why) => why,
        })
    }
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Error {
        match error {
            RequestError::NotSent(_) => Error::Refused(error.to_string()),
            RequestError::Lost(_) => Error::Unknown(error.to_string()),
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        match failure {
            Failure::NotNow(why) | Failure::Unauthenticated(why) => Error::Refused(why),
            Failure::Unknown(why) => Error::Unknown(why),
            Failure::Invalid(why) | Failure::Denied(why) => Error::Invalid(why),
        }
    }
}

/// Converts an outcome into the checkers' terms: done, failed or unknown.
pub fn effect<T>(outcome: &Outcome<T>) -> history::Outcome {
    match outcome {
        Ok(_) => history::Outcome::Done,
        Err(Error::Unmet | Error::Refused(_)) => history::Outcome::Failed,
        Err(Error::Unknown(_) | Error::Abandoned | Error::Invalid(_)) => history::Outcome::Unknown,
    }
}

/// Returns whether the cluster failed to serve the request.
pub fn has_failed<T>(outcome: &Outcome<T>) -> bool {
    matches!(outcome, Err(Error::Refused(_) | Error::Unknown(_) | Error::Invalid(_)))
}

/// Awaits `request`, and returns an unknown outcome if it takes longer than `timeout`.
pub async fn in_time<T>(env: &Platform, timeout: Duration, request: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    within(env, timeout, request).await.unwrap_or_else(|| Err(Error::Unknown("no response in time".into())))
}

/// Awaits `request`, and abandons it after `timeout`, if one is given.
pub async fn abandon_after<T>(
    env: &Platform,
    timeout: Option<Duration>,
    request: impl Future<Output = Outcome<T>>,
) -> Outcome<T> {
    match timeout {
        Some(timeout) => within(env, timeout, request).await.unwrap_or(Err(Error::Abandoned)),
        None => request.await,
    }
}

impl<G: Cluster> Client<G> {
    /// Adds a request's outcome to the run's operation counters.
    pub fn count<T>(&self, outcome: &Outcome<T>) {
        let counter = match outcome {
            Ok(_) | Err(Error::Unmet) => DONE,
            Err(Error::Refused(_)) => REFUSED,
            Err(_) => UNKNOWN,
        };
        self.cluster.record().count(counter, 1);
    }

    /// Adds a request's outcome to the counters of `group`, such as `commands done`.
    pub fn count_for<T>(&self, group: Clients, outcome: &Outcome<T>) {
        let name = match outcome {
            Ok(_) => "done",
            Err(Error::Unmet) => "unmet",
            Err(Error::Refused(_)) => "refused",
            Err(Error::Abandoned) => "abandoned",
            Err(Error::Unknown(_) | Error::Invalid(_)) => "unknown",
        };
        self.cluster.record().count(&format!("{group} {name}"), 1);
    }

    /// Reports a violation if `node` has given an invalid response to `request`.
    pub fn require_valid<T>(&self, node: usize, outcome: &Outcome<T>, request: impl Fn() -> String) {
        if let Err(Error::Invalid(response)) = outcome {
            let message = format!("node{node} responds to {} with {response}", request());
            self.cluster.record().violation(Invariant::Answer, self.now(), message);
        }
    }

    /// Like [`Self::require_valid`], but also reports a violation if the request failed although the node is up and the
    /// cluster has been calm since the request was `sent`. A trial's calm cluster must serve every request.
    pub fn require_served<T>(&self, node: usize, sent: Duration, outcome: &Outcome<T>, request: impl Fn() -> String) {
        let (verb, why) = match outcome {
            Err(Error::Refused(why)) => ("refuses", why),
            Err(Error::Unknown(why)) => ("does not know the outcome of", why),
            _ => return self.require_valid(node, outcome, request),
        };
        let record = self.cluster.record();
        if record.observer.model().is_calm_since(sent) && self.cluster.nodes_up().contains(&node) {
            let message = format!("the cluster is fully replicated and calm, and node{node} {verb} {}", request());
            record.violation(Invariant::Converged, self.now(), format!("{message}: {why}"));
        }
    }

    /// Records a write of a unique value, so that the sequential model checks that it is applied as many times as its
    /// outcome allows.
    pub fn note_write<T>(&self, key: &str, value: &str, outcome: &Outcome<T>) {
        let write = Write::new(key.as_bytes(), value.as_bytes(), effect(outcome), self.now());
        self.cluster.record().observer.requests().note_write(write);
    }
}
