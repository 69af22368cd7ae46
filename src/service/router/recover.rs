//! Recovery of Prophet's group after most of its members were lost for good.

use std::time::Duration;

use futures_util::future::{join_all, join3};

use super::{Failure, Router, census::Census, lock};
use crate::{
    env::{Channel, Env},
    types::StoreId,
    wire::{MemberInfo, ProphetReply, ProphetRequest, Request, Response},
};

/// The time for a member to answer.
const PATIENCE: Duration = Duration::from_secs(2);

impl<E: Env> Router<E> {
    /// If Prophet has no leader, and most of its members are on the nodes `lost`, the one with the longest log of the
    /// others goes on alone, with the knowledge of all nodes that are left.
    pub async fn recover_prophet(&self, lost: &[String]) -> Result<(), Failure> {
        self.recover_prophet_without(lost, None).await
    }

    /// As [`Self::recover_prophet`], and only the data folders of these `stores` are lost. A node may have joined with
    /// an empty folder since an earlier try, and a member that is cut off from it must not go on alone once more.
    pub async fn recover_prophet_without(&self, lost: &[String], stores: Option<&[StoreId]>) -> Result<(), Failure> {
        // One silent node after the other would take longer than `matrixkv ctl` waits for the answer.
        let (settings, census, answers) =
            join3(self.prophet.ask(ProphetRequest::Settings), self.census(), self.check_lost(lost)).await;
        if settings.is_ok() {
            return Ok(());
        }
        answers?;
        let census = census?;
        if let Some(store) = census.iter().flat_map(Census::silent).find(|store| !lost.contains(&store.name)) {
            let why = format!("{} does not answer; start it, or give it up as well", store.full_name());
            return Err(Failure::NotNow(format!("Prophet has no leader. {why}")));
        }
        if let Some(name) = census.as_ref().zip(stores).and_then(|(census, stores)| census.returned(lost, stores)) {
            return Err(Failure::NotNow(format!(
                "Prophet has no leader. {name} is a member with a folder that is not lost"
            )));
        }
        let members = census.as_ref().map(|census| census.members().cloned().collect());
        let mut left = members.unwrap_or_else(|| lock(&self.address_book).members.clone());
        left.retain(|member| !lost.contains(&member.name));
        let mut longest = None;
        for member in &left {
            let why = match self.ask_member(member, ProphetRequest::LogEnd).await {
                Ok(ProphetReply::LogEnd(end)) => {
                    if longest.is_none_or(|(longest, _)| longest < end) {
                        longest = Some((end, member));
                    }
                    continue;
                }
                Ok(ProphetReply::Later(why)) => why,
                // It was removed from Prophet, and its node is a store only.
                Ok(_) if census.as_ref().is_some_and(|census| census.has_answered(member.node)) => continue,
                Ok(_) => "it is no member of Prophet yet".into(),
                Err(()) => "it does not answer; start it, or give it up as well".into(),
            };
            return Err(Failure::NotNow(format!("Prophet has no leader. {}: {why}", member.name)));
        }
        let Some((_, survivor)) = longest else {
            return Err(Failure::Invalid(
                "no member of Prophet would be left, and without one nothing can go on".into(),
            ));
        };
        let request = match census {
            Some(census) => {
                ProphetRequest::CatchUpAndGoOn { lost: lost.to_vec(), knowledge: Box::new(census.knowledge) }
            }
            None => ProphetRequest::GoOnAlone(lost.to_vec()),
        };
        match self.ask_member(survivor, request).await {
            Ok(ProphetReply::Accepted) => Ok(()),
            Ok(ProphetReply::Later(why)) => Err(Failure::NotNow(format!("{}: {why}", survivor.name))),
            _ => Err(Failure::NotNow(format!("{} still applies its log", survivor.name))),
        }
    }

    /// No member may answer on the nodes `lost`.
    async fn check_lost(&self, lost: &[String]) -> Result<(), Failure> {
        let mut gone = lock(&self.address_book).members.clone();
        gone.retain(|member| lost.contains(&member.name));
        let answers = join_all(gone.iter().map(|member| self.ask_member(member, ProphetRequest::LogEnd))).await;
        // A node that lost its folder answers too, and is no member yet.
        let lives = |(_, answer): &(_, _)| matches!(answer, Ok(ProphetReply::LogEnd(_) | ProphetReply::Later(_)));
        match gone.iter().zip(answers).find(lives) {
            Some((member, _)) => Err(Failure::Invalid(format!("{} answers, so it is not lost", member.name))),
            None => Ok(()),
        }
    }

    async fn ask_member(&self, member: &MemberInfo, request: ProphetRequest) -> Result<ProphetReply, ()> {
        match self.rpc.call(Channel::Prophet, &member.rpc_address, Request::Prophet(request), PATIENCE).await {
            Ok(Response::Prophet(reply)) => Ok(reply),
            _ => Err(()),
        }
    }
}
