//! The administrative commands of `ctl`. Each sends a request, then waits until the cluster shows the effect or reports
//! why it does not.

use std::time::Duration;

use super::{
    End, ask,
    goal::{Asker, Goal, Store},
    print_done, reason,
    show::json,
    waiting::{Progress, Unseen},
};
use crate::{
    api::{
        cluster::{self, Prophet, Shards, StoreState, Stores},
        keys::Key,
        operators::{Admin, Explained, Operators},
        settings,
    },
    cli::out::print_line,
    client::{
        denials::Denials,
        http::{Answer, RequestError},
    },
    env::Env,
    planted,
    text::printable,
    types::Instant,
    wire::OperatorEnd,
};

/// The interval at which the cluster's state is polled.
pub(super) const PAUSE: Duration = Duration::from_millis(200);
/// The number of consecutive failed polls after which a command gives up.
const FAILURES_MAX: u32 = 25;

/// How long to wait for Prophet to start an operator for a command. After that, the command is assumed to be lost or
/// forgotten.
const ASK_AGAIN: Duration = Duration::from_secs(3);

/// Whether Prophet has received a command, judging by the response.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivery {
    Decided,
    NotSent,
    /// The request may be stuck in a paused node and arrive at any time. It must not be resent: the second copy would
    /// let `ctl` succeed, and the first could then undo a later command.
    Unknown,
}

/// The state of the operator that Prophet runs for a command.
enum Trace {
    /// The operator is running, Prophet did not respond, or this kind of command has no operator.
    Open,
    /// Prophet has no running or recent operator for the command.
    Absent,
    /// The operator has finished, with this outcome and its description.
    Ended(OperatorEnd, String),
}

/// Parses the outcome of `operator`. An unknown outcome from a later release is treated as a cancellation.
fn end_of(operator: &crate::api::operators::Operator) -> OperatorEnd {
    operator.end.parse().unwrap_or(OperatorEnd::Cancelled)
}

/// The result of waiting for a command to take effect.
enum Looked {
    End(End),
    /// The shard changed before the command was carried out, so the command should be sent again.
    Overtaken,
}

