//! Service: beside one slow node the sound majority has the capacity for the load, so every request through it
//! succeeds, within a small multiple of its calm latency.

use std::time::Duration;

use super::{
    Broken,
    load::{Load, Sample},
};
use crate::{check::Invariant, show};

/// The time between two requests.
const INTERVAL: Duration = Duration::from_millis(25);
const VALUE_BYTES: u64 = 1000;

/// The times for which the calm latency is measured, the cluster may adapt to the fault, and requests are judged.
const CALM: Duration = Duration::from_secs(3);
const ADAPTING: Duration = Duration::from_secs(30);
const JUDGED: Duration = Duration::from_secs(10);

/// The p90 beside the fault is at most this multiple of the calm one.
const SLOWDOWN_MAX: u32 = 5;

/// Judges the requests after `inject` by those before.
pub(super) async fn demand(load: &Load, inject: impl FnOnce()) -> Result<(), Broken> {
    let keys = load.world.knobs().keys as u64;
    for number in 0..keys {
        load.insist(load.put(number, VALUE_BYTES)).await?;
    }
    // Each key is written and read in turns, through each sound node.
    let call = |turn: u64| {
        if (turn / 2).is_multiple_of(2) { load.put(turn / 4 % keys, VALUE_BYTES) } else { load.get(turn / 4 % keys) }
    };
    let during = |time: Duration| load.steady((0..time.div_duration_f64(INTERVAL) as u64).map(call), INTERVAL);
    let calm = p90(&during(CALM).await);
    inject();
    during(ADAPTING).await;
    let samples = during(JUDGED).await;
    let later = show::time(ADAPTING);
    let failed: Vec<_> = samples.iter().filter(|sample| !sample.is_done()).collect();
    if let Some(first) = failed.first() {
        let why = format!("{later} later {} of {} requests fail: {}", failed.len(), samples.len(), first.failure());
        return Err((Invariant::Service, why));
    }
    let slow = p90(&samples);
    if slow > calm * SLOWDOWN_MAX {
        let (slow, calm) = (show::time(slow), show::time(calm));
        return Err((Invariant::Service, format!("{later} later the p90 through sound nodes is {slow}, not {calm}")));
    }
    Ok(())
}

fn p90(samples: &[Sample]) -> Duration {
    let mut times: Vec<_> = samples.iter().map(|sample| sample.took).collect();
    times.sort_unstable();
    times[times.len() * 9 / 10]
}
