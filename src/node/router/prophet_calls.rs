//! Typed requests to Prophet's leader, made on behalf of a client.

use matrixkv_base::{
    config::ClusterSettings,
    types::{ShardId, User},
    wire::{OperatorInfo, ProphetReply, ProphetRequest, SchedulingDecision},
};

use super::Router;
use crate::error::{Cause, Error, prophet_unavailable};

/// The running and recently finished operators on Prophet's leader, and its recent decisions about stores.
pub struct OperatorReport {
    pub running_operators: Vec<OperatorInfo>,
    pub recently_finished: Vec<OperatorInfo>,
    pub recent_store_decisions: Vec<SchedulingDecision>,
    pub started_operator_count: u64,
}

impl Router {
    /// Sends a request to Prophet's leader.
    pub(crate) async fn send_to_prophet(&self, request: ProphetRequest) -> Result<ProphetReply, Error> {
        // Until a new cluster is replicated and accepts writes, refuse changes to users. Allow changes to settings and
        // operators, because the cluster may need them to become replicated.
        if request.changes_users() {
            self.require_writable()?;
        }
        check_reply(self.prophet.call(request).await?)
    }

    /// Sends `request` to Prophet's leader and extracts the result with `extract`, which returns `None` for a reply of
    /// the wrong type.
    async fn call_prophet<T>(
        &self,
        request: ProphetRequest,
        extract: fn(ProphetReply) -> Option<T>,
    ) -> Result<T, Error> {
        let reply = self.send_to_prophet(request).await?;
        extract(reply).ok_or_else(|| Error::unexpected_reply("a request to Prophet"))
    }

    /// Sends a command to Prophet's leader, and succeeds if it is accepted.
    pub(crate) async fn send_prophet_command(&self, request: ProphetRequest) -> Result<(), Error> {
        expect_accepted(self.send_to_prophet(request).await?)
    }

    /// Fetches the cluster's users from Prophet. The request names no known list, so Prophet does not respond with
    /// `None` (unchanged).
    pub(crate) async fn fetch_users(&self) -> Result<Option<Vec<User>>, Error> {
        let extract = |reply| if let ProphetReply::Users(users) = reply { Some(users) } else { None };
        self.call_prophet(ProphetRequest::Users { known: None }, extract).await
    }

    /// Fetches the version of Prophet's current policy (its users and settings). That policy includes all changes
    /// committed before this call.
    pub(crate) async fn fetch_policy_version(&self) -> Result<u64, Error> {
        let extract = |reply| if let ProphetReply::Policy(Some(policy)) = reply { Some(policy.version) } else { None };
        self.call_prophet(ProphetRequest::Policy { known: 0 }, extract).await
    }

    pub(crate) async fn fetch_settings(&self) -> Result<ClusterSettings, Error> {
        let extract = |reply| if let ProphetReply::Settings(settings) = reply { Some(*settings) } else { None };
        self.call_prophet(ProphetRequest::Settings, extract).await
    }

    pub(crate) async fn fetch_operators(&self) -> Result<OperatorReport, Error> {
        let extract = |reply| {
            let ProphetReply::Operators { running, recent, decisions, total } = reply else { return None };
            Some(OperatorReport {
                running_operators: running,
                recently_finished: recent,
                recent_store_decisions: decisions,
                started_operator_count: total,
            })
        };
        self.call_prophet(ProphetRequest::Operators, extract).await
    }

    pub(crate) async fn explain_shard_scheduling(&self, shard: ShardId) -> Result<Vec<String>, Error> {
        let extract = |reply| if let ProphetReply::ShardExplanation(reasons) = reply { Some(reasons) } else { None };
        self.call_prophet(ProphetRequest::ExplainScheduling(shard), extract).await
    }
}

/// Converts a refusal or an unknown outcome into an [`Error`], and passes other replies through.
pub(super) fn check_reply(reply: ProphetReply) -> Result<ProphetReply, Error> {
    match reply {
        ProphetReply::Refused(reason) | ProphetReply::RefusedWithCause(_, reason) => Err(Error::invalid(reason)),
        ProphetReply::OutcomeUnknown(reason) => Err(Error::unknown_outcome(
            Cause::ProphetUnavailable,
            format!("{reason}: the command may have been applied"),
        )),
        ProphetReply::RetryLater(reason) => Err(prophet_unavailable(reason)),
        reply => Ok(reply),
    }
}

/// Succeeds if Prophet accepted a command. Any other reply is an error with an unknown outcome.
pub(super) fn expect_accepted(reply: ProphetReply) -> Result<(), Error> {
    if matches!(reply, ProphetReply::Accepted) {
        Ok(())
    } else {
        Err(Error::unexpected_reply("a command to Prophet").with_unknown_outcome())
    }
}