impl<E: Env> Asker<'_, E> {
    /// Runs a command on the replica of `shard` on `store`. `order` builds the command and its goal from the resolved
    /// store.
    pub async fn about_replica(&self, shard: u64, store: &str, order: impl FnOnce(Store) -> (Admin, Goal)) -> End {
        let store = match self.find(store).await {
            Ok(store) => store,
            Err(end) => return end,
        };
        if self.get::<Shards>("/shards").await.is_ok_and(|known| known.find(shard).is_none()) {
            return missing(&format!("there is no shard {shard}"));
        }
        let (command, goal) = order(store);
        self.command(command, goal).await
    }

    /// Runs a command on `store`. `order` builds the command and its goal from the resolved store.
    pub async fn about_store(&self, store: &str, order: impl FnOnce(Store) -> (Admin, Goal)) -> End {
        match self.find(store).await.map(order) {
            Ok((command, goal)) => self.command(command, goal).await,
            Err(end) => end,
        }
    }

    /// Resolves `wanted`, a node name or a store ID, to a store. Prints an error if there is no unique match.
    pub async fn find(&self, wanted: &str) -> Result<Store, End> {
        let Stores { stores, .. } = self.get("/stores").await.map_err(|why| refused(&why))?;
        let store = |info: &cluster::Store| Store { id: info.store_id, name: info.name.clone() };
        let named: Vec<Store> =
            stores.iter().filter(|info| info.name == wanted && info.state != StoreState::Removed).map(store).collect();
        let number = wanted.strip_prefix("store-").unwrap_or(wanted).parse::<u64>().ok();
        match &named[..] {
            [one] => Ok(one.clone()),
            [] => stores.iter().map(store).find(|store| Some(store.id) == number).ok_or_else(|| {
                missing(&format!("there is no store {wanted}; `matrixkv ctl stores` shows their names and numbers"))
            }),
            several => {
                let all = several.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                Err(refused(&format!("several stores have this name, so give the number: {all}")))
            }
        }
    }

    /// Sends `command` to `POST /operators`, then waits until `goal` is reached.
    async fn command(&self, command: Admin, goal: Goal) -> End {
        let (body, deadline) = (json(command), self.env.now() + self.patience);
        let mut progress = Progress::new(self.env.now());
        loop {
            let was_reached = self.is_reached(&goal).await;
            let began = self.env.now();
            let asked = ask(self.env, self.nodes, "POST", "/operators", body.as_bytes()).await;
            let delivery = match asked {
                Ok(Answer { status: 200, .. }) => Delivery::Decided,
                // Prophet has no leader, or its new leader has not received enough heartbeats yet.
                Ok(Answer { status: 503, body, .. }) if began < deadline => {
                    progress.report(self.env.now(), &reason(503, &body));
                    self.env.sleep(PAUSE).await;
                    continue;
                }
                // The goal was already met before the request, so polling cannot tell whether the command is still in
                // flight.
                Ok(Answer { status: 504, .. }) | Err(RequestError::Lost(_)) if was_reached => {
                    return print_done(asked, Vec::new());
                }
                // The outcome is unknown. Polling for the effect will show whether Prophet accepted the command.
                Ok(Answer { status: 504, body, .. }) => {
                    eprintln!("matrixkv: {}; checking whether the command took effect", reason(504, &body));
                    Delivery::Unknown
                }
                Ok(Answer { status, body, .. }) => return refused(&reason(status, &body)),
                Err(error) => {
                    eprintln!("matrixkv: {error}; checking whether the command took effect");
                    if matches!(error, RequestError::NotSent(_)) { Delivery::NotSent } else { Delivery::Unknown }
                }
            };
            planted!(RestoreWithoutSession, let delivery = Delivery::NotSent);
            match self.look_on(&goal, began, deadline, delivery).await {
                Looked::End(end) => return end,
                // The command was based on a stale state of the shard, so send it again.
                Looked::Overtaken if self.env.now() < deadline => self.env.sleep(PAUSE).await,
                Looked::Overtaken => return refused("not done: the shard keeps changing"),
            }
        }
    }

    async fn is_reached(&self, goal: &Goal) -> bool {
        matches!(self.reached(goal).await, Ok(None))
    }

    /// Waits until `goal` is reached, without sending a command.
    pub async fn wait_for(&self, goal: Goal) -> End {
        let began = self.env.now();
        match self.look_on(&goal, began, began + self.patience, Delivery::Decided).await {
            Looked::End(end) => end,
            Looked::Overtaken => unreachable!("Prophet runs no operator for it"),
        }
    }

    /// Changes a setting with `POST /config`, retrying while Prophet has no leader that can accept the change.
    pub async fn set_setting(&self, key: &str, value: &str) -> End {
        let body = json(settings::Change { key: key.into(), value: value.into() });
        let deadline = self.env.now() + self.patience;
        let mut progress = Progress::new(self.env.now());
        loop {
            match ask(self.env, self.nodes, "POST", "/config", body.as_bytes()).await {
                Ok(Answer { status: 503, body, .. }) if self.env.now() < deadline => {
                    progress.report(self.env.now(), &reason(503, &body));
                    self.env.sleep(PAUSE).await;
                }
                answer => return print_done(answer, format!("{key} is {value}")),
            }
        }
    }

    /// Removes a member from Prophet's raft group. `member` is its name or its ID.
    pub async fn remove_member(&self, member: &str) -> End {
        let members = match self.get("/prophet").await {
            Ok(Prophet { members, .. }) => members,
            Err(why) => return refused(&why),
        };
        let named = members.iter().find(|known| known.name == member);
        let numbered = || members.iter().find(|known| member.parse() == Ok(known.id));
        let Some(found) = named.or_else(numbered) else {
            return missing(&format!("Prophet has no member {member:?}"));
        };
        let goal = Goal::NoMember { member: found.id, name: found.name.clone() };
        self.command(Admin::RemoveMember { member: found.id }, goal).await
    }

    /// Splits a shard with `POST /split`, then waits until Prophet knows the new shard, which cannot be moved before
    /// that.
    pub async fn split(&self, key: &str) -> End {
        let body = json(Key { key });
        let asked = ask(self.env, self.nodes, "POST", "/split", body.as_bytes()).await;
        if !matches!(asked, Ok(Answer { status: 200, .. })) {
            return print_done(asked, Vec::new());
        }
        self.wait_for(Goal::Begins { key: key.to_owned() }).await
    }

    /// Merges two shards with `POST /merge`, retrying while either is not ready. Then waits until `/shards` shows the
    /// merge.
    pub async fn merge(&self, key: &str) -> End {
        let (body, deadline) = (json(Key { key }), self.env.now() + self.patience);
        let goal = Goal::Merged { key: key.to_owned() };
        let was_reached = self.is_reached(&goal).await;
        let mut last_reason = String::new();
        loop {
            match ask(self.env, self.nodes, "POST", "/merge", body.as_bytes()).await {
                Ok(Answer { status: 200, .. }) => return self.wait_for(goal).await,
                Ok(Answer { status: 503, body, .. }) if self.env.now() < deadline => {
                    let why = reason(503, &body);
                    if std::mem::replace(&mut last_reason, why.clone()) != why {
                        eprintln!("matrixkv: {why}; trying again");
                    }
                    self.env.sleep(PAUSE).await;
                }
                // Do not retry: a merge that has started completes by itself, and a second request could undo a later
                // split.
                Ok(Answer { status: 504, body, .. }) if !was_reached => {
                    eprintln!("matrixkv: {}; checking whether the command took effect", reason(504, &body));
                    return if self.wait_for(goal).await == End::Done { End::Done } else { End::Unknown };
                }
                refusal => return print_done(refusal, Vec::new()),
            }
        }
    }

    /// Polls until `goal` is reached, the command turns out to have failed or been superseded, or `deadline` passes.
    async fn look_on(&self, goal: &Goal, began: Instant, deadline: Instant, delivery: Delivery) -> Looked {
        let mut failures = 0;
        let mut progress = Progress::new(began);
        let mut denials = Denials::default();
        loop {
            let reached = self.reached(goal).await;
            let is_final =
                denials.are_final(self.env, self.nodes, reached.as_ref().is_err_and(|unseen| unseen.is_denied)).await;
            let why = match reached {
                Ok(None) => {
                    print_line!("{goal}");
                    return Looked::End(End::Done);
                }
                Ok(Some(why)) => {
                    failures = 0;
                    match self.trace(goal, began).await {
                        Trace::Absent if delivery == Delivery::Unknown && self.env.now().since(began) > ASK_AGAIN => {
                            eprintln!("matrixkv: {why}; the command may still take effect");
                            return Looked::End(End::Unknown);
                        }
                        // Prophet considered the command done already, since its view lags by a heartbeat, or it has
                        // forgotten the command, since a new leader starts without operators.
                        Trace::Absent if self.env.now().since(began) > ASK_AGAIN => return Looked::Overtaken,
                        // A store command has no operator that would show whether Prophet accepted it. Resending it
                        // could undo a later command from another administrator.
                        Trace::Open
                            if delivery != Delivery::Decided
                                && self.env.now().since(began) > ASK_AGAIN
                                && !self.is_under_way(goal).await =>
                        {
                            eprintln!("matrixkv: {why}; the command may have taken effect");
                            return Looked::End(End::Unknown);
                        }
                        Trace::Open | Trace::Absent => why,
                        Trace::Ended(end, outcome) => match end {
                            OperatorEnd::Done => {
                                print_line!("done; Prophet has changed the shard again since: {why}");
                                return Looked::End(End::Done);
                            }
                            OperatorEnd::Overtaken => return Looked::Overtaken,
                            _ => return Looked::End(refused(&format!("{why}: {outcome}"))),
                        },
                    }
                }
                Err(Unseen { why, .. }) if is_final => {
                    eprintln!("matrixkv: the command may take effect, but its progress cannot be seen: {why}");
                    return Looked::End(End::Unknown);
                }
                // Do not count a denial as a failure, or the wait would end before the node can learn a new token.
                Err(Unseen { why, is_denied: true }) => why,
                Err(Unseen { why, .. }) => {
                    if let Some(shard) = goal.shard()
                        && self.is_gone(shard).await
                    {
                        return Looked::End(missing(&format!("shard {shard} was merged into the one before it")));
                    }
                    failures += 1;
                    why
                }
            };
            if self.env.now() >= deadline || failures > FAILURES_MAX {
                eprintln!("matrixkv: not done after {}s: {why}", self.env.now().since(began).as_secs());
                self.print_reason(goal).await;
                return Looked::End(End::NotDone);
            }
            progress.report(self.env.now(), &why);
            self.env.sleep(PAUSE).await;
        }
    }

    /// Looks up Prophet's operator for this command. Checking the goal is not enough, because the effect may be
    /// short-lived: Prophet immediately corrects a shard with too many or too few replicas.
    async fn trace(&self, goal: &Goal, began: Instant) -> Trace {
        let Some(shard) = goal.shard() else { return Trace::Open };
        let Ok(Operators { running, recent, .. }) = self.get("/operators").await else { return Trace::Open };
        if running.iter().any(|operator| operator.shard == shard) {
            return Trace::Open;
        }
        let age_max = self.env.now().since(began).as_millis() as u64;
        let ours = recent.into_iter().find(|operator| {
            // A replaced operator belongs to an earlier command, which the current one superseded.
            let is_earlier = end_of(operator) == OperatorEnd::Replaced;
            operator.age_ms <= age_max && !is_earlier && operator.kind == "admin" && operator.shard == shard
        });
        ours.map_or(Trace::Absent, |operator| Trace::Ended(end_of(&operator), operator.outcome))
    }

    /// Returns whether the command appears to be in progress although its response was lost.
    async fn is_under_way(&self, goal: &Goal) -> bool {
        match goal {
            Goal::Empty { store } => {
                let goal = Goal::State { store: store.clone(), state: StoreState::Draining };
                self.is_reached(&goal).await
            }
            // The caller tracks these commands through their operators.
            Goal::Leads { .. } | Goal::Has { .. } | Goal::HasNot { .. } => true,
            Goal::Begins { .. } | Goal::Merged { .. } | Goal::State { .. } | Goal::Served | Goal::NoMember { .. } => {
                false
            }
        }
    }

    /// Prints Prophet's explanation of why the goal is not reached. For a store that is being drained, the first
    /// remaining shard stands in for all.
    async fn print_reason(&self, goal: &Goal) {
        let shard = match goal {
            Goal::Empty { store } => self.shards_on(store).await.ok().and_then(|shards| shards.first().copied()),
            Goal::Served => self.leaderless().await.ok().flatten(),
            _ => goal.shard(),
        };
        let Some(shard) = shard else { return };
        if let Ok(Explained { explanation, .. }) = self.get(&format!("/explain?shard={shard}")).await {
            explanation.iter().for_each(|line| eprintln!("  {}", printable(line)));
        }
    }
}

fn missing(why: &str) -> End {
    eprintln!("matrixkv: {}", printable(why));
    End::Missing
}

pub(super) fn refused(why: &str) -> End {
    eprintln!("matrixkv: {}", printable(why));
    End::NotDone
}
