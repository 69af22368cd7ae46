//! The requests to Prophet's leader that stand for a request of a client, each with the type of its reply.

use super::Router;
use crate::{
    client::Failure,
    config::ClusterSettings,
    env::Env,
    types::{ShardId, User},
    wire::{Decision, OperatorInfo, ProphetReply, ProphetRequest},
};

/// The operators that Prophet's leader knows.
pub(crate) struct KnownOperators {
    pub running: Vec<OperatorInfo>,
    pub recent: Vec<OperatorInfo>,
    pub decisions: Vec<Decision>,
    pub total: u64,
}

impl<E: Env> Router<E> {
    /// Sends a request to Prophet's leader.
    pub(crate) async fn send_to_prophet(&self, request: ProphetRequest) -> Result<ProphetReply, Failure> {
        // Settings and operators pass: the cluster may need them to become replicated.
        if matches!(request, ProphetRequest::PutUser(_) | ProphetRequest::RemoveUser(_)) {
            self.demand_writable()?;
        }
        match self.prophet.ask(request).await {
            Ok(ProphetReply::Refused(why)) => Err(Failure::Invalid(why)),
            Ok(ProphetReply::Unknown(why)) => Err(Failure::Unknown(format!("{why}: it may have been decided"))),
            Ok(ProphetReply::Later(why)) | Err(why) => Err(Failure::NotNow(why)),
            Ok(reply) => Ok(reply),
        }
    }

    /// As [`Self::send_to_prophet`]. `pick` takes the content out of a reply that fits the request.
    async fn call_prophet<T>(
        &self,
        request: ProphetRequest,
        pick: fn(ProphetReply) -> Option<T>,
    ) -> Result<T, Failure> {
        let reply = self.send_to_prophet(request).await?;
        pick(reply).ok_or_else(|| Failure::NotNow("Prophet sent a reply of an unexpected type".into()))
    }

    /// Sends a request that Prophet accepts or refuses.
    pub(crate) async fn command_prophet(&self, request: ProphetRequest) -> Result<(), Failure> {
        self.call_prophet(request, |reply| matches!(reply, ProphetReply::Accepted).then_some(())).await
    }

    /// The users of the cluster.
    pub(crate) async fn users(&self) -> Result<Option<Vec<User>>, Failure> {
        let pick = |reply| if let ProphetReply::Users(users) = reply { Some(users) } else { None };
        self.call_prophet(ProphetRequest::Users { known: None }, pick).await
    }

    pub(crate) async fn settings(&self) -> Result<ClusterSettings, Failure> {
        let pick = |reply| if let ProphetReply::Settings(settings) = reply { Some(*settings) } else { None };
        self.call_prophet(ProphetRequest::Settings, pick).await
    }

    pub(crate) async fn operators(&self) -> Result<KnownOperators, Failure> {
        let pick = |reply| {
            let ProphetReply::Operators { running, recent, decisions, total } = reply else { return None };
            Some(KnownOperators { running, recent, decisions, total })
        };
        self.call_prophet(ProphetRequest::Operators, pick).await
    }

    pub(crate) async fn explain(&self, shard: ShardId) -> Result<Vec<String>, Failure> {
        let pick = |reply| if let ProphetReply::Explained(reasons) = reply { Some(reasons) } else { None };
        self.call_prophet(ProphetRequest::Explain(shard), pick).await
    }
}
