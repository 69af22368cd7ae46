//! The errors with which a node exits when its data directory is fenced (barred from the cluster), in this run or an
//! earlier one.

use matrixkv_base::{
    config::Config,
    types::{Incarnation, ShardId},
};
use matrixkv_core::{
    fencing::{FenceReason, IgnoreReason},
    raft::LogDivergence,
};

use crate::{NodeError, router::AddressBook};

/// The advice for a node whose data directory is barred from the cluster. That directory may hold the last copy of a
/// write, so the advice is to check first that all shards are served, and to keep the directory.
const REJOIN_AS_NEW_STORE_ADVICE: &str = "If `matrixkv ctl status` on another node shows that all shards are served, move this folder away, \
                      keep it, and start again: the node returns as a new store and gets its data from the others";

/// The advice for recovering a whole cluster that was restored from volume snapshots.
const RESTORE_ADVICE: &str = "If the nodes were restored from snapshots, empty no folder: stop all nodes, put the snapshots back, \
                       and start each with restored = NAME (MATRIXKV_RESTORED) and a name that was never used, see \
                       docs/snapshots.md";

/// Returns whether the setting `disown-incarnation` covers `incarnation` (a count of the node's starts). By setting it
/// to N, an administrator declares this data directory valid, even if other nodes remember writes from starts up to N
/// that the directory lacks.
pub(crate) fn is_incarnation_disowned(config: &Config, incarnation: Incarnation) -> bool {
    u64::from(incarnation.number()) <= config.disown_incarnation
}

/// Returns the saved reason why the data directory was fenced (barred from the cluster) before this start, unless an
/// administrator has overridden it. `last_run` is the incarnation (start count) of the directory's last run.
pub(crate) fn saved_fence_reason(
    config: &Config,
    address_book: &AddressBook,
    last_run: Incarnation,
) -> Option<FenceReason> {
    FenceReason::from_saved(&address_book.versions, last_run)
        .filter(|fence_reason| config.disown_incarnation < fence_reason.disown_incarnation_setting_min())
}

/// Fails with the node's exit error if `saved`, the result of [`saved_fence_reason`], has a reason.
pub(crate) fn ensure_not_fenced(config: &Config, saved: Option<FenceReason>) -> Result<(), NodeError> {
    saved.map_or(Ok(()), |fence_reason| Err(fenced_error(config, fence_reason, "a node that refused an earlier start")))
}

/// Returns the exit error for a node that is barred from its cluster because of `fence_reason`. `witness` describes the
/// peer that reported this data directory as a stale copy, or its store as removed.
pub(crate) fn fenced_error(config: &Config, fence_reason: FenceReason, witness: &str) -> NodeError {
    let dir = config.dir_data.display().to_string();
    let number = fence_reason.disown_incarnation_setting_min();
    match fence_reason {
        FenceReason::StaleCopy(incarnation) => NodeError::DataDirRejected(format!(
            "dir-data = {dir:?} is an old copy: {witness} heard of writes in {incarnation} which this folder does not \
             hold, so this node must not take part. {REJOIN_AS_NEW_STORE_ADVICE}. {RESTORE_ADVICE}. If this folder is the original and a copy has run \
             in its place, disown-incarnation = {number} lets it start and gives up what the copy has acknowledged; read \
             docs/reference/copies.md first"
        )),
        FenceReason::RemovedOrDeclaredLost(_) => NodeError::StoreRemoved(format!(
            "dir-data = {dir:?} belongs to a store that an administrator removed or gave up as lost: {witness} says so. \
             Its shards went on without it since it was removed from the cluster, so it must not take part. It may have \
             writes that a recovery has lost. {REJOIN_AS_NEW_STORE_ADVICE}. To undo a recovery, stop the nodes that went on, and start the \
             others with disown-incarnation = {number}; read docs/reference/copies.md first"
        )),
    }
}

/// Returns the exit error for a node that has committed a different raft entry than its leader has at the same index.
/// This finding is not persisted, so every start compares the logs again.
pub(crate) fn forked_log_error(config: &Config, LogDivergence { shard, index }: LogDivergence) -> NodeError {
    let dir = config.dir_data.display().to_string();
    let group = if shard == ShardId::METADATA { "Prophet".into() } else { shard.to_string() };
    NodeError::DataDirRejected(format!(
        "dir-data = {dir:?} has a forked log: the leader of {group} has another entry at index {index} than this node \
         has committed, so the other nodes went on from older data. This folder may have the only copy of acknowledged \
         writes, which `matrixkv inspect --rows` prints. {RESTORE_ADVICE}. That discards the writes since the restore. You can also go \
         on without the writes of this folder. {REJOIN_AS_NEW_STORE_ADVICE}"
    ))
}

/// Formats the store `name` with the reason why this node ignores it, for the log and `ctl status`.
pub(crate) fn describe_ignored_store(name: &str, reason: IgnoreReason) -> String {
    match reason {
        IgnoreReason::RejectsOurDataDir => {
            format!("{name}, whose data folder is of another history and refuses this one")
        }
        IgnoreReason::RemovedOrDeclaredLost => format!("{name}, which was removed or given up and still runs"),
        IgnoreReason::HandshakeIncomplete => {
            format!("{name}, whose data folder is an old copy or has not been compared yet")
        }
    }
}

/// Appends a warning to an `error` that advises restarting with an empty data directory, if this node's configuration
/// names no cluster to join. Following the advice would then bootstrap a second cluster.
pub(crate) fn add_bootstrap_warning(config: &Config, error: NodeError) -> NodeError {
    // There is no need to check the `peers` setting too: if it names other nodes, they appear in `join_addresses`.
    let would_bootstrap = config.prophet.prophet_node
        && config.join_addresses().is_empty()
        && config.prophet.embed_etcd.initial_cluster_state != "existing";
    let warn = |reason: String| {
        format!(
            "{reason}. Before this node starts with an empty folder, name a running member of its cluster in `join`, or in \
             `peers` if that is set. Otherwise it may found a second cluster"
        )
    };
    match error {
        NodeError::DataDirRejected(reason) if would_bootstrap => NodeError::DataDirRejected(warn(reason)),
        NodeError::StoreRemoved(reason) if would_bootstrap => NodeError::StoreRemoved(warn(reason)),
        other => other,
    }
}
