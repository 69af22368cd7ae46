//! `ctl load`: writes the pairs of a file through all nodes.

use std::time::Duration;

use super::{End, file};
use crate::{
    backup::{self, Pairs, Sums, Tries},
    cli::out::print_line,
    env::Env,
};

/// Refusals that are shown.
const SHOWN: usize = 20;

pub(super) async fn load<E: Env>(env: &E, nodes: &[String], pairs: Pairs, tries: Tries) -> End {
    let total = pairs.len();
    let (bar, began) = (file::bar(total, "loading"), env.now());
    let sums = backup::load(env, nodes, pairs, tries, Sums::default(), file::counter(&bar)).await;
    bar.finish_and_clear();
    report(&sums, total, env.now().since(began))
}

/// Says how the load of `total` keys went.
pub(super) fn report(sums: &Sums, total: usize, took: Duration) -> End {
    let rate = sums.done as f64 / took.as_secs_f64().max(0.001);
    print_line!(
        "{} of {total} keys are in after {took:.1?} ({rate:.0} a second); refused for good {}, tried again {}, repeated \
         after an unknown outcome {}",
        sums.done,
        sums.refused.len(),
        sums.tried_again,
        sums.repeated
    );
    sums.refused.iter().take(SHOWN).for_each(|why| eprintln!("  {why}"));
    if sums.done == total as u64 { End::Done } else { End::NotDone }
}
