//! The administrative commands of `ctl`. Each sends a request, then waits until the cluster shows the effect or reports
//! why it does not.

use std::{fmt::Display, time::Duration};

use matrixkv_base::{planted, text::printable, types::Instant, wire::OperatorOutcome};
use matrixkv_client::{
    api::{
        cluster::{self, Prophet, Shards, StoreState, Stores},
        keys::Key,
        operators::{Admin, Explained, Operators},
        settings,
    },
    denials::AuthFailureTracker,
    http::{Answer, RequestError},
};

use super::{
    CommandStatus, format_error_response,
    goal::{AdminClient, DesiredClusterState, StoreRef},
    print_if_successful, send_request,
    show::json,
    waiting::{FetchError, ProgressReporter},
};
use crate::out::print_line;

pub(super) const CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of consecutive failed polls after which a command gives up.
const CONSECUTIVE_POLL_FAILURES_MAX: u32 = 25;

/// How long to wait for Prophet to start an operator (its unit of scheduling work on a shard) for a command. After
/// that, the command is assumed to be lost or forgotten.
const OPERATOR_START_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether Prophet has received a command, judging by the response.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CommandDeliveryStatus {
    Accepted,
    NotSent,
    /// The request may be stuck in a paused node, and may still arrive at any time. It must not be resent: `ctl` would
    /// succeed through the second copy, and the delayed first copy could then undo a later command.
    MayStillArrive,
}

/// The state of the operator that Prophet runs for a command.
enum OperatorLookupResult {
    /// The operator is running, Prophet did not respond, or this kind of command has no operator.
    Pending,
    /// Prophet has no running or recent operator for the command.
    Absent,
    /// The operator has finished, with this outcome and its description.
    Finished(OperatorOutcome, String),
}

/// Parses the outcome of `operator`. An unknown outcome from a later release is treated as a cancellation.
fn parse_outcome(operator: &matrixkv_client::api::operators::Operator) -> OperatorOutcome {
    operator.end.parse().unwrap_or(OperatorOutcome::Cancelled)
}

/// The result of waiting for a command to take effect.
enum GoalWaitResult {
    Finished(CommandStatus),
    /// The shard changed before the command was carried out, or Prophet started no operator for the command. In both
    /// cases the command should be sent again.
    MustResendCommand,
}

