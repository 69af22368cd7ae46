//! Checks fairness under overload: however many clients scan, small writes must take about as long as with only a few
//! scanning clients.

use std::time::Duration;

use futures_util::future::{join, join_all};
use madsim::time::sleep;

use super::{
    Failure,
    load::{Load, Sample},
    service::{require_all_done, require_latency},
};
use crate::{check::Invariant, cluster::call::Call};

const KEYS: u64 = 600;
const VALUE_BYTES: u64 = 20;
/// With this slowdown a few hundred rows cost as much as tens of thousands.
const CPU_SLOWDOWN: u32 = 100;
/// Number of scanning clients in the baseline measurement.
const FEW: usize = 4;
const MEASURED: Duration = Duration::from_secs(4);
const WRITE_INTERVAL: Duration = Duration::from_millis(40);

pub(super) async fn require_fairness(load: &Load, clients: usize) -> Result<(), Failure> {
    let world = &load.world;
    let filled = load.steady((0..KEYS).map(|number| load.put(number, VALUE_BYTES)), Duration::from_millis(2)).await;
    require_all_done(&filled, "before that")?;
    (0..world.knobs().nodes).for_each(|node| world.cpu(node).set_slowdown(CPU_SLOWDOWN));
    let usual = write_beside(load, FEW).await?;
    require_latency(&write_beside(load, clients).await?, &usual, &format!("compared with {FEW} of them"))
}

/// Measures small writes while `clients` clients scan. Scans may be rejected, but at least one must be served.
async fn write_beside(load: &Load, clients: usize) -> Result<Vec<Sample>, Failure> {
    let until = load.world.now() + MEASURED;
    let list = async |client: usize| {
        let mut served = 0;
        while load.world.now() < until {
            match load.send(Call::get("/scan?limit=10000"), client as u64).await.is_done() {
                true => served += 1,
                false => sleep(WRITE_INTERVAL).await,
            }
        }
        served
    };
    let writes = (0..MEASURED.div_duration_f64(WRITE_INTERVAL) as u64).map(|number| load.put(number, VALUE_BYTES));
    let (served, writes) = join(join_all((0..clients).map(list)), load.steady(writes, WRITE_INTERVAL)).await;
    if clients > 0 && served.iter().sum::<u64>() == 0 {
        return Err((Invariant::Service, format!("none of {clients} clients gets its list")));
    }
    require_all_done(&writes, &format!("beside {clients} of them")).map(|()| writes)
}
