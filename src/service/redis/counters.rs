//! Pipelined commands on one counter, which share a commit. One after the other, each would wait for a sync of its own.
//!
//! Invariant: each command has the reply and the event that it would have alone
//! (test `pipelined_counters_share_their_commits`).

use super::{
    batch::{Batch, Halt, Held},
    draft::{OnKeys, check_parts},
    on_key::{ExpireIf, OnKey},
    slot::Expiry,
};
use crate::{
    env::Env,
    error::{Cause, Error},
    probe::probe,
};

/// Whether the command may share its commit with others on its key. A rate limiter follows each `INCR` with an `EXPIRE`.
pub(super) fn may_share((keys, _): &OnKeys) -> bool {
    matches!(keys[..], [(_, OnKey::Add(_) | OnKey::Expire(Expiry::Millis(_), ExpireIf::Always))])
}

impl<E: Env> Batch<E> {
    /// Runs commands on one key in their order, and gives the results of the first ones, at least one. The others have
    /// not happened. If there are several, they [`may_share`].
    pub async fn on_one_key(&self, commands: &[&OnKeys]) -> Vec<Result<Held, Halt>> {
        if commands.len() > 1 {
            match Box::pin(self.in_one_commit(commands)).await.map_err(Halt::into_failure) {
                Ok(done) if !done.is_empty() => return done.into_iter().map(Ok).collect(),
                Err(failure) if !failure.is(Cause::Invalid) => {
                    return commands.iter().map(|_| Err(Halt::Failed(failure.clone()))).collect();
                }
                // The first command has met a lock, or a value that it cannot change. It waits or fails alone.
                _ => {}
            }
        }
        vec![self.on_keys(commands[0]).await]
    }

    /// The replies of the first commands. The others have not happened.
    async fn in_one_commit(&self, commands: &[&OnKeys]) -> Result<Vec<Held>, Halt> {
        let (key, _) = &commands[0].0[0];
        self.front.caller().demand_key(key, false)?;
        check_parts(&commands[0].0, &self.front.limits).map_err(Error::invalid)?;
        let on_key = || commands.iter().map(|(keys, _)| &keys[0].1);
        let clock = self.clock();
        let steps = Vec::from_iter(on_key().map_while(|command| command.step(key, clock)));
        let _in_flight = self.admit("set").await?;
        let results = self.in_time(false, self.front.write_each(key, steps)).await?;
        probe!(Transactions, results.len() > 1, "pipelined commands on one counter share a commit");
        Ok(on_key().zip(results).map(|(command, result)| command.step_reply(Some(result)).into()).collect())
    }
}
