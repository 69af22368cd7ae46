//! A turn with the client for programs in Rust, [`matrixkv::client::Client`].

use std::{fmt::Debug, sync::Arc, time::Duration};

use matrixkv::{
    client::{Client, Failure},
    wire::When,
};

use super::{
    http::page_claims,
    turn::{End, Ended, Keys, Lane, Program},
};
use crate::{
    check::model::{Action, Claim, Guard, Ttl},
    cluster::Cluster,
    show,
};

impl<G: Cluster> Lane<G> {
    pub async fn run_program(&mut self, keys: &Keys) {
        let client = self.program();
        let slot = self.draw_slot();
        let (key, value, when) = (&keys[slot].name, self.draw_value(), self.draw_condition(&keys[slot]));
        let (asked, shown) = (self.now(), show::bytes(&value));
        let done = |is_done: &bool| vec![Claim::Done(*is_done)];
        let (action, (ended, end)) = match self.rng.below(8) {
            0 => {
                let result = client.scan(key, 2).await;
                let (ended, end) = self.read_result(asked, "scan".into(), result, |page| {
                    page_claims(keys, key, &page.rows, page.next.clone())
                });
                return self.finish_listing(&ended, end);
            }
            1 | 2 => {
                let result = client.get(key).await;
                let end = self.read_result(asked, "get".into(), result, |found| {
                    let (value, version) = found.clone().map(|found| (found.value, found.version)).unzip();
                    Some(vec![Claim::Found(value), Claim::Version(version)])
                });
                (Action::Read, end)
            }
            3 => {
                let lifetime = self.draw_lifetime(Duration::from_millis(1));
                let result = client.set_for(key, &value, lifetime).await;
                let end =
                    self.read_result(asked, format!("set_for {shown} {lifetime:?}"), result, |()| Some(Vec::new()));
                (Action::Put(value, When::Always, Ttl::For(lifetime)), end)
            }
            4 | 5 => {
                let result = match when {
                    When::Always => client.delete(key).await.map(|()| true),
                    _ => client.delete_if(key, when).await,
                };
                (
                    Action::Remove(when),
                    self.read_result(asked, format!("delete_if {when:?}"), result, |is| Some(done(is))),
                )
            }
            _ => {
                let result = match when {
                    When::Always => client.set(key, &value).await.map(|()| true),
                    _ => client.set_if(key, &value, when).await,
                };
                let end = self.read_result(asked, format!("set_if {shown} {when:?}"), result, |is| Some(done(is)));
                (Action::Put(value, when, Ttl::Forever), end)
            }
        };
        self.finish(slot, &ended, Guard::None, action, end);
    }

    /// The client of an earlier turn, unless its connections may be broken. A new one asks this turn's node first.
    fn program(&mut self) -> Arc<Client<G::Env>> {
        let kept = self.program.take().filter(|Program(_, used)| !self.client.may_be_broken(*used));
        let client = kept.map(|Program(client, _)| client).unwrap_or_else(|| {
            let (cluster, nodes) = (&self.client.cluster, self.client.cluster.knobs().nodes);
            let addresses = (0..nodes).map(|step| cluster.client_address((self.node + step) % nodes));
            Arc::new(Client::with_env(self.client.env.clone(), addresses))
        });
        self.program = Some(Program(client.clone(), self.now()));
        client
    }

    fn read_result<R: Debug, T>(
        &self,
        asked: Duration,
        request: String,
        result: Result<R, Failure>,
        read: impl FnOnce(&R) -> Option<T>,
    ) -> (Ended, End<T>) {
        let end = match &result {
            Ok(answer) => read(answer).map_or(End::Wrong, End::Done),
            Err(Failure::NotNow(_) | Failure::Unauthenticated(_)) => End::Refused,
            Err(Failure::Unknown(_)) => End::Unknown,
            Err(Failure::Invalid(_) | Failure::Denied(_)) => End::Wrong,
        };
        let answer: String = format!("{result:?}").chars().take(300).collect();
        (Ended { asked, answered: self.now(), words: format!("the Rust client's {request} -> {answer}") }, end)
    }
}
