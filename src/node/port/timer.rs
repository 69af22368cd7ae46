//! Implements hyper's timer with the [`Platform`]'s clock, so that its timeouts also work in simulations.

use std::{
    future::Future,
    pin::Pin,
    sync::Mutex,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use hyper::rt::{Sleep, Timer};
use matrixkv_env::Platform;

/// A hyper timer that sleeps on the [`Platform`]'s clock. Its `Instant`s need not match that clock, because hyper only
/// compares them with each other.
#[derive(Clone)]
pub(super) struct PlatformTimer(pub Platform);

struct PlatformSleep(Mutex<Pin<Box<dyn Future<Output = ()> + Send>>>);

impl Future for PlatformSleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.0.lock().expect("lock poisoned").as_mut().poll(context)
    }
}

impl Sleep for PlatformSleep {}

impl Timer for PlatformTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        Box::pin(PlatformSleep(Mutex::new(Box::pin(self.0.sleep(duration)))))
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(deadline.saturating_duration_since(self.now()))
    }
}
