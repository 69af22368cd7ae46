//! What the rest of the crate asks of the tools, in a build without them.

pub(crate) mod foreign {
    /// Only the tools run another store.
    pub enum ForeignStore {}
}

pub(crate) mod run {
    use crate::{knobs::Knobs, plan::Plan};

    /// No profile draws the run of a user's program.
    pub(crate) fn seed_arguments(_: &Knobs, _: &Plan, _is_real: bool) -> Option<String> {
        None
    }
}

pub(crate) mod workload {
    use crate::knobs::Knobs;

    /// Refuses every knob of a workload.
    pub fn check(knobs: &Knobs) -> Result<(), String> {
        let Some(key) = knobs.of_workloads.keys().next() else { return Ok(()) };
        let key = matrixkv::text::printable(key);
        Err(format!("knobs: `{key}` is unknown, or a knob of the simulator's own clients, which do not run"))
    }
}
