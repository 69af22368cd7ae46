//! Strict readiness: whether this node has been a full member of its cluster at least once since it started. An
//! orchestrator stops the next node as soon as this one is ready, so the condition is what `--can-stop` would require
//! of this node. Once met it stays met, because a later fault affects all nodes alike and must not take them out of
//! service.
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

use tokio::sync::Notify;

use super::Check;
use crate::{
    env::{Env, within},
    mutex::lock,
};

/// How long a readiness request waits for the next evaluation. A kubelet's probe times out after one second by default.
const LOOK_TIMEOUT: Duration = Duration::from_millis(700);

/// Whether the node has rejoined its cluster, according to the latest evaluation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Rejoined {
    #[default]
    Unknown,
    /// The node has not rejoined yet, for the given reason.
    No(String),
    /// The node has not rejoined yet, for the given reason, but neither has any other. It reports ready, so that one
    /// node serves.
    StandsIn(String),
    Yes,
}

/// Tracks whether the node has rejoined its cluster, and lets readiness requests trigger an evaluation.
#[derive(Default)]
pub(crate) struct Rejoin {
    state: Mutex<Rejoined>,
    looked: Notify,
    wanted: Notify,
    is_out_of_service: AtomicBool,
}

impl Rejoin {
    /// Returns the check that `/ready?strict=true` adds, or `None` unless the node `is_ready` according to the other
    /// checks.
    pub async fn check(&self, env: &impl Env, is_ready: bool) -> Option<Check> {
        self.is_out_of_service.store(!is_ready, Relaxed);
        if !is_ready {
            return None;
        }
        let looked = self.looked.notified();
        if *lock(&self.state) != Rejoined::Yes {
            self.wanted.notify_one();
            within(env, LOOK_TIMEOUT, looked).await;
        }
        let (is_needed, trouble) = match lock(&self.state).clone() {
            Rejoined::Unknown => (true, Some("this node has not heard from its peers yet".into())),
            Rejoined::No(why) => (true, Some(why)),
            Rejoined::StandsIn(why) => (false, Some(why)),
            Rejoined::Yes => (true, None),
        };
        Some(Check { name: "rejoined", is_needed, trouble })
    }

    /// Returns whether the last strict readiness request found this node failing the basic checks. Another node may
    /// then have to report ready in its place.
    pub fn is_out_of_service(&self) -> bool {
        self.is_out_of_service.load(Relaxed)
    }

    /// Waits until a readiness request needs another evaluation.
    pub async fn wanted(&self) {
        self.wanted.notified().await;
    }

    pub fn set(&self, rejoined: Rejoined) {
        *lock(&self.state) = rejoined;
        self.looked.notify_waiters();
    }

    /// Returns why the node had not rejoined at the last evaluation.
    pub fn lack(&self) -> Option<String> {
        match &*lock(&self.state) {
            Rejoined::No(why) | Rejoined::StandsIn(why) => Some(why.clone()),
            Rejoined::Unknown | Rejoined::Yes => None,
        }
    }
}
