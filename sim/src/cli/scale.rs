//! The throughput of simulated clusters of several sizes.

use clap::{Args, value_parser};
use matrixkv_sim::bench::scale::{Served, measure};

#[derive(Args)]
pub struct Scale {
    /// The sizes of the clusters; the first one is the base of the ratios
    #[arg(long, value_delimiter = ',', default_values = ["3", "9", "30"], value_parser = value_parser!(u8).range(3..=60))]
    nodes: Vec<u8>,
}

/// Measures throughput and prints a table. Returns false if a cluster does not form or a request fails.
pub fn scale(arguments: &Scale) -> Result<bool, String> {
    println!(
        "| nodes | sets of replicas | sets for a CPU second | over the first | gets for a CPU second | over the first |"
    );
    println!("|---:|---:|---:|---:|---:|---:|");
    let mut first = None;
    for nodes in &arguments.nodes {
        let served = match measure(usize::from(*nodes)) {
            Ok(served) => served,
            Err(why) => {
                eprintln!("{nodes} nodes: {why}");
                return Ok(false);
            }
        };
        let (Served { replica_sets, sets, gets }, first) = (served, *first.get_or_insert(served));
        let (more_sets, more_gets) = (sets / first.sets, gets / first.gets);
        println!("| {nodes} | {replica_sets} | {sets:.0} | {more_sets:.2} | {gets:.0} | {more_gets:.2} |");
    }
    Ok(true)
}
