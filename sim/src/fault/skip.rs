//! The reasons for which several kinds of faults are skipped. A report prints them after "since".

pub const NODE_AWAY: &str = "the node does not run, or there is no such leader at that moment";
pub const NO_LEADER: &str = "there is no such leader at that moment";
pub const NO_STORE: &str = "the node does not answer with its store";
pub const NOT_READY: &str = "the node is not ready";
pub const REFUSED: &str = "the cluster has not accepted the administrator's command";
pub const NO_BOUNDARY: &str = "no node knows of two shards to merge";
pub const NO_MOMENT: &str = "the faults were healed before its moment came";
pub const NEVER_REPLICATED: &str = "no moment came in which its node ran and each shard had all its voters";
pub const NO_LOSS: &str = "no moment came in which all nodes ran and the cluster could spare a folder";
pub const DISK_UNUSED: &str = "the node did not reach that operation of its disk";
pub const NO_PROGRAM: &str = "it harms a user's program, and this run has none";
pub const NO_MACHINE: &str = "no machine of a user's program runs";
pub const LINKS: &str = "real processes cannot have such links";
pub const NO_AIM: &str = "a leader that it names is missing at that moment, or is its other node too";
