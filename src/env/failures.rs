//! Tracks the addresses that a node's transport cannot reach, and why. A log line is written when a failure begins,
//! when its cause changes and when it ends. If a host fails on several channels for the same reason, only one line is
//! logged.

use std::{collections::BTreeMap, io, time::Duration};

use matrixkv_base::{
    log,
    types::{Instant, NodeToken},
};

use super::{Channel, LinkFailure, PeerIdentityMatch, dns_cache::host};

/// The failure message for a connection attempt that timed out.
pub const TIMED_OUT: &str = "timed out";
/// The failure message for a connection attempt that timed out while still waiting for DNS.
pub const DNS_TIMED_OUT: &str = "the name does not resolve in time: a name server is slow or dead";

/// How long a failure stays in the list of unreachable addresses after the last connection attempt. An address that
/// still has traffic is retried more often than this, so it stays in the list.
const UNREACHABLE_REPORT_WINDOW: Duration = Duration::from_secs(5);
/// How long a failure is remembered after the last attempt, so that infrequent messages do not log it repeatedly.
const FAILURE_RETENTION: Duration = Duration::from_secs(120);

/// The connection failures of a node's transport, by channel and address.
#[derive(Debug, Default)]
pub struct FailureTable(BTreeMap<(Channel, String), FailureRecord>);

#[derive(Debug)]
struct FailureRecord {
    reason: String,
    first_attempt_at: Instant,
    last_attempt_at: Instant,
    /// The node that answered at the address, if the failure is that a different node was expected there. Reconnecting
    /// to this node does not clear the failure.
    unexpected_node: Option<NodeToken>,
    /// Whether `unexpected_node` has a new data directory and has not registered as a store yet.
    has_new_data_dir: bool,
    /// Whether this failure has been logged with its current cause.
    is_logged: bool,
}

/// Describes a failed attempt to connect to `address`, as a message for administrators.
pub fn describe_connect_error(address: &str, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".into(),
        io::ErrorKind::TimedOut => TIMED_OUT.into(),
        _ => error.to_string().trim_start_matches(&format!("cannot connect to {address}: ")).into(),
    }
}

impl FailureTable {
    /// Records that a message was queued for `address`, but no connection could be established.
    pub fn record_failure(&mut self, now: Instant, channel: Channel, address: &str, reason: String) {
        self.record(now, channel, address, reason);
    }

    /// Records a successful connection to `node` at `address`. This clears any connection failure recorded for that
    /// address, unless the failure was that `node` is not the node expected there.
    pub fn record_connected(&mut self, channel: Channel, address: &str, node: NodeToken) {
        self.clear_if(channel, address, |failure| failure.unexpected_node != Some(node));
    }

    /// Records whether `node` is the expected peer at `address`. Returns true if the connection must be closed.
    pub fn record_identity_check(
        &mut self,
        now: Instant,
        channel: Channel,
        address: &str,
        node: NodeToken,
        verdict: PeerIdentityMatch,
    ) -> bool {
        let must_close = verdict != PeerIdentityMatch::Expected;
        match verdict {
            PeerIdentityMatch::UnexpectedNode { reason, has_new_data_dir } => {
                let failure = self.record(now, channel, address, reason);
                failure.unexpected_node = Some(node);
                failure.has_new_data_dir = has_new_data_dir;
            }
            _ => self.clear_if(channel, address, |failure| failure.unexpected_node == Some(node)),
        }
        must_close
    }

    /// Returns the recent failures, ordered by channel and address.
    pub fn list(&mut self, now: Instant) -> Vec<LinkFailure> {
        self.evict_old(now);
        let recent =
            self.0.iter().filter(|(_, failure)| now.since(failure.last_attempt_at) < UNREACHABLE_REPORT_WINDOW);
        let listed = recent.map(|((channel, address), failure)| LinkFailure {
            channel: *channel,
            address: address.clone(),
            reason: failure.reason.clone(),
            failing_for: now.since(failure.first_attempt_at),
            has_new_data_dir: failure.has_new_data_dir,
        });
        listed.collect()
    }

