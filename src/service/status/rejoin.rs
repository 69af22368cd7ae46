//! The condition of strict readiness: since its start, this node has once been seen to be a full part of its cluster.
//! An orchestrator takes the next node away when this one is ready, so the condition is what `--can-stop` would need of
//! this node. It latches, since a later fault is the same on all nodes and must not take them out of service.
//!
//! `/ready` needs no token, and a look asks all nodes. So requests only wake one task, which looks at its own pace.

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

/// The time for which a request waits for the next look. A kubelet waits for one second by default.
const LOOK_TIMEOUT: Duration = Duration::from_millis(700);

/// The result of the last look.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Rejoined {
    #[default]
    Unknown,
    /// Not yet, for this reason.
    No(String),
    /// Not yet, and neither has any other node. This one serves for all of them.
    StandsIn(String),
    Yes,
}

/// The state of the condition.
#[derive(Default)]
pub(crate) struct Rejoin {
    state: Mutex<Rejoined>,
    looked: Notify,
    wanted: Notify,
    is_out_of_service: AtomicBool,
}

impl Rejoin {
    /// The check that `/ready?strict=true` adds on a node that `is_ready` by the others.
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

    /// Whether the last request found this node not ready at all. Then another may have to stand in.
    pub fn is_out_of_service(&self) -> bool {
        self.is_out_of_service.load(Relaxed)
    }

    /// Resolves when a request wants another look.
    pub async fn wanted(&self) {
        self.wanted.notified().await;
    }

    pub fn set(&self, rejoined: Rejoined) {
        *lock(&self.state) = rejoined;
        self.looked.notify_waiters();
    }

    /// The reason why the last look has failed.
    pub fn lack(&self) -> Option<String> {
        match &*lock(&self.state) {
            Rejoined::No(why) | Rejoined::StandsIn(why) => Some(why.clone()),
            Rejoined::Unknown | Rejoined::Yes => None,
        }
    }
}
