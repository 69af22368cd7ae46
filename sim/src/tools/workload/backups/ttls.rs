//! The TTLs of a backup and their stamp are true: a restore that subtracts the time since the stamp ends no key early, and
//! none much later than its cluster would have.

use std::{ops::RangeInclusive, time::Duration};

use matrixkv::types::ClusterVersion;

use super::{
    content::{Content, name},
    copy::{BACKUP_PREFIX, TTL},
};
use crate::{fault::Fault, plan::Plan, world::World};

/// The right wall clocks of two machines differ by less than this, and shards count whole milliseconds.
pub const SKEW_MAX: Duration = Duration::from_millis(300);

/// A stamp adds a second to offsets that may be a second too high.
const STAMP_DELAY_MAX: Duration = Duration::from_secs(2);

/// The clocks of the nodes in a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Clocks {
    Right,
    /// Some jump, drift, stand still or step, so a shard's time says little about the true one.
    Faulty,
}

impl Clocks {
    pub fn of(plan: &Plan) -> Clocks {
        let freezes = plan.faults.iter().any(|timed| matches!(timed.fault, Fault::ClockFreeze(_)));
        if freezes || plan.has_wrong_clocks() || plan.has_wall_clock_steps() { Clocks::Faulty } else { Clocks::Right }
    }
}

/// Judges the TTLs of a backup or a point whose rows were read `during` this time.
pub fn judge(world: &World, clocks: Clocks, content: &Content, during: RangeInclusive<Duration>) -> Result<(), String> {
    let has_ttls = content.rows.values().any(|(_, ttl)| ttl.is_some());
    if has_ttls && content.stamp.is_none() && world.knobs().all_know(ClusterVersion::RELEASE_0_2_0) {
        return Err("has TTLs and no stamp".into());
    }
    // The administrator has written its keys since the start of the run.
    let passed_max = if clocks == Clocks::Right { *during.end() + SKEW_MAX } else { TTL / 10 };
    for (key, (_, ttl)) in content.rows.iter().filter(|(key, _)| key.starts_with(BACKUP_PREFIX)) {
        if let Some(ttl) = ttl.filter(|ttl| *ttl + passed_max < TTL) {
            return Err(format!("has taken {:?} from the TTL of {} after {:?}", TTL - ttl, name(key), during.end()));
        }
    }
    let Some(stamp) = content.stamp.filter(|_| clocks == Clocks::Right) else { return Ok(()) };
    let start_of_run = world.watcher_env().unix_time() - world.now();
    let allowed = start_of_run + *during.start() - SKEW_MAX..=start_of_run + *during.end() + STAMP_DELAY_MAX + SKEW_MAX;
    if !allowed.contains(&stamp) {
        return Err(format!("has the stamp {stamp:?}, and only {allowed:?} fit its moment"));
    }
    world.record().count("stamps of backups judged", 1);
    Ok(())
}
