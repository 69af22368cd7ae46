//! Checks the TTLs in a backup, and their timestamp. A restore that subtracts the time since the timestamp must expire
//! no key early, and none much later than the original cluster would have.

use std::{ops::RangeInclusive, time::Duration};

use matrixkv::types::ClusterVersion;

use super::{
    content::{Content, name},
    copy::{BACKUP_PREFIX, TTL},
};
use crate::{
    fault::Fault,
    plan::{Plan, fast_clocks},
    world::World,
};

/// The maximum skew between two correct wall clocks, including the shards' rounding to whole milliseconds.
pub const SKEW_MAX: Duration = Duration::from_millis(300);

/// The most by which a backup's timestamp may be late. It adds a second to clock offsets that may already be a second
/// too high.
const STAMP_DELAY_MAX: Duration = Duration::from_secs(2);

/// The most by which an outage may delay an expiry.
const EXPIRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// The interval within which the rows of a backup or a point were read.
type Window = RangeInclusive<Duration>;

/// The clocks of the nodes in a run.
#[derive(Clone, Copy)]
pub struct Clocks {
    /// Whether no clock jumps, drifts, freezes or steps.
    pub are_right: bool,
    /// The most by which a shard's clock can run ahead of true time.
    gain: Duration,
}

impl Clocks {
    pub fn of(plan: &Plan) -> Clocks {
        let freezes = plan.faults.iter().any(|timed| matches!(timed.fault, Fault::ClockFreeze(_)));
        let are_right = !(freezes || plan.has_wrong_clocks() || plan.has_wall_clock_steps());
        Clocks { are_right, gain: fast_clocks(plan).gain(Duration::ZERO, Duration::MAX) }
    }
}

/// Checks the TTLs of a backup or a point. `windows` has one entry for a backup, and one for each point in a chain.
pub fn check(world: &World, clocks: Clocks, content: &Content, windows: &[Window]) -> Result<(), String> {
    let during = windows.last().expect("a chain has a point");
    let has_ttls = content.rows.values().any(|(_, ttl)| ttl.is_some());
    if has_ttls && content.stamp.is_none() && world.knobs().all_know(ClusterVersion::RELEASE_0_2_0) {
        return Err("has TTLs and no stamp".into());
    }
    // The administrator wrote its keys after the run started, which bounds their age.
    let passed_max = *during.end() + clocks.gain + SKEW_MAX;
    for (key, (_, ttl)) in content.rows.iter().filter(|(key, _)| key.starts_with(BACKUP_PREFIX)) {
        let Some(passed) = ttl.map(|ttl| TTL.saturating_sub(ttl)) else { continue };
        let since = world.model().ttl_runs_steadily_since(key, *during.end());
        let passed_min = if clocks.are_right { ageing_min(windows, since) } else { Duration::ZERO };
        let allowed = passed_min.saturating_sub(EXPIRY_DELAY_MAX)..=passed_max;
        if !allowed.contains(&passed) {
            return Err(format!("has taken {passed:?} from the TTL of {}, and only {allowed:?} fit", name(key)));
        }
    }
    let Some(stamp) = content.stamp.filter(|_| clocks.are_right) else { return Ok(()) };
    let start_of_run = world.watcher_env().unix_time() - world.now();
    let allowed = start_of_run + *during.start() - SKEW_MAX..=start_of_run + *during.end() + STAMP_DELAY_MAX + SKEW_MAX;
    if !allowed.contains(&stamp) {
        return Err(format!("has the stamp {stamp:?}, and only {allowed:?} fit its moment"));
    }
    Ok(())
}

/// Returns the least time by which a key must have aged in the last of `windows`, given that all shard clocks have run
/// steadily from `since` on. A point ages keys by the smallest advance of any shard's clock since the previous point.
fn ageing_min(windows: &[Window], since: Duration) -> Duration {
    let steady = windows.array_windows().filter(|[earlier, _]| *earlier.start() >= since);
    let gaps = steady.map(|[earlier, later]| later.start().saturating_sub(*earlier.end()));
    windows[0].start().saturating_sub(since) + gaps.sum::<Duration>()
}