    /// Records a failed attempt. Logs it unless the same cause was already logged for this address, or for the same
    /// host on another channel.
    fn record(&mut self, now: Instant, channel: Channel, address: &str, reason: String) -> &mut FailureRecord {
        self.evict_old(now);
        let key = (channel, address.to_owned());
        let before = self.0.get(&key);
        let has_logged_cause =
            |failure: &FailureRecord| failure.is_logged && without_digits(&failure.reason).eq(without_digits(&reason));
        let is_covered = self.0.iter().any(|((on, at), other)| {
            *on != channel
                && host(at) == host(address)
                && now.since(other.last_attempt_at) < UNREACHABLE_REPORT_WINDOW
                && has_logged_cause(other)
        });
        let was_logged = before.is_some_and(has_logged_cause);
        if !was_logged && !is_covered {
            log::warn!(?channel, address, reason, "cannot reach peer");
        }
        // After a long gap between two attempts, treat the failure as starting now, since the link may have worked in
        // between.
        let first_attempt_at = before
            .filter(|before| now.since(before.last_attempt_at) < UNREACHABLE_REPORT_WINDOW)
            .map_or(now, |before| before.first_attempt_at);
        let is_logged = was_logged || !is_covered;
        let failure = FailureRecord {
            reason,
            first_attempt_at,
            last_attempt_at: now,
            unexpected_node: None,
            has_new_data_dir: false,
            is_logged,
        };
        self.0.entry(key).insert_entry(failure).into_mut()
    }

    fn clear_if(&mut self, channel: Channel, address: &str, is_resolved: impl Fn(&FailureRecord) -> bool) {
        let key = (channel, address.to_owned());
        if self.0.get(&key).is_some_and(is_resolved) && self.0.remove(&key).is_some_and(|failure| failure.is_logged) {
            log::info!(?channel, address, "peer is reachable again");
        }
    }

    fn evict_old(&mut self, now: Instant) {
        let old = self.0.extract_if(.., |_, failure| now.since(failure.last_attempt_at) > FAILURE_RETENTION);
        for ((channel, address), _) in old.filter(|(_, failure)| failure.is_logged) {
            log::info!(?channel, address, "stopped dialling unreachable peer: nothing to send");
        }
    }
}

/// Strips the digits from a failure message so that it can be compared. The message for an expired certificate, for
/// example, contains the current time.
fn without_digits(reason: &str) -> impl Iterator<Item = char> {
    reason.chars().filter(|letter| !letter.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::default() + Duration::from_secs(seconds)
    }

    #[test]
    fn failure_is_listed_until_connected_or_no_longer_retried() {
        let mut failures = FailureTable::default();
        failures.record_failure(at(1), Channel::Raft, "a:1", TIMED_OUT.into());
        failures.record_failure(at(4), Channel::Raft, "a:1", DNS_TIMED_OUT.into());
        let address = "a:1".into();
        let reason = DNS_TIMED_OUT.into();
        let failing_for = Duration::from_secs(7);
        assert_eq!(
            failures.list(at(8)),
            [LinkFailure { channel: Channel::Raft, address, reason, failing_for, has_new_data_dir: false }]
        );
        assert_eq!(failures.list(at(9)), []);
        failures.record_failure(at(20), Channel::Raft, "a:1", TIMED_OUT.into());
        assert_eq!(failures.list(at(20))[0].failing_for, Duration::ZERO);
        failures.record_connected(Channel::Raft, "a:1", NodeToken(1));
        assert_eq!(failures.list(at(20)), []);
    }

    #[test]
    fn connecting_to_the_wrong_node_keeps_the_failure() {
        let mut failures = FailureTable::default();
        assert!(failures.record_identity_check(
            at(1),
            Channel::Raft,
            "a:1",
            NodeToken(2),
            PeerIdentityMatch::UnexpectedNode { reason: "b".into(), has_new_data_dir: false }
        ));
        failures.record_connected(Channel::Raft, "a:1", NodeToken(2));
        assert_eq!(failures.list(at(2)).len(), 1);
        assert!(!failures.record_identity_check(
            at(2),
            Channel::Raft,
            "a:1",
            NodeToken(2),
            PeerIdentityMatch::Expected
        ));
        assert_eq!(failures.list(at(2)), []);
    }
}
