//! Stubs for the parts of the tools that the rest of the crate uses, for a build without the tools.

pub(crate) mod foreign {
    /// Has no variants, because only the tools can run a store other than MatrixKV.
    pub enum ForeignStore {}
}

pub(crate) mod run {
    use crate::{knobs::Knobs, plan::Plan};

    /// Returns `None`, because the run of a user's program is not generated from a profile.
    pub(crate) fn seed_arguments(_: &Knobs, _: &Plan) -> Option<String> {
        None
    }
}

pub(crate) mod workload {
    use crate::knobs::Knobs;

    /// Returns an error if any workload knob is set, because this build has no workloads.
    pub fn check(knobs: &Knobs) -> Result<(), String> {
        let Some(key) = knobs.of_workloads.keys().next() else { return Ok(()) };
        let key = matrixkv::text::printable(key);
        Err(format!("knobs: `{key}` is unknown, or a knob of the simulator's own clients, which do not run"))
    }
}
