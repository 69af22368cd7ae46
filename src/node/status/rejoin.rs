//! Strict readiness: whether this node has been a full member of its cluster at least once since it started. In a
//! rolling restart, an orchestrator stops the next node as soon as this one is ready, so this node must first be as
//! healthy as `ctl status --can-stop` requires of the nodes that stay up. Once met, the condition stays met, because a
//! later fault would fail it on all nodes and take them all out of service.
//!
//! `/ready` needs no token, and evaluating the condition queries all nodes. Requests therefore only wake a single task,
//! which evaluates it at its own pace.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use matrixkv_base::mutex::lock;
use matrixkv_env::{Platform, within};
use tokio::sync::Notify;

use super::ReadinessCheck;

/// How long a readiness request waits for the next check of whether the node has rejoined its cluster. This is less
/// than one second, the default timeout of a Kubernetes probe.
const REJOIN_EVALUATION_TIMEOUT: Duration = Duration::from_millis(700);

/// Whether the node has rejoined its cluster, according to the latest evaluation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum RejoinStatus {
    #[default]
    Unknown,
    /// The node has not rejoined yet, for the given reason.
    NotRejoined(String),
    /// The node has not rejoined yet, for the given reason, but neither has any other node. It reports ready anyway, so
    /// that at least one node serves clients.
    ReadyWithoutRejoining(String),
    HasRejoined,
}

/// Tracks whether the node has rejoined its cluster, and lets readiness requests trigger an evaluation.
#[derive(Default)]
pub struct RejoinTracker {
    state: Mutex<RejoinStatus>,
    evaluation_finished: Notify,
    evaluation_requested: Notify,
    fails_basic_readiness: AtomicBool,
}

impl RejoinTracker {
    /// Checks whether this node has rejoined its cluster since it started, which `/ready?strict=true` requires in
    /// addition to the basic readiness checks. `is_ready` says whether those have passed. Returns `None` if they have
    /// not.
    pub async fn check_strict_readiness(&self, env: &Platform, is_ready: bool) -> Option<ReadinessCheck> {
        self.fails_basic_readiness.store(!is_ready, Relaxed);
        if !is_ready {
            return None;
        }
        let evaluated = self.evaluation_finished.notified();
        if *lock(&self.state) != RejoinStatus::HasRejoined {
            self.evaluation_requested.notify_one();
            within(env, REJOIN_EVALUATION_TIMEOUT, evaluated).await;
        }
        let (is_required, problem) = match lock(&self.state).clone() {
            RejoinStatus::Unknown => (true, Some("this node has not heard from its peers yet".into())),
            RejoinStatus::NotRejoined(reason) => (true, Some(reason)),
            RejoinStatus::ReadyWithoutRejoining(reason) => (false, Some(reason)),
            RejoinStatus::HasRejoined => (true, None),
        };
        Some(ReadinessCheck { name: "rejoined", is_required, problem })
    }

    /// Returns whether this node failed the basic readiness checks during the last strict readiness request (one that
    /// also requires the node to have rejoined its cluster). If so, another node may report ready before it has
    /// rejoined, so that at least one node serves clients.
    pub fn has_failed_basic_readiness(&self) -> bool {
        self.fails_basic_readiness.load(Relaxed)
    }

    /// Waits until a readiness request asks for a new evaluation of whether this node has rejoined its cluster since it
    /// started.
    pub async fn wait_for_evaluation_request(&self) {
        self.evaluation_requested.notified().await;
    }

    pub fn publish_status(&self, status: RejoinStatus) {
        *lock(&self.state) = status;
        self.evaluation_finished.notify_waiters();
    }

    /// Returns the reason why the most recent check found that this node has not rejoined its cluster since it started.
    /// Returns `None` if it has rejoined, or no check has run.
    pub fn why_not_rejoined(&self) -> Option<String> {
        match &*lock(&self.state) {
            RejoinStatus::NotRejoined(reason) | RejoinStatus::ReadyWithoutRejoining(reason) => Some(reason.clone()),
            RejoinStatus::Unknown | RejoinStatus::HasRejoined => None,
        }
    }
}
