//! Recovery of Prophet's group after most of its members were lost for good.

use std::time::Duration;

use futures_util::future::join_all;

use super::{Failure, Router, lock};
use crate::{
    env::{Channel, Env},
    wire::{MemberInfo, ProphetReply, ProphetRequest, Request, Response},
};

/// The time for a member to answer.
const PATIENCE: Duration = Duration::from_secs(2);

impl<E: Env> Router<E> {
    /// If Prophet has no leader, and most of its members are on the nodes `lost`, the one with the longest log of the
    /// others goes on alone.
    pub async fn recover_prophet(&self, lost: &[String]) -> Result<(), Failure> {
        if self.prophet.ask(ProphetRequest::Settings).await.is_ok() {
            return Ok(());
        }
        let members = lock(&self.address_book).members.clone();
        let (gone, left): (Vec<_>, Vec<_>) = members.into_iter().partition(|member| lost.contains(&member.name));
        // One silent member after the other would take longer than `matrixkv ctl` waits for the answer.
        let answers = join_all(gone.iter().map(|member| self.ask_member(member, ProphetRequest::LogEnd))).await;
        for (member, answer) in gone.iter().zip(answers) {
            // A node that lost its folder answers too, and is no member yet.
            if matches!(answer, Ok(ProphetReply::LogEnd(_) | ProphetReply::Later(_))) {
                return Err(Failure::Invalid(format!("{} answers, so it is not lost", member.name)));
            }
        }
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
        match self.ask_member(survivor, ProphetRequest::GoOnAlone(lost.to_vec())).await {
            Ok(ProphetReply::Accepted) => Ok(()),
            Ok(ProphetReply::Later(why)) => Err(Failure::NotNow(format!("{}: {why}", survivor.name))),
            _ => Err(Failure::NotNow(format!("{} still applies its log", survivor.name))),
        }
    }

    async fn ask_member(&self, member: &MemberInfo, request: ProphetRequest) -> Result<ProphetReply, ()> {
        match self.rpc.call(Channel::Prophet, &member.rpc_address, Request::Prophet(request), PATIENCE).await {
            Ok(Response::Prophet(reply)) => Ok(reply),
            _ => Err(()),
        }
    }
}
