//! A turn with the client for programs in Rust, [`matrixkv::client::Client`].

use std::{fmt::Debug, sync::Arc, time::Duration};

use matrixkv::{
    client::{Client, Failure},
    env::Platform,
    wire::When,
};

use super::{
    http::page_claims,
    turn::{End, Ended, Keys, Lane, Program},
};
use crate::{
    check::model::{Action, Claim, Guard, Ttl},
    cluster::Cluster,
    knobs::pick,
    show,
};

/// The periods in which a client retries.
const PERIODS: [Duration; 3] = [Duration::from_millis(300), Duration::from_secs(2), Duration::from_secs(10)];

impl<G: Cluster> Lane<G> {
    pub async fn run_program(&mut self, keys: &Keys) {
        let (client, has_retries) = self.program();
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
                let ttl = self.draw_ttl_length(Duration::from_millis(1));
                let result = client.set_for(key, &value, ttl).await;
                let end = self.read_result(asked, format!("set_for {shown} {ttl:?}"), result, |()| Some(Vec::new()));
                (Action::Put(value, When::Always, Ttl::For(ttl)), end)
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
        self.turn.new_id = (has_retries && action != Action::Read).then_some(slot);
        // However many copies the client has sent, the model allows one effect.
        self.finish(slot, &ended, Guard::None, action, end);
    }

    /// The client of an earlier turn, unless its connections may be broken, and whether it retries.
    fn program(&mut self) -> (Arc<Client<Platform>>, bool) {
        let kept = self.program.take().filter(|program| !self.client.may_be_broken(program.used));
        let Program { client, has_retries, .. } = kept.unwrap_or_else(|| self.draw_program());
        self.program = Some(Program { client: client.clone(), has_retries, used: self.now() });
        (client, has_retries)
    }

    /// A new client, which asks this turn's node first.
    fn draw_program(&mut self) -> Program {
        let cluster = &self.client.cluster;
        let nodes = cluster.knobs().nodes;
        let addresses = (0..nodes).map(|step| cluster.client_address((self.node + step) % nodes));
        let mut client = Client::with_env(self.client.env.clone(), addresses);
        let has_retries = self.rng.chance(0.6);
        if has_retries {
            client = client.with_retries(pick(&mut self.rng, &PERIODS));
        }
        // With a time-out near the time of a write, many answers are lost after the write has happened. A calm cluster
        // must do every request, so `may_be_broken` ends such a client when the calm begins.
        let is_calm = cluster.record().observer.model().is_calm_since(self.now());
        if !is_calm && self.rng.chance(0.5) {
            let latency = cluster.knobs().latency_max().max(Duration::from_millis(1));
            client = client.with_timeout(self.rng.duration(latency * 2, latency * 8));
        }
        Program { client: Arc::new(client), has_retries, used: self.now() }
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
