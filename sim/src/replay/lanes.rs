//! Names the clients' lanes on the page. Each name includes the client number that histories and reports use.

use std::{collections::BTreeSet, iter::repeat_n};

use crate::{
    history::Event,
    knobs::{Knobs, READERS},
};

/// Returns the lane names of a run, based on each client's workload, in the order that [`Knobs::prober`] describes.
pub fn of_run(knobs: &Knobs) -> Vec<String> {
    let first = repeat_n("client", knobs.clients).chain(["reader"; READERS]).chain(["watcher"]);
    let beside = knobs.workloads.iter().flat_map(|workload| repeat_n(workload.name(), workload.count()));
    let names: Vec<_> = first.chain(beside).chain(["prober"]).zip(0..).map(|(work, n)| format!("{work} {n}")).collect();
    assert_eq!(names.len(), knobs.lanes(), "each lane has a name");
    names
}

/// Returns the lane names for a history whose processes share `lanes` lanes.
pub fn of_history(history: &[Event], lanes: u64) -> Vec<String> {
    let processes: BTreeSet<u64> = history.iter().map(|event| event.process).collect();
    let name = |lane| match processes.iter().filter(|process| *process % lanes == lane).collect::<Vec<_>>()[..] {
        [process] => format!("client {process}"),
        _ => format!("clients {lane}+{lanes}n"),
    };
    (0..lanes).map(name).collect()
}
