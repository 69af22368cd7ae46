//! Bursts of contention, in which no client pauses. A run without any pauses would take minutes, so bursts are timed
//! for when races are most likely: during splits, snapshots and elections.

use std::time::Duration;

use futures_util::future::{FutureExt, select_all};
use madsim::time::{sleep, timeout};

use crate::{check::Moment, env::pause, fault::draw_soon, knobs::seeded_rng, world::World};

const MOMENTS: [Moment; 6] =
    [Moment::Proposed, Moment::Receiving, Moment::Installing, Moment::Voted, Moment::Transferring, Moment::Removed];

/// The number of requests in a burst.
const REQUESTS: u64 = 80;

/// The minimum time between two bursts.
const INTERVAL_MIN: Duration = Duration::from_millis(1500);

/// A burst starts after this long even if none of `MOMENTS` has occurred.
const WAIT_MAX: Duration = Duration::from_secs(4);

/// Starts bursts until `until`.
pub async fn bursts(world: World, until: Duration) {
    let (mut rng, observer) = (seeded_rng(world.knobs().seed, "bursts"), &world.record().observer);
    while world.now() < until {
        let moment = select_all(MOMENTS.map(|moment| observer.triggers().next_moment(moment).boxed()));
        let counter = if timeout(WAIT_MAX, moment).await.is_ok() { "bursts at a moment" } else { "bursts" };
        pause(draw_soon(&mut rng, 5)).await;
        world.burst(REQUESTS);
        world.record().count(counter, 1);
        sleep(INTERVAL_MIN).await;
    }
}
