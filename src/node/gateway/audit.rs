//! The audit trail: records administrators' commands and range deletions in the log and on the console's timeline. The
//! log has a line for each request, and the timeline a single event for all requests of one command.

use std::fmt::Debug;

use matrixkv_base::{
    log,
    types::{KeyRange, abbreviate_key},
    wire::EventKind,
};

use super::Gateway;
use crate::error::Error;

impl Gateway {
    /// Records an admin command in the log and in the console's timeline. For commands that the client sends only once.
    pub(super) fn audit(&self, command: &dyn Debug) {
        let text = format!("{command:?}");
        // Most commands are strings. Parsing their `Debug` output as JSON removes its quotes and escapes.
        let description = serde_json::from_str::<String>(&text).unwrap_or(text);
        self.metrics.telemetry.record_event(
            self.env.now(),
            EventKind::AdminCommand,
            self.describe_request_for_timeline(&description),
        );
        self.log_admin_command(command);
    }

    /// Audits a request that `matrixkv ctl` sends many times for one command, even if an earlier one succeeded. Each
    /// request is logged, but the console's timeline gets a single event, with the text `description`.
    pub(super) fn audit_repeated_command(&self, command: &dyn Debug, description: &str) {
        self.metrics
            .telemetry
            .record_admin_command_start(self.env.now(), &self.describe_request_for_timeline(description));
        self.log_admin_command(command);
    }

    /// Audits and runs a `request` that `matrixkv ctl` retries until it has a definite result. The console's timeline
    /// gets a single event for all retries, with the text `description`.
    pub(super) async fn audit_retryable_command<T>(
        &self,
        command: &(dyn Debug + Sync),
        description: &str,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        self.audit_repeated_command(command, description);
        let result = request.await;
        if !result.as_ref().is_err_and(|error| error.is_transient() || error.is_outcome_unknown()) {
            self.metrics.telemetry.mark_admin_command_finished(&self.describe_request_for_timeline(description));
        }
        result
    }

    /// Audits a range deletion, which any user with write access can request. The timeline event contains keys, so it
    /// is recorded as [`EventKind::AdminCommand`], which only administrators see.
    pub(super) fn audit_deletion(&self, range: &KeyRange) {
        let start = abbreviate_key(&range.start);
        let end = abbreviate_key(&range.end);
        let keys = match (start.is_empty(), end.is_empty()) {
            (true, true) => "all keys".to_owned(),
            _ if *range == KeyRange::of_prefix(&range.start) => format!("the keys with the prefix \"{start}\""),
            (false, true) => format!("the keys from \"{start}\" on"),
            _ => format!("the keys from \"{start}\" to \"{end}\""),
        };
        self.metrics.telemetry.record_event(
            self.env.now(),
            EventKind::AdminCommand,
            self.describe_request_for_timeline(&format!("delete {keys}")),
        );
        let user = self.caller.name();
        log::info!(user, from = self.client_counters.address, start, end, "received a request to delete a key range");
    }

    fn describe_request_for_timeline(&self, description: &str) -> String {
        let user = if self.user().is_empty() { "a client" } else { self.user() };
        format!("{user} at {} asks to {description}", self.client_address())
    }

    fn log_admin_command(&self, command: &dyn Debug) {
        log::info!(
            user = self.caller.name(),
            from = self.client_counters.address,
            ?command,
            "received an admin command"
        );
    }
}
