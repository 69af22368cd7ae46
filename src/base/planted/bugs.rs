//! The list of planted bugs. Their names must stay stable, since saved plans and command lines refer to them.

macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident = $name:literal,)*) => {
        /// A bug that can be planted.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Bug { $($(#[$doc])* $bug,)* }

        impl Bug {
            /// All bugs.
            pub const ALL: &[Bug] = &[$(Bug::$bug,)*];

            /// Returns the bug's name, as used on the command line.
            pub fn name(self) -> &'static str {
                match self { $(Bug::$bug => $name,)* }
            }
        }
    };
}

bugs! {
    /// An engine commit returns without syncing the WAL.
    SkipSync = "skip-sync",
    /// A shard does not store a transaction's result, so it cannot replay it to a retry.
    ForgetResults = "forget-results",
    /// The Rust client measures a lock's TTL from the response instead of from the first attempt.
    LockTtlFromResponse = "lock-from-answer",
    /// The Rust client considers a lock held after its TTL has expired.
    HoldLockPastTtl = "overstay-lock",
    /// The engine reports the WAL as synced without syncing it.
    PretendSync = "pretend-sync",
    /// A write is acknowledged when it is proposed, before it is committed.
    AcknowledgeBeforeCommit = "acknowledge-before-commit",
    /// A leader serves reads without confirming its leadership with a quorum.
    ReadWithoutQuorum = "read-without-quorum",
    /// A starting node admits every client until it has received the user list from Prophet.
    ForgetUsers = "forget-users",
    /// Prophet admits any new node to a cluster that has users, although neither TLS nor `security.trusted-networks`
    /// restricts who can join.
    AdmitAnyNode = "admit-any-node",
    /// A follower serves reads without requesting a read index from its leader.
    ReadWithoutLeader = "read-without-leader",
    /// A replica does not persist its term and vote.
    ForgetVote = "forget-vote",
    /// A replica applies its last applied entry again after a restart.
    ApplyTwice = "apply-twice-after-restart",
    /// The router retries a non-idempotent write whose outcome is unknown.
    RetryUnknown = "retry-unknown-write",
    /// A store proposes every copy of a request that the network duplicated.
    ProposeDuplicate = "propose-doubled-envelope",
    /// A node with an empty data directory bootstraps a new cluster although a running cluster has contacted it.
    BootstrapTwice = "found-second-cluster",
    /// The first node in `peers` bootstraps a cluster although another peer has not responded.
    BootstrapDespiteSilentPeer = "found-on-silence",
    /// A node with the `peers` setting accepts writes before the shards and Prophet of its new cluster have enough
    /// replicas.
    WriteUnreplicated = "write-before-replication",
    /// An upgraded node reports its new version to Prophet although `hold-upgrade` is set, so that no rollback is
    /// possible.
    IgnoreHoldUpgrade = "ignore-held-upgrade",
    /// An incremental backup does not record the keys that were deleted.
    OmitDeletions = "increment-without-deletions",
    /// A node that runs on a stale copy of its data directory is admitted to the cluster.
    AdmitStaleDataDir = "trust-old-copies",
    /// A node accepts messages from a restarted peer without proof that the peer's data directory is not a stale copy.
    AdmitPeerWithoutHandshake = "admit-unproven-folder",
    /// A node accepts messages, and an outdated user list, from a store that it knows was removed from the cluster.
    AcceptRemovedStore = "listen-to-given-up",
    /// A node rounds down the `batch_count` (the number of durable write batches) that it persists for each peer's data
    /// directory. After a restart it may therefore accept a stale copy of that directory.
    RoundSavedVersions = "round-saved-versions",
    /// A follower keeps running and serving reads although its committed entries conflict with its leader's log.
    IgnoreDivergedLog = "ignore-forked-log",
    /// A restore from volume snapshots destroys the replica of a merged-away shard as soon as the shard that absorbed
    /// it is serving. If that replica's snapshot predates a split of its shard, the replica may still have the newest
    /// log for the split-off keys, which the merge did not include.
    RestoreDestroysMergedReplica = "restore-absorber-first",
    /// After a restore, Prophet does not rebuild missing replicas on stores whose disk usage exceeds `low-space-ratio`,
    /// even if they would fit. A shard may then be left with a single replica.
    RestoreOneReplica = "restore-one-replica",
    /// Replicas leave a store that rejects writes only for stores below `high-space-ratio`, and only within their zones.
    /// A shard may then reject writes for good, although other stores have space.
    StayOnStoreWithoutSpace = "stay-without-space",
    /// A removed replica deletes all of its rows, including those that a split moved to another shard. The replica
    /// never applied that split, so it has no proof that another copy of them exists.
    DeleteRowsOfMissedSplit = "remove-unproven-keys",
    /// When the split-off shard loses its quorum, a follower that missed the split does not offer its rows for the
    /// recovery, because the original shard still has a leader.
    RecoveryIgnoresLaggingFollower = "ignore-follower-behind",
    /// A replica that misses a split, because it installs a later snapshot instead, eventually deletes its rows of the
    /// split-off shard.
    DeleteRowsOfSkippedSplit = "sweep-skipped-half",
    /// A Prophet member that lost its data directory rejoins under its old replica id.
    ReviveMember = "revive-lost-member",
    /// A shard applies commands without checking their epoch.
    DropEpochCheck = "drop-epoch-check",
    /// A read is served although its key has moved to another shard. The range is checked neither when the request is
    /// accepted nor when the row is read.
    DropRangeCheck = "drop-range-check-of-reads",
    /// A replica obeys a removal notice without checking its epoch and replica id.
    HonourAnyDestroy = "honour-any-destroy",
    /// A replica destroys itself if Prophet does not know its shard.
    DestroyIfUnknownToProphet = "obey-unknown-as-destroy",
    /// A removed replica still serves reads.
    ReadAfterRemoval = "read-after-removal",
    /// A raft snapshot is labelled with an index one below the applied index of its data.
    SnapshotIndex = "snapshot-without-applied-index",
    /// A vote request creates a replica before its split is applied, and applying the split then erases its vote.
    LoseVoteOnSplit = "lose-vote-on-split",
    /// Prophet's leader allocates ids that an earlier leader may already have allocated.
    GiveIdTwice = "give-id-twice",
    /// A removed learner is not notified of its removal, and never asks Prophet whether it is still a member.
    LingeringLearner = "lingering-learner",
    /// A new Prophet leader marks a store as down based on its last persisted heartbeat.
    MarkDownFromSavedHeartbeat = "down-from-saved-heartbeats",
    /// The applied index is persisted one batch before the data that it covers, as in etcd 3.5.
    PersistAppliedIndexEarly = "applied-index-before-its-data",
    /// A destroyed replica is recreated under its old id, and has forgotten its votes. RethinkDB had this bug when a
    /// table was reconfigured.
    RecreateDestroyedReplica = "removed-replica-comes-back",
    /// A store does not persist that it has finished deleting a destroyed replica's key range. After a restart it
    /// deletes the range again, although a new replica may own it by then. TiKV had this bug.
    OverlappedDestroy = "destroy-over-a-new-replica",
    /// A store executes an operator step from Prophet without checking that the shard's `conf_ver` is unchanged.
    ExecuteStaleOperator = "stale-operator-obeyed",
    /// Raft counts a new learner as a voter, although it has no data.
    PhantomVoter = "phantom-voter",
    /// A read with the epoch from just before a split uses the parent shard's read index for keys that were split off.
    ReadAcrossSplit = "read-index-kept-across-split",
    /// Any replica that is the leader when it applies a split leads the new shard's first term, even if another replica
    /// proposed the split. That term can then have several leaders.
    ManyFirstLeaders = "inherit-without-proposing",
    /// Installing a raft snapshot keeps the old rows that the snapshot does not overwrite.
    KeepOldRows = "snapshot-over-old-rows",
    /// The router's retry delay depends on the iteration order of a hash set that was seeded before the simulation.
    /// (During a simulation, madsim intercepts `getrandom`.)
    LeakHashOrder = "leak-hash-order",
    /// The router's retry delay depends on a process-wide counter, which breaks determinism.
    LeakCounter = "leak-global-counter",
    /// The router's retry delay depends on the host's clock, which breaks determinism. The clock is read before the
    /// simulation starts, because madsim intercepts `clock_gettime` during a simulation.
    LeakClock = "leak-real-clock",
    /// After installing a snapshot, a replica persists the term of its previously truncated log entry instead of the
    /// snapshot's term, and uses that wrong term after a restart.
    ForgetSnapshotTerm = "forget-snapshot-term",
    /// A new leader requests a read index before it has committed an entry in its term. raft-rs drops such a request.
    ReadIndexBeforeFirstCommit = "read-index-before-first-commit",
    /// A write to the split key itself is counted in the stats of the left half.
    CountSplitKey = "count-split-key-left",
    /// A scan stops at a shard without matching rows, although the next shard may have some.
    EndAtEmptyPage = "scan-ends-at-empty-page",
    /// The key range reserved for an incoming snapshot stays reserved after the snapshot is aborted.
    KeepRangeOfAbortedSnapshot = "keep-reserved-keys",
    /// A store polls its free disk space only once, and afterwards learns of changes only from its own commits.
    CheckSpaceOnce = "check-space-once",
    /// WAL replay treats an empty value as a deletion.
    ReplayEmptyAsRemoved = "replay-empty-as-removed",
    /// A route refresh that finds no new route never completes, which blocks all later refreshes.
    RefreshForEver = "refresh-for-ever",
    /// Prophet's leader keeps counting a removed replica towards the load of its former store.
    CountLoadOfRemovedReplica = "weigh-removed-replicas",
    /// A node sends requests that the cluster version does not allow yet.
    UseVersionEarly = "use-version-early",
    /// A flush does not apply deletions.
    FlushNoRemovals = "flush-without-removals",
    /// The first part of a multi-part flush marks the whole flush as complete.
    MarkFlushCompleteEarly = "mark-before-the-rows",
    /// The engine starts to flush a WAL segment to the data files before that segment is synced to disk.
    FlushTooSoon = "flush-before-sync",
    /// A WAL segment is reused before its batches have been flushed to redb.
    ReuseSegment = "reuse-segment-before-flush",
    /// On startup, the engine does not rewrite the WAL records whose sync may have failed.
    TrustPageCache = "trust-page-cache",
    /// A request that is rejected by the in-flight limit is counted as in flight forever.
    LeakRejectedRequestCount = "count-refused-requests",
    /// The later pages of an export are read from the latest data instead of the read view that was pinned for the
    /// first page.
    ExportFromNewest = "export-from-newest",
    /// A node evaluates a write's condition with a separate read, and then writes unconditionally.
    CheckConditionBeforeProposal = "judge-before-proposal",
    /// The right half of a split restarts its revision from zero.
    LoseRevision = "lose-revision-on-split",
    /// A new leader measures TTLs by its own node's clock instead of continuing the shard's replicated clock.
    UseNodeClockForTtls = "time-of-the-node",
    /// TTLs do not count down while all replicas of a shard are stopped.
    TtlsIgnoreDowntime = "ttls-ignore-stops",
    /// TTLs do not count down while a process is frozen.
    TtlsIgnoreProcessPauses = "ttls-ignore-stalls",
    /// A write's absolute expiry is pushed back by the time that the request spent waiting.
    TtlsIgnoreQueueTime = "ttls-ignore-waits",
    /// To advance TTLs after a restart, a leader measures the shard's downtime by the wall clock that is furthest
    /// ahead, instead of by the clocks of a majority.
    TrustFastestWallClock = "trust-fastest-wall-clock",
    /// A shard counts an outage towards the time for which it remembers write ids to deduplicate retries, and so
    /// forgets them too early.
    OutageExpiresWriteIds = "outage-ages-ids",
    /// Expiring a key also deletes a newer value that was written in the meantime.
    ExpireNewer = "expire-newer-value",
    /// A retried write is not deduplicated, and is applied again.
    ForgetWriteIds = "forget-write-ids",
    /// A different request that reuses an `Idempotency-Key` is accepted as a new write.
    AcceptChangedRetry = "accept-changed-retry",
    /// Deleting a key discards the write ids that deduplicate its retries.
    ForgetIdsOfDeleted = "forget-write-ids-on-delete",
    /// The followers of a killed leader wait for their election timeout instead of failing over immediately.
    SkipFastFailover = "no-fast-failover",
    /// A node shuts down without transferring its leaderships.
    KeepLeaderships = "stop-without-hand-over",
    /// A store panics on every scan.
    PanicOverScan = "panic-over-scan",
    /// The task that handles SIGHUP in a server process panics when the signal arrives.
    PanicOnHangup = "panic-on-hangup",
    /// A follower serves reads while a snapshot is replacing its rows.
    ReadDuringInstall = "read-during-install",
    /// While a snapshot is replacing a follower's rows, the follower still serves the etcd layer's local reads (those
    /// without a read index). Other reads are not affected.
    ReadLocallyDuringInstall = "read-locally-during-install",
    /// A leader uses the context from a follower's ReadIndex request as the context of its own ReadIndex round, even if
    /// the request is a duplicate.
    ReuseReadContext = "reuse-read-context",
    /// A Prophet member that continues alone after losing its quorum ignores the metadata known to the other nodes.
    RecoverAlone = "recover-from-own-knowledge",
    /// The dry run of a recovery from quorum loss uses only the shard routes known to the node that received the
    /// request.
    PreviewAlone = "preview-from-own-routes",
    /// A store runs a recovery from quorum loss for keys whose shard still has a reachable leader.
    RecoverOverLiveShard = "recover-over-a-living-shard",
    /// A backup omits the TTLs of keys.
    BackUpWithoutTtls = "back-up-without-ttls",
    /// A restore gives each key the TTL that it had at backup time, ignoring the backup's age.
    RestoreIgnoresBackupAge = "restore-ignores-stamp",
    /// Restoring a continuous backup computes the remaining TTLs of unchanged keys from the wall clock of the machine
    /// that took the backup, instead of from the shard's clock.
    AgeRestoredTtlsByWallClock = "age-points-by-wall-clock",
    /// A restore sends text values as JSON, whose escapes can push a valid value over the request body limit.
    RestoreAsJson = "restore-as-json",
    /// A change of term or vote is written without a sync, unless entries are appended in the same batch.
    VoteWithoutSync = "vote-without-sync",
    /// A follower read joins the ReadIndex round that is already in flight instead of waiting for the next one.
    JoinReadIndex = "join-read-index-under-way",
    /// A leader never forgets that a replica was unreachable when the raft group quiesced. Each later time that the
    /// group quiesces, it treats that replica as unreachable again.
    StayUnreachableWhenQuiesced = "stay-absent-when-quiet",
    /// When computing the shard stats for a split, the leader counts the writes between the split's preparation and its
    /// scan of the rows twice.
    CountChangesTwice = "count-split-changes-twice",
    /// A snapshot installation does not persist that the old rows are deleted, so a restart deletes the new rows too.
    ClearSnapshotRowsTwice = "clear-again-after-restart",
    /// A destroyed replica leaves its hard state behind for the next replica of the same shard on that store.
    LeaveHardState = "leave-hard-state-behind",
    /// A flush that is resumed after a restart writes the rows of one WAL segment, but records the whole WAL as
    /// flushed.
    ResumedFlushCoversWholeWal = "resume-flush-with-last-mark",
    /// The router reports the outcome of a retried write from the last attempt alone, although an earlier one may have
    /// succeeded.
    ForgetUnknownAttempt = "forget-unsure-try",
    /// A scan that has found rows ignores the end of its range when it continues in the next shard.
    ScanPastEnd = "scan-past-its-end",
    /// A shard recovered from quorum loss continues from the surviving replica's revision, and so reuses key versions.
    ReuseVersions = "reuse-versions-after-recovery",
    /// A new leader scans for keys with a TTL before it has applied the entries of earlier leaders.
    ScanTtlsBeforeOwnTerm = "walk-before-own-term",
    /// An export whose pinned read view is lost continues with a newer view of the data instead of failing.
    ResumeLostExport = "resume-lost-export",
    /// Pipelined Redis commands are ordered only within each shard, even if `PipelineOrder::PerConnection` is
    /// configured.
    OvertakeInPipeline = "overtake-in-pipeline",
    /// A Redis pipeline reads keys on several shards without the second read that verifies their consistency.
    PipelineReadsOnce = "pipeline-reads-once",
    /// `TIME` in a Redis script returns the wall clock of the node that runs the script.
    ScriptTimeOfNode = "script-time-of-node",
    /// A Redis connection keeps the permissions that its user had at the time of `AUTH`.
    KeepPermissionsFromLogin = "keep-rights-of-login",
    /// Prophet expects a store's heartbeats at the currently configured interval instead of the one that the store
    /// reported.
    IgnoreReportedHeartbeatInterval = "ignore-promised-heartbeat",
    /// A node keeps a connection open although its host name resolved to the wrong node.
    KeepWrongPeer = "keep-wrong-peer",
    /// Each connection attempt runs its own DNS lookup, which is cancelled when the attempt times out.
    CancelSlowDnsLookup = "wait-for-slow-name",
    /// Requests to an unreachable node are never relayed through a third node.
    NeverForward = "never-forward",
    /// A follower acknowledges entries that it has not synced yet.
    AcknowledgeBeforeSync = "acknowledge-before-sync",
    /// A leader counts itself towards the quorum for entries that it has not synced yet.
    CountOwnBeforeSync = "count-own-before-sync",
    /// Batches that were staged while a sync was running are considered durable when that sync completes.
    SyncCoversLater = "sync-covers-later",
    /// A follower confirms reads for a leader of a different term.
    ConfirmReadsInAnyTerm = "agree-in-any-term",
    /// A leader treats itself and the requesting follower as a quorum, regardless of the number of voters.
    AssumeLeaderAndFollowerAreQuorum = "asker-is-majority",
    /// A leader confirms reads with `LeadershipCheckMessage`s, which bypass raft-rs, before it has committed an entry
    /// in its term.
    ConfirmTooSoon = "confirm-too-soon",
    /// The response to an earlier round of read confirmation also confirms the reads of the latest round.
    ConfirmLaterReads = "confirm-later-reads",
    /// A flush writes value log pointers to redb without syncing the values first.
    WritePointerBeforeValueSync = "place-before-value",
    /// Value log garbage collection rewrites a value that the same flush replaces.
    GcRewritesReplacedValue = "collect-replaced",
    /// To avoid storing a value twice, a WAL record refers to the raft entry that contains it, although that entry is
    /// in the previous WAL segment. That segment may be overwritten while the reference is still needed.
    ReferenceOtherWalSegment = "quote-other-segment",
    /// When a row is deleted, the memtable drops both the deletion and the row's last write, although redb still has an
    /// older version of the row.
    ForgetRemoval = "forget-removal",
    /// A row replayed from the WAL after a restart is assumed to be absent from redb, although an interrupted flush may
    /// have written it there. A later deletion of the row may then never reach redb.
    AssumeRowAbsentAfterRestart = "new-after-start",
    /// The batches of deferred rows (flushed rows that are not in redb's B-tree yet) are deleted from disk before those
    /// rows have been moved into the tree.
    DeleteDeferredRowsEarly = "forget-runs",
    /// A value log extent is freed while deferred rows (flushed, but not in redb's B-tree yet) still point into it.
    FreeExtentOfDeferredRows = "free-deferred",
    /// The space of a value log extent is released while an open view can still read it.
    FreeExtentUnderOpenReadView = "release-under-view",
    /// A rewrite of the redb file misses the rows that are flushed while it runs.
    RewriteWithoutFlushes = "rewrite-without-flushes",
    /// A non-transactional write modifies a locked key.
    WriteOverLock = "write-over-hold",
    /// A single-shard transaction reads and modifies keys that another transaction has locked.
    TxnIgnoresOtherLocks = "run-over-hold",
    /// A key expires while a transaction has it locked.
    ExpireLockedKey = "expire-held",
    /// A transaction does not lock the keys that it only reads.
    SkipReadLocks = "skip-read-holds",
    /// A get or scan does not wait for a lock whose transaction may write the key.
    ReadIgnoresLock = "read-past-hold",
    /// A follower serves a get of a locked key.
    FollowerReadsPastLock = "follower-reads-past-hold",
    /// A transaction commits although its primary lock is gone.
    CommitWithoutPrimaryLock = "decide-without-anchor",
    /// An aborted transaction can acquire its primary lock again.
    RelockAbortedTxn = "ignore-fence",
    /// The right half of a split forgets which transactions were aborted.
    SplitForgetsAbortedTxns = "split-loses-fence",
    /// A committed transaction's primary lock is released before its writes are applied on the other shards.
    ReleasePrimaryLockFirst = "anchor-first",
    /// A transaction's committed write is applied to a key although the key's lock reserved a different version for the
    /// write.
    ApplyWriteOverAnyLockVersion = "settle-any-version",
    /// A coordinator releases its locks although the outcome of its commit request is unknown.
    UnlockOnUnknownCommit = "release-undecided",
    /// A retried commit request that finds no primary lock is reported as aborted, although the first attempt may have
    /// committed.
    RetriedCommitReportsAbort = "resent-decision-aborts",
    /// A read-only transaction reads each shard only once, without verifying that the reads were consistent.
    ReadOnce = "read-once",
    /// A read-only transaction ignores the write locks of other transactions.
    ReadOnlyTxnIgnoresLocks = "look-past-hold",
    /// A key that was created and deleted again between two reads is considered unchanged.
    MissCreateAndDeleteBetweenReads = "ignore-removals",
    /// After a conflict, a transaction again tries to lock all keys in parallel instead of waiting for them in order.
    SecondTryNoWait = "second-try-no-wait",
    /// After a conflict, some transactions lock their shards in descending order, which can deadlock.
    LockOutOfOrder = "hold-out-of-order",
    /// A transaction is aborted by lock resolution although its coordinator is still working on it.
    AbortActiveTxn = "resolve-working",
    /// A new leader does not scan for the locks that were acquired under earlier leaders.
    MissLocksOfEarlierLeaders = "miss-old-holds",
    /// A consistent snapshot includes a store that paused writes only after another store had resumed them.
    CountLatePause = "count-late-pause",
    /// A consistent snapshot includes a shard whose raft log has changed since the store pinned its read view.
    ConsistentSnapshotWithChangedLog = "cut-changed-log",
    /// A consistent snapshot uses a leader's data without confirming the leadership with a quorum.
    ConsistentSnapshotWithoutQuorum = "cut-unconfirmed",
    /// A consistent snapshot omits committed writes that so far are recorded only in a primary lock.
    ConsistentSnapshotIgnoresPrimaryLock = "cut-ignores-anchor",
    /// A page of a consistent snapshot is read from the latest data instead of the snapshot's pinned read view.
    ConsistentSnapshotReadsLatest = "cut-from-newest",
    /// A scan combines pages that were read at different times without validating them.
    ScanSkipsPageValidation = "scan-joins-unchecked-parts",
    /// When a scan checks that a key range which it has read is still unchanged, it looks for writes, but not for locks
    /// of transactions.
    CheckIgnoresLocks = "scan-check-ignores-locks",
    /// A shard is frozen for a merge although its rows have changed since their size was checked against the limit for
    /// merges.
    FreezeAnyRows = "freeze-any-rows",
    /// A shard that is frozen for a merge accepts writes.
    FrozenWrites = "frozen-writes",
    /// A shard that is frozen for a merge serves reads, and takes part in consistent snapshots.
    FrozenReads = "frozen-reads",
    /// A shard that is frozen for a merge absorbs its right neighbour.
    FrozenShardAbsorbsNeighbour = "frozen-absorbs",
    /// A shard merges with its right neighbour and is split again at the same key. It then applies a repeated request
    /// for the old merge a second time.
    RepeatMergeAfterSplit = "ignore-next",
    /// After a split, the left shard still records its former right neighbour.
    SplitKeepsOldNeighbour = "split-keeps-next",
    /// After a merge, the surviving shard still records the absorbed shard as its right neighbour.
    MergeKeepsOldNeighbour = "merge-keeps-next",
    /// A merge derives the new epoch version from the left shard's alone, so it may not exceed the right shard's.
    MergeLowVersion = "merge-low-version",
    /// A merge keeps the left shard's revision, even if the right shard's is higher.
    MergeLosesRevision = "merge-loses-revision",
    /// A merge forgets which transactions the right shard had aborted.
    MergeForgetsAbortedTxns = "merge-loses-fence",
    /// A merge does not convert the absorbed keys' expiry times to the surviving shard's clock.
    MergeKeepsExpiries = "merge-keeps-expiries",
    /// When a merge converts expiry times to the surviving shard's clock, it uses the last time in the log instead of
    /// the leader's current time.
    MergeUsesStaleClock = "absorb-without-time",
    /// A merge is applied while another replica on the same store still owns the keys that are merged in.
    MergeOverLiveReplica = "absorb-over-owners",
    /// A merge waits for the store's stale replicas of the merged-in keys to be removed, instead of destroying them.
    MergeWaitsForStaleReplicas = "leave-old-owners",
    /// A merge destroys a local replica that owns the absorbed keys at a newer epoch.
    MergeDestroysNewerReplica = "evict-newer",
    /// A merge command that turns out to be a no-op still destroys the local replicas that own the keys it would have
    /// merged.
    NoOpMergeDestroysReplicas = "void-absorb-evicts",
    /// A shard is split before all of its replicas have applied its last merge.
    SplitBeforeMergeIsConfirmed = "split-while-grown",
    /// A merge is confirmed once a majority of the replicas has applied it, instead of all of them.
    ConfirmMergeByMajority = "confirm-by-majority",
    /// A delayed confirmation that all replicas have applied one merge is wrongly accepted for a later merge of the
    /// same shard.
    ReuseMergeConfirmation = "confirm-any-version",
    /// Prophet merges shards across a boundary that an administrator created.
    MergePinned = "merge-pinned",
    /// Prophet merges a shard that is under load.
    MergeBusy = "merge-busy",
    /// Prophet forgets every shard that overlaps a newer one, even if the newer one does not contain its start key.
    ForgetOverlappedShards = "drop-overlapped",
    /// Prophet forgets a shard whose start key lies within another shard, even if that other shard has an older epoch.
    ForgetShardInsideOlderShard = "drop-any-version",
    /// Prophet does not tell the replicas of a merged shard that the shard no longer exists.
    SkipMergedShardRemoval = "forget-dropped",
    /// A range deletion does not stop at a locked key.
    RangeDeleteIgnoresLock = "delete-held",
    /// A read returns a value from a deleted range whose rows have not been physically removed yet.
    ReadDeleted = "read-deleted",
    /// A write sees the old value in a deleted range whose rows have not been physically removed yet.
    WriteOverDeleted = "write-over-deleted",
    /// A range deletion also removes values that were written after it.
    RangeDeleteRemovesNewerValues = "sweep-newer",
    /// The new shard of a split does not inherit the pending range deletions.
    SplitLosesRangeTombstones = "split-loses-deleted",
    /// A replica loses its history of changes for watches in a restart, but treats the empty history as proof that
    /// nothing has changed.
    TrustEmptyWatchHistory = "open-without-floor",
    /// A replica keeps its watch history after installing a snapshot, despite the gap.
    SnapshotKeepsWatchHistory = "snapshot-keeps-floor",
    /// A replica's history of key changes, from which watches are served, still claims to be complete after its oldest
    /// changes are evicted.
    TrustTrimmedWatchHistory = "trim-keeps-floor",
    /// After a split, the new shard's watch history claims to reach back as far as its parent's, but lacks the parent's
    /// changes.
    SplitLosesHistory = "split-loses-history",
    /// After a merge, the surviving shard treats its history of changes for watches as complete for the keys that it
    /// took over, although it lacks their earlier changes.
    TrustWatchHistoryAfterMerge = "merge-without-floor",
    /// A merge invalidates the watch history of the left shard's own keys.
    MergeDiscardsWatchHistory = "merge-raises-floors",
    /// A replica responds to a watch's request for changes to keys outside its range.
    ServeWatchBeyondRange = "poll-beyond-range",
    /// A page of a watch's initial listing reports a later revision than the one at which it was read.
    WatchListingReportsLaterRevision = "list-ahead",
    /// A key's expiry produces no watch event.
    SilentExpiry = "silent-expiry",
    /// A watch that polls a lagging replica lowers its own revision to that replica's older one.
    WatchRevisionGoesBack = "span-goes-back",
    /// A watch accepts changes that do not come after its current revision.
    WatchAcceptsOldChanges = "take-any-answer",
    /// A watch skips compacted changes without sending the `read-again` event that tells the client to list the keys
    /// again.
    WatchSkipsCompactedChanges = "skip-forgotten",
    /// A watch continues after its user has lost the permission to read the keys.
    KeepStreamWithoutRights = "keep-stream-without-rights",
    /// The engine never moves deferred rows (flushed, but not in redb's B-tree yet) into the tree early, no matter how
    /// many value log extents those rows keep from being freed.
    DeferRowsDespitePinnedExtents = "defer-for-long",
    /// The receiver of a snapshot sends no progress responses until the installation is complete.
    InstallSilently = "install-silently",
    /// The shard stats count a row's header as part of its value if the row is in the value log.
    CountRowHeaderAsValue = "count-head-of-long",
    /// After a restart, rows that earlier flushes moved into redb's B-tree are treated as still waiting to be moved.
    ForgetMovedRowsOnRestart = "forget-slices",
    /// After a restart, the engine assumes that a row in a sorted run is already in redb's B-tree if any flush has
    /// merged the row's key range into the tree, even a flush that ran before the row was written.
    EarlierFlushCoversLaterRow = "slice-covers-later",
    /// A leader does not throttle writes while its flush is falling behind.
    SkipWriteThrottling = "outrun-flush",
    /// A flush that runs synchronously within a commit skips value log garbage collection.
    CheckpointKeepsGarbage = "checkpoint-keeps-garbage",
    /// A node detects corrupt values but never repairs them.
    NeverRepair = "never-repair",
    /// A node quarantines its corrupt files without checking that the cluster can do without them.
    QuarantineWithoutSafetyCheck = "leave-without-asking",
    /// A replica hits a corrupt value in the middle of applying an entry, does not roll back the partial changes, and
    /// later applies the whole entry again.
    KeepHalfAnEntry = "keep-half-an-entry",
    /// Prophet ignores the latencies that stores report.
    IgnoreSlowStores = "ignore-slow-stores",
    /// The router abandons a slow read when it retries, instead of letting both attempts run.
    AbandonSlowReadOnRetry = "end-late-reads",
    /// The router forwards all expensive requests immediately, without admission control.
    AdmitAll = "admit-all",
    /// Appends are sent as raft-rs produces them, without flow control or ordering.
    SendAllAppends = "send-all-appends",
    /// A command-line tool retries its writes through other nodes without a client session to deduplicate them.
    RestoreWithoutSession = "restore-without-session",
    /// A restored cluster reuses key versions that the backed-up cluster has already assigned.
    RestoreRepeatsVersions = "restore-repeats-versions",
    /// Prophet removes a voter that the shard needs for a live quorum.
    RemoveNeededVoter = "remove-needed-voter",
    /// Prophet removes a store that a shard needs for a live quorum.
    RemoveNeededStore = "remove-needed-store",
    /// When a draining store is replaced by an empty one on the same node, the new store accepts replicas instead of
    /// continuing the drain.
    ReplacementStoreEndsDrain = "refill-ends-drain",
    /// A witness (a replica that still votes, but must not apply entries because of a corrupt page) applies entries in
    /// order to serve a read.
    WitnessServesReads = "witness-serves-reads",
    /// A node that runs on a copied data directory contacts the nodes of the original cluster.
    CopyContactsOriginalCluster = "talk-to-copies",
    /// A node deletes its quarantined files after a recovery from quorum loss, although they may contain writes that
    /// the recovery lost.
    RemoveFilesAfterRecovery = "remove-files-after-recovery",
    /// A node treats the first I/O error at startup as corruption, and quarantines its files.
    TreatReadErrorAsCorruption = "read-error-is-damage",
    /// A node never clears the corruption marker of a file, even if the file reads correctly again.
    KeepCorruptionMarker = "keep-damage-mark",
    /// A scrub reports a corrupt block as repaired although the file was not rewritten.
    ScrubReportsFalseRepair = "verify-passes-damage",
    /// Quarantined files are put back into use although a new store has replaced the store that they belong to.
    ReuseQuarantinedFilesUnchecked = "take-back-unchecked",
    /// A leader tells its followers that a membership change is committed before that commit is durable on its own
    /// disk.
    AnnounceUnsavedChange = "announce-unsaved-change",
    /// Committed entries that were waiting to be applied are applied after a snapshot that already covers them.
    ApplyBehindSnapshot = "apply-behind-snapshot",
    /// A vote request does not create a missing replica. Only a message from a leader does.
    CandidateCreatesNoVoter = "candidate-creates-no-voter",
    /// A replica that applies a split continues to receive a snapshot from before the split.
    KeepSnapshotOverSplit = "keep-snapshot-over-split",
    /// A learner that still remembers a leader does not offer its data for a recovery from quorum loss.
    HideLearnerData = "hide-learner-data",
    /// A node that has not received the user list yet attributes a retried write to a different client session, so the
    /// retry is not deduplicated.
    RetryAsOtherUser = "retry-as-other-user",
    /// A replica that hit a corrupt page resumes applying entries after a restart, instead of becoming a witness (a
    /// replica that votes but applies nothing).
    WitnessApplies = "witness-applies",
    /// A repair does not search a replica's unapplied entries for a copy of the corrupt value.
    MissCopyInLog = "miss-copy-in-log",
    /// A follower with a full disk accepts a raft snapshot that uses up its last free space. It should accept only
    /// snapshots that hold almost no data.
    SnapshotTakesLastSpace = "snapshot-takes-last-space",
    /// A store with a full disk assumes that a flush needs a quarter of its disk reserve, however small the flush would
    /// be.
    OverestimateFlushSpace = "overrate-flush",
    /// Value log garbage collection uses up the free space that later deletions need.
    GcUsesLastSpace = "collect-into-last-space",
    /// A store reports a new peer store as reachable before it has received any message from it.
    TrustUntriedLink = "trust-untried-link",
    /// A health check queries the nodes twice, and its second round ignores the shards that the first round did not
    /// see, such as those created by a split.
    HealthCheckMissesSplitShards = "lose-trouble-on-split",
    /// Prophet's leader rejects an unknown store without confirming its leadership with a quorum.
    RejectStoreWithoutQuorum = "refuse-unconfirmed",
    /// A Prophet member cannot respond to a raft message if its own metadata does not list the sender as a member.
    IgnoreUnknownMember = "ignore-unknown-member",
    /// A Prophet member on a node that should not lead transfers the leadership as soon as it is elected, instead of
    /// waiting first. The target may be a member that is about to be removed.
    TransferProphetLeaderAtOnce = "hand-back-at-once",
    /// Prophet promotes a learner whose store was removed.
    PromoteOnRemovedStore = "promote-on-removed-store",
    /// A replica move removes a healthy voter although another voter's store is down.
    RemoveHealthyVoter = "remove-sound-voter",
    /// Prophet counts a voter as live until its leader reports it missing, however long its store has sent no
    /// heartbeat.
    CountSilentVoterAsLive = "count-unheard-voter",
    /// An operator keeps waiting for a new replica that does not respond to its leader.
    WaitForSilentReplica = "wait-for-silent-replica",
    /// An operator keeps waiting for a new replica whose store sends no heartbeats.
    WaitForSilentStore = "wait-for-silent-store",
    /// The timeout for registering with Prophet does not grow after an attempt times out.
    FixedRegistrationTimeout = "fixed-registration-timeout",
    /// A node learns the addresses of a new store only from Prophet, and never requests them from the store itself.
    NeverRequestAddresses = "ask-no-addresses",
    /// A leader adds a replica on a store before it has persisted that store's address. The bug also admits peers
    /// without the fencing handshake, which would otherwise mask it.
    SaveAddressesLate = "save-addresses-late",
    /// The rows that an unfinished snapshot has written to the data table are not marked as garbage on disk.
    KeepUnfinishedRows = "keep-unfinished-rows",
    /// The responses in an HTTP batch are numbered in completion order instead of request order.
    NumberResponsesByCompletion = "number-parts-by-end",
    /// A Prophet member can be removed while a new cluster is still waiting for its members to join.
    RemoveMemberEarly = "remove-member-early",
    /// A node proposes every copy of an admin command that the network duplicated.
    ProposeCommandTwice = "propose-command-twice",
    /// A node retries an admin command whose outcome is unknown.
    RepeatUnknownCommand = "repeat-unknown-command",
    /// Deleting a destroyed replica's rows fails at a locked row whose value is corrupt.
    CleanupFailsOnCorruptValue = "sweep-needs-value",
    /// A follower with a full disk accepts a snapshot that leaves space for just one flush. Soon it can neither flush
    /// nor accept another snapshot.
    SnapshotLeavesOneFlush = "snapshot-leaves-one-flush",
    /// A node whose store cannot be opened restarts forever, because it never asks Prophet whether it may quarantine
    /// its files and rejoin empty.
    QuarantineNeedsOpenStore = "refill-needs-store",
    /// The router does not refresh a route whose only known replica is unresponsive, so its reads keep waiting there.
    KeepRouteToSilentReplica = "keep-lone-route",
    /// The router does not learn the leader from the response to a watch's initial listing, so the watch may keep
    /// requesting changes from a removed replica.
    ForgetListingLeader = "forget-listing-leader",
    /// When a peer requests a copy of a value, a node with a corrupt file searches its B-tree before its value log. It
    /// can then hit the corrupt page and exit, although it has an intact copy.
    MissCopyBehindCorruptPage = "miss-copy-behind-damage",
    /// A scrub skips the shard at the end of the key space.
    ScrubSkipsLastShard = "scrub-skips-last-shard",
    /// A corrupt value is declared lost although one replica has not responded.
    LoseValueOnSilence = "lose-value-on-silence",
    /// A corrupt value is declared lost, although a lagging replica could still produce an intact copy by applying the
    /// raft entry that wrote it.
    LoseValueOfLaggard = "lose-value-of-laggard",
    /// A node that is shutting down closes its connections while writes from other nodes are in flight.
    CloseConnectionsWithWritesInFlight = "leave-without-goodbye",
    /// A node that restarted with an empty data directory reports that it has fully rejoined its cluster, although some
    /// shards still have voters on the store that it had before.
    ReadyBeforeReplicasAreRebuilt = "ready-before-refill",
    /// The etcd layer's sequencer (the node that assigns a keyspace's revisions) commits without checking that the
    /// keyspace's head row, which records the current revision and sequencer, is unchanged.
    EtcdCommitWithoutConflictCheck = "etcd-commit-on-any-head",
    /// A read in the etcd layer returns the latest rows, without using the change log to roll them back to the read's
    /// revision.
    EtcdReadWithoutLog = "etcd-read-without-log",
    /// An etcd watch stream reports progress before it has sent the preceding events.
    EtcdProgressEarly = "etcd-progress-early",
    /// A node that takes over as the etcd layer's sequencer (the node that assigns revisions and tracks leases) expires
    /// all leases instead of restoring their TTLs.
    EtcdExpireAtTakeover = "etcd-expire-at-takeover",
    /// The etcd layer's sequencer (the node that assigns revisions and tracks leases) confirms a lease keep-alive
    /// although another node has taken over that role.
    EtcdConfirmAfterTakeover = "etcd-confirm-after-takeover",
    /// The key range at the end of the key space is reserved for the etcd layer although a client has written to it
    /// since it was found empty.
    ReserveEtcdRangeWithoutLock = "reserve-without-lock",
    /// A store adds a replica although it failed to persist the address of that replica's store.
    AddWithoutAddress = "add-without-address",
}