impl AdminClient<'_> {
    /// Runs a command on the replica of `shard` on `store`. `build_command` builds the command and its goal from the
    /// resolved store.
    pub async fn run_replica_command(
        &self,
        shard: u64,
        store: &str,
        build_command: impl FnOnce(StoreRef) -> (Admin, DesiredClusterState),
    ) -> CommandStatus {
        let store = match self.find_store(store).await {
            Ok(store) => store,
            Err(exit_status) => return exit_status,
        };
        if self.get::<Shards>("/shards").await.is_ok_and(|known| known.find(shard).is_none()) {
            return report_not_found(&format!("there is no shard {shard}"));
        }
        let (command, goal) = build_command(store);
        self.run_command(command, goal).await
    }

    /// Runs a command on `store`, a node name or a store ID. Given the resolved store, `build_command` returns the
    /// command and the cluster state to wait for.
    pub async fn run_store_command(
        &self,
        store: &str,
        build_command: impl FnOnce(StoreRef) -> (Admin, DesiredClusterState),
    ) -> CommandStatus {
        match self.find_store(store).await.map(build_command) {
            Ok((command, goal)) => self.run_command(command, goal).await,
            Err(exit_status) => exit_status,
        }
    }

    /// Resolves `wanted`, a node name or a store ID, to a store. Prints an error if there is no unique match.
    pub async fn find_store(&self, wanted: &str) -> Result<StoreRef, CommandStatus> {
        let Stores { stores, .. } = self.get("/stores").await.map_err(|error| report_error(&error))?;
        let store = |info: &cluster::Store| StoreRef { id: info.store_id, name: info.name.clone() };
        let named: Vec<StoreRef> =
            stores.iter().filter(|info| info.name == wanted && info.state != StoreState::Removed).map(store).collect();
        let number = wanted.strip_prefix("store-").unwrap_or(wanted).parse::<u64>().ok();
        match &named[..] {
            [one] => Ok(one.clone()),
            [] => stores.iter().map(store).find(|store| Some(store.id) == number).ok_or_else(|| {
                report_not_found(&format!(
                    "there is no store {wanted}; `matrixkv ctl stores` shows their names and numbers"
                ))
            }),
            several => {
                let all = several.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                Err(report_error(&format!("several stores have this name, so give the number: {all}")))
            }
        }
    }

    /// Sends `command` to `POST /operators`, then waits until `goal` is reached.
    async fn run_command(&self, command: Admin, goal: DesiredClusterState) -> CommandStatus {
        let body = json(command);
        let deadline = self.env.now() + self.timeout;
        let mut progress = ProgressReporter::new(self.env.now());
        loop {
            let was_reached = self.is_reached(&goal).await;
            let began = self.env.now();
            let response = send_request(self.env, self.nodes, "POST", "/operators", body.as_bytes()).await;
            let delivery = match response {
                Ok(Answer { status: 200, .. }) => CommandDeliveryStatus::Accepted,
                // Prophet has no leader, or its new leader has not received enough heartbeats yet.
                Ok(Answer { status: 503, body, .. }) if began < deadline => {
                    progress.report(self.env.now(), &format_error_response(503, &body));
                    self.env.sleep(CLUSTER_POLL_INTERVAL).await;
                    continue;
                }
                // The outcome is unknown, and the cluster was already in the desired state before the request. Polling
                // for that state cannot show whether the command is still in flight, so report the unknown outcome.
                Ok(Answer { status: 504, .. }) | Err(RequestError::Lost(_)) if was_reached => {
                    return print_if_successful(response, Vec::new());
                }
                // The outcome is unknown. Polling for the effect will show whether Prophet accepted the command.
                Ok(Answer { status: 504, body, .. }) => {
                    eprintln!(
                        "matrixkv: {}; checking whether the command took effect",
                        format_error_response(504, &body)
                    );
                    CommandDeliveryStatus::MayStillArrive
                }
                Ok(Answer { status, body, .. }) => return report_error(&format_error_response(status, &body)),
                Err(error) => {
                    eprintln!("matrixkv: {error}; checking whether the command took effect");
                    if matches!(error, RequestError::NotSent(_)) {
                        CommandDeliveryStatus::NotSent
                    } else {
                        CommandDeliveryStatus::MayStillArrive
                    }
                }
            };
            planted!(RestoreWithoutSession, let delivery = CommandDeliveryStatus::NotSent);
            match self.poll_goal(&goal, began, deadline, delivery).await {
                GoalWaitResult::Finished(exit_status) => return exit_status,
                // The command was based on a stale state of the shard, or Prophet has lost it, so send it again.
                GoalWaitResult::MustResendCommand if self.env.now() < deadline => {
                    self.env.sleep(CLUSTER_POLL_INTERVAL).await
                }
                GoalWaitResult::MustResendCommand => return report_error("not done: the shard keeps changing"),
            }
        }
    }

    async fn is_reached(&self, goal: &DesiredClusterState) -> bool {
        matches!(self.why_goal_not_reached(goal).await, Ok(None))
    }

    /// Waits until `goal` is reached, without sending a command.
    pub async fn wait_for(&self, goal: DesiredClusterState) -> CommandStatus {
        let began = self.env.now();
        match self.poll_goal(&goal, began, began + self.timeout, CommandDeliveryStatus::Accepted).await {
            GoalWaitResult::Finished(exit_status) => exit_status,
            GoalWaitResult::MustResendCommand => unreachable!("only a goal with a Prophet operator can be superseded"),
        }
    }

    /// Changes a setting with `POST /config`, retrying while Prophet has no leader that can accept the change.
    pub async fn set_setting(&self, key: &str, value: &str) -> CommandStatus {
        let body = json(settings::Change { key: key.into(), value: value.into() });
        let deadline = self.env.now() + self.timeout;
        let mut progress = ProgressReporter::new(self.env.now());
        loop {
            match send_request(self.env, self.nodes, "POST", "/config", body.as_bytes()).await {
                Ok(Answer { status: 503, body, .. }) if self.env.now() < deadline => {
                    progress.report(self.env.now(), &format_error_response(503, &body));
                    self.env.sleep(CLUSTER_POLL_INTERVAL).await;
                }
                response => return print_if_successful(response, format!("{key} is {value}")),
            }
        }
    }

    /// Removes a member from Prophet's raft group. `member` is its name or its ID.
    pub async fn remove_member(&self, member: &str) -> CommandStatus {
        let members = match self.get("/prophet").await {
            Ok(Prophet { members, .. }) => members,
            Err(error) => return report_error(&error),
        };
        let named = members.iter().find(|known| known.name == member);
        let numbered = || members.iter().find(|known| member.parse() == Ok(known.id));
        let Some(found) = named.or_else(numbered) else {
            return report_not_found(&format!("Prophet has no member {member:?}"));
        };
        let goal = DesiredClusterState::ProphetMemberRemoved { member: found.id, name: found.name.clone() };
        self.run_command(Admin::RemoveMember { member: found.id }, goal).await
    }

    /// Splits a shard with `POST /split`, then waits until Prophet knows the new shard, which cannot be moved before
    /// that.
    pub async fn split(&self, key: &str) -> CommandStatus {
        let body = json(Key { key });
        let response = send_request(self.env, self.nodes, "POST", "/split", body.as_bytes()).await;
        if !matches!(response, Ok(Answer { status: 200, .. })) {
            return print_if_successful(response, Vec::new());
        }
        self.wait_for(DesiredClusterState::SplitAt { key: key.to_owned() }).await
    }

    /// Merges two shards with `POST /merge`, retrying while either is not ready. Then waits until `/shards` shows the
    /// merge.
    pub async fn merge(&self, key: &str) -> CommandStatus {
        let body = json(Key { key });
        let deadline = self.env.now() + self.timeout;
        let goal = DesiredClusterState::NoShardBoundaryAt { key: key.to_owned() };
        let was_reached = self.is_reached(&goal).await;
        let mut last_reason = String::new();
        loop {
            match send_request(self.env, self.nodes, "POST", "/merge", body.as_bytes()).await {
                Ok(Answer { status: 200, .. }) => return self.wait_for(goal).await,
                Ok(Answer { status: 503, body, .. }) if self.env.now() < deadline => {
                    let message = format_error_response(503, &body);
                    if std::mem::replace(&mut last_reason, message.clone()) != message {
                        eprintln!("matrixkv: {message}; trying again");
                    }
                    self.env.sleep(CLUSTER_POLL_INTERVAL).await;
                }
                // The request timed out, but do not retry it. A merge that has started completes by itself, and if the
                // shard is then split at the same key, a second request would undo that split.
                Ok(Answer { status: 504, body, .. }) if !was_reached => {
                    eprintln!(
                        "matrixkv: {}; checking whether the command took effect",
                        format_error_response(504, &body)
                    );
                    return if self.wait_for(goal).await == CommandStatus::Done {
                        CommandStatus::Done
                    } else {
                        CommandStatus::OutcomeUnknown
                    };
                }
                response => return print_if_successful(response, Vec::new()),
            }
        }
    }

    /// Polls until `goal` is reached, the command turns out to have failed or been superseded, or `deadline` passes.
    async fn poll_goal(
        &self,
        goal: &DesiredClusterState,
        began: Instant,
        deadline: Instant,
        delivery: CommandDeliveryStatus,
    ) -> GoalWaitResult {
        let mut failures = 0;
        let mut progress = ProgressReporter::new(began);
        let mut denials = AuthFailureTracker::default();
        loop {
            let reached = self.why_goal_not_reached(goal).await;
            let is_final =
                denials.is_permanent(self.env, self.nodes, reached.as_ref().is_err_and(|error| error.is_denied)).await;
            let pending_reason = match reached {
                Ok(None) => {
                    print_line!("{goal}");
                    return GoalWaitResult::Finished(CommandStatus::Done);
                }
                Ok(Some(pending_reason)) => {
                    failures = 0;
                    match self.find_operator(goal, began).await {
                        OperatorLookupResult::Absent
                            if delivery == CommandDeliveryStatus::MayStillArrive
                                && self.env.now().since(began) > OPERATOR_START_TIMEOUT =>
                        {
                            eprintln!("matrixkv: {pending_reason}; the command may still take effect");
                            return GoalWaitResult::Finished(CommandStatus::OutcomeUnknown);
                        }
                        // Prophet started no operator, so send the command again. Either Prophet considered it done
                        // already, because its knowledge of the shard lags by a heartbeat, or a new Prophet leader has
                        // lost the operator.
                        OperatorLookupResult::Absent if self.env.now().since(began) > OPERATOR_START_TIMEOUT => {
                            return GoalWaitResult::MustResendCommand;
                        }
                        // A command on a whole store, such as a drain, creates no operator, so after a lost response
                        // nothing shows whether Prophet accepted it. Report an unknown outcome instead of resending the
                        // command, which could undo a later command from another administrator.
                        OperatorLookupResult::Pending
                            if delivery != CommandDeliveryStatus::Accepted
                                && self.env.now().since(began) > OPERATOR_START_TIMEOUT
                                && !self.is_in_progress(goal).await =>
                        {
                            eprintln!("matrixkv: {pending_reason}; the command may have taken effect");
                            return GoalWaitResult::Finished(CommandStatus::OutcomeUnknown);
                        }
                        OperatorLookupResult::Pending | OperatorLookupResult::Absent => pending_reason,
                        OperatorLookupResult::Finished(outcome, description) => match outcome {
                            OperatorOutcome::Done => {
                                print_line!("done; Prophet has changed the shard again since: {pending_reason}");
                                return GoalWaitResult::Finished(CommandStatus::Done);
                            }
                            OperatorOutcome::Overtaken => return GoalWaitResult::MustResendCommand,
                            _ => {
                                return GoalWaitResult::Finished(report_error(&format!(
                                    "{pending_reason}: {description}"
                                )));
                            }
                        },
                    }
                }
                Err(FetchError { message, .. }) if is_final => {
                    eprintln!("matrixkv: the command may take effect, but its progress cannot be seen: {message}");
                    return GoalWaitResult::Finished(CommandStatus::OutcomeUnknown);
                }
                // Do not count an authorization error as a failed poll. The node may not have learned of a new token
                // yet, and counting these errors could end the wait before it does.
                Err(FetchError { message, is_denied: true }) => message,
                Err(FetchError { message, .. }) => {
                    if let Some(shard) = goal.shard()
                        && self.is_merged_away(shard).await
                    {
                        return GoalWaitResult::Finished(report_not_found(&format!(
                            "shard {shard} was merged into the one before it"
                        )));
                    }
                    failures += 1;
                    message
                }
            };
            if self.env.now() >= deadline || failures > CONSECUTIVE_POLL_FAILURES_MAX {
                eprintln!("matrixkv: not done after {}s: {pending_reason}", self.env.now().since(began).as_secs());
                self.explain_unmet_goal(goal).await;
                return GoalWaitResult::Finished(CommandStatus::Failed);
            }
            progress.report(self.env.now(), &pending_reason);
            self.env.sleep(CLUSTER_POLL_INTERVAL).await;
        }
    }

    /// Looks up Prophet's operator for this command. Checking the goal is not enough, because the effect may be
    /// short-lived: Prophet immediately corrects a shard with too many or too few replicas.
    async fn find_operator(&self, goal: &DesiredClusterState, began: Instant) -> OperatorLookupResult {
        let Some(shard) = goal.shard() else { return OperatorLookupResult::Pending };
        let Ok(Operators { running, recent, .. }) = self.get("/operators").await else {
            return OperatorLookupResult::Pending;
        };
        if running.iter().any(|operator| operator.shard == shard) {
            return OperatorLookupResult::Pending;
        }
        let age_max = self.env.now().since(began).as_millis() as u64;
        let ours = recent.into_iter().find(|operator| {
            // Skip an operator with the outcome `Replaced`. It belongs to an earlier command, which the current one
            // superseded.
            let is_earlier = parse_outcome(operator) == OperatorOutcome::Replaced;
            operator.age_ms <= age_max && !is_earlier && operator.kind == "admin" && operator.shard == shard
        });
        ours.map_or(OperatorLookupResult::Absent, |operator| {
            OperatorLookupResult::Finished(parse_outcome(&operator), operator.outcome)
        })
    }

    /// Returns whether the command appears to be in progress although its response was lost.
    async fn is_in_progress(&self, goal: &DesiredClusterState) -> bool {
        match goal {
            DesiredClusterState::StoreEmpty { store } => {
                let goal = DesiredClusterState::StoreInState { store: store.clone(), state: StoreState::Draining };
                self.is_reached(&goal).await
            }
            // Assume that these commands are in progress. Prophet runs an operator for each of them, and the caller
            // checks separately whether that operator is still running.
            DesiredClusterState::IsLeader { .. }
            | DesiredClusterState::HasVoter { .. }
            | DesiredClusterState::HasNoReplica { .. } => true,
            DesiredClusterState::SplitAt { .. }
            | DesiredClusterState::NoShardBoundaryAt { .. }
            | DesiredClusterState::StoreInState { .. }
            | DesiredClusterState::AllShardsAvailable
            | DesiredClusterState::ProphetMemberRemoved { .. } => false,
        }
    }

    /// Prints Prophet's explanation of why the cluster has not reached `goal`, the state that the command should bring
    /// about. For a store that is being drained, only the first shard that remains on it is explained.
    async fn explain_unmet_goal(&self, goal: &DesiredClusterState) {
        let shard = match goal {
            DesiredClusterState::StoreEmpty { store } => {
                self.shards_on(store).await.ok().and_then(|shards| shards.first().copied())
            }
            DesiredClusterState::AllShardsAvailable => self.first_leaderless_shard().await.ok().flatten(),
            _ => goal.shard(),
        };
        let Some(shard) = shard else { return };
        if let Ok(Explained { explanation, .. }) = self.get(&format!("/explain?shard={shard}")).await {
            explanation.iter().for_each(|line| eprintln!("  {}", printable(line)));
        }
    }
}

fn report_not_found(message: &str) -> CommandStatus {
    eprintln!("matrixkv: {}", printable(message));
    CommandStatus::NotFound
}

/// Prints why the command failed, including the causes of an `anyhow` error.
pub(super) fn report_error(error: &(impl Display + ?Sized)) -> CommandStatus {
    eprintln!("matrixkv: {}", printable(&format!("{error:#}")));
    CommandStatus::Failed
}
