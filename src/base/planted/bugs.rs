//! The list of planted bugs. Their names are released, since plans and command lines have them.

macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident = $name:literal,)*) => {
        /// A bug that can be planted.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Bug { $($(#[$doc])* $bug,)* }

        impl Bug {
            /// All bugs.
            pub const ALL: &[Bug] = &[$(Bug::$bug,)*];

            /// Its name on the command line.
            pub fn name(self) -> &'static str {
                match self { $(Bug::$bug => $name,)* }
            }
        }
    };
}

bugs! {
    /// A commit returns before its sync.
    SkipSync = "skip-sync",
    /// A shard keeps no results for the retry of a transaction.
    ForgetResults = "forget-results",
    /// The Rust client counts the TTL of a lock from the answer, instead of from the first try.
    LockFromAnswer = "lock-from-answer",
    /// The Rust client takes a lock for held after its TTL.
    OverstayLock = "overstay-lock",
    /// The journal is not synced, and the engine reports that it is.
    PretendSync = "pretend-sync",
    /// A write is answered when it is proposed.
    AcknowledgeBeforeCommit = "acknowledge-before-commit",
    /// A leader answers reads without asking a majority whether it still leads.
    ReadWithoutQuorum = "read-without-quorum",
    /// A node that starts lets every client in, until Prophet sends it the users.
    ForgetUsers = "forget-users",
    /// Prophet admits a new node to a cluster that has users, although it does not trust the network.
    AdmitAnyNode = "admit-any-node",
    /// A follower answers reads without asking its leader for a read index.
    ReadWithoutLeader = "read-without-leader",
    /// Term and vote are not written.
    ForgetVote = "forget-vote",
    /// After a restart the last entry is applied again.
    ApplyTwice = "apply-twice-after-restart",
    /// The router repeats a write whose outcome is unknown.
    RetryUnknown = "retry-unknown-write",
    /// A store proposes every copy of a duplicated request.
    ProposeDuplicate = "propose-doubled-envelope",
    /// A node with an empty folder founds a cluster although a running one called it.
    FoundTwice = "found-second-cluster",
    /// The first of the peers founds a cluster although another one has not answered.
    FoundOnSilence = "found-on-silence",
    /// A node with `peers` takes writes before its new cluster is replicated.
    WriteUnreplicated = "write-before-replication",
    /// A node with `hold-upgrade` reports its new build.
    IgnoreHold = "ignore-held-upgrade",
    /// An incremental backup does not record the keys that were deleted.
    OmitDeletions = "increment-without-deletions",
    /// A node with an old copy of its data folder takes part.
    TrustCopies = "trust-old-copies",
    /// A node takes the messages of a restarted one without proof that its folder continues the last one.
    AdmitUnproven = "admit-unproven-folder",
    /// A node takes messages, and older users, from a store that it knows as gone.
    ListenToGivenUp = "listen-to-given-up",
    /// A node rounds the versions of other folders down before it saves them.
    RoundSavedVersions = "round-saved-versions",
    /// A follower goes on, and answers reads, although its leader has other entries than it has committed.
    IgnoreForkedLog = "ignore-forked-log",
    /// A restore destroys a replica once the shard that absorbed it serves, with the last log of keys that were split
    /// off before.
    RestoreAbsorberFirst = "restore-absorber-first",
    /// The shards of a restore regain their replicas only up to `low-space-ratio`.
    RestoreOneReplica = "restore-one-replica",
    /// A removed replica takes all its rows along, also those of a shard that it never split off.
    RemoveUnprovenKeys = "remove-unproven-keys",
    /// A follower that has missed a split keeps its rows from a recovery, since it knows its leader.
    IgnoreFollowerBehind = "ignore-follower-behind",
    /// A replica that skips a split by a snapshot sweeps the rows of the other half after a while.
    SweepSkippedHalf = "sweep-skipped-half",
    /// A member of Prophet that lost its data folder gets its old replica id again.
    ReviveMember = "revive-lost-member",
    /// Commands are applied whatever their epoch.
    DropEpochCheck = "drop-epoch-check",
    /// A read is answered although the key belongs to another shard by now. Neither the admission nor the view checks
    /// it.
    DropRangeCheck = "drop-range-check-of-reads",
    /// A report that a replica was removed is believed whatever its epoch and replica id.
    HonourAnyDestroy = "honour-any-destroy",
    /// A replica of a shard that Prophet does not know destroys itself.
    ObeyUnknown = "obey-unknown-as-destroy",
    /// A removed replica still answers reads.
    ReadAfterRemoval = "read-after-removal",
    /// A snapshot is installed with the index before its own.
    SnapshotIndex = "snapshot-without-applied-index",
    /// The vote of a replica that waited for its split is forgotten. A candidate creates that replica early.
    LoseVoteOnSplit = "lose-vote-on-split",
    /// Prophet's leader gives ids that an earlier leader may have given.
    GiveIdTwice = "give-id-twice",
    /// A removed learner is not notified of its removal, and does not ask.
    LingeringLearner = "lingering-learner",
    /// Prophet takes a store's last saved heartbeat for the time since which it is silent.
    DownFromSaved = "down-from-saved-heartbeats",
    /// The applied index is on disk one batch before the data, as in etcd 3.5.
    AppliedAhead = "applied-index-before-its-data",
    /// A destroyed replica is created again under its old id, without its votes, as in RethinkDB when a table was
    /// reconfigured.
    ComeBack = "removed-replica-comes-back",
    /// The end of a sweep is not written. After a restart the range is swept again, and may belong to a new replica by
    /// then, as in TiKV.
    OverlappedDestroy = "destroy-over-a-new-replica",
    /// An order of Prophet is followed whatever `conf_ver` it names.
    ObeyStale = "stale-operator-obeyed",
    /// raft counts a new learner as a voter, although it has no data.
    PhantomVoter = "phantom-voter",
    /// The read index of a shard counts for the half that was split off, as long as the reader knows of no other split.
    ReadAcrossSplit = "read-index-kept-across-split",
    /// Every replica whose parent leads takes the first term of a new shard, not only the proposer's.
    ManyFirstLeaders = "inherit-without-proposing",
    /// A snapshot leaves old rows where it has no new ones.
    KeepOldRows = "snapshot-over-old-rows",
    /// The router's pause depends on the order of a hash set, whose keys the thread drew before the run. (Within a run
    /// madsim answers `getrandom`.)
    LeakHashOrder = "leak-hash-order",
    /// The router's pause depends on a counter of the whole process.
    LeakCounter = "leak-global-counter",
    /// The router's pause depends on the host's clock, read before the run. (Within a run madsim answers
    /// `clock_gettime`.)
    LeakClock = "leak-real-clock",
    /// The row of a replica keeps the term of its old truncation point after a snapshot, and a restart reads it.
    ForgetSnapshotTerm = "forget-snapshot-term",
    /// A new leader asks for a read index before its term's first commit. raft-rs drops that.
    AskTooSoon = "read-index-before-first-commit",
    /// A change of the split key itself counts for the left half.
    CountSplitKey = "count-split-key-left",
    /// A scan ends at a shard without matching rows, although the next one may have some.
    EndAtEmptyPage = "scan-ends-at-empty-page",
    /// The keys of an abandoned snapshot stay reserved.
    KeepReservation = "keep-reserved-keys",
    /// A store learns of free disk space from its own commits only.
    CheckSpaceOnce = "check-space-once",
    /// The engine reads an empty value in the journal as a removed row.
    ReplayEmptyAsRemoved = "replay-empty-as-removed",
    /// A router that found no new route never ends that search, and begins no other.
    RefreshForEver = "refresh-for-ever",
    /// Prophet's leader counts a removed replica for the store that it left.
    WeighTheGone = "weigh-removed-replicas",
    /// A node sends requests that its cluster does not know yet.
    UseVersionEarly = "use-version-early",
    /// A flush leaves out the rows that were removed.
    FlushNoRemovals = "flush-without-removals",
    /// The first part of a flush says that all of it is written.
    MarkTooSoon = "mark-before-the-rows",
    /// A flush begins before the journal is synced.
    FlushTooSoon = "flush-before-sync",
    /// A segment of the journal is used again before its batches are in redb.
    ReuseSegment = "reuse-segment-before-flush",
    /// A start does not write the records again whose sync may have failed.
    TrustPageCache = "trust-page-cache",
    /// A request that was refused for too many in flight counts as one in flight for ever.
    CountRefused = "count-refused-requests",
    /// The later pages of an export come from the newest view.
    ExportFromNewest = "export-from-newest",
    /// A node judges the condition of a write by a read of its own, and then writes without a condition.
    JudgeTooSoon = "judge-before-proposal",
    /// The right half of a split counts its writes anew.
    LoseRevision = "lose-revision-on-split",
    /// A new leader takes its own clock for the time of the shard.
    OwnTime = "time-of-the-node",
    /// TTLs do not run while all replicas of a shard are down.
    IgnoreStops = "ttls-ignore-stops",
    /// TTLs do not run while a process is frozen.
    IgnoreStalls = "ttls-ignore-stalls",
    /// The time for which a request waits is added to its absolute expiry.
    IgnoreWaits = "ttls-ignore-waits",
    /// A restarted leader measures its downtime by the fastest wall clock, and not by a majority.
    TrustFastestWallClock = "trust-fastest-wall-clock",
    /// A shard forgets write ids during an outage.
    OutageAgesIds = "outage-ages-ids",
    /// The removal of a key whose TTL was over removes a newer value too.
    ExpireNewer = "expire-newer-value",
    /// A copy of a write changes the key again.
    ForgetWriteIds = "forget-write-ids",
    /// A changed request with the same `Idempotency-Key` counts as a new write.
    AcceptChangedRetry = "accept-changed-retry",
    /// A deleted key does not remember its writes.
    ForgetIdsOfDeleted = "forget-write-ids-on-delete",
    /// The followers of a killed leader wait for their election time-out.
    IgnoreGone = "no-fast-failover",
    /// A node that stops keeps its leaderships.
    KeepLeaderships = "stop-without-hand-over",
    /// A store panics over each scan.
    PanicOverScan = "panic-over-scan",
    /// A follower answers reads while a snapshot replaces its rows.
    ReadDuringInstall = "read-during-install",
    /// A follower answers only the local reads of the etcd layer while a snapshot replaces its rows.
    ReadLocallyDuringInstall = "read-locally-during-install",
    /// A leader starts the round for a follower's read under the follower's own context, also for a duplicate.
    ReuseReadContext = "reuse-read-context",
    /// The member of Prophet that goes on alone takes over nothing that the other nodes know.
    RecoverAlone = "recover-from-own-knowledge",
    /// The preview of a recovery goes by the routes of the node that is asked.
    PreviewAlone = "preview-from-own-routes",
    /// A store carries out a recovery with the keys of a shard whose leader it hears.
    TakeLivingKeys = "recover-over-a-living-shard",
    /// A backup leaves out the TTLs of keys.
    BackUpNoLifetimes = "back-up-without-ttls",
    /// A restore gives each key the TTL that it had left in the backup, however old that is.
    RestoreIgnoresStamp = "restore-ignores-stamp",
    /// A restore ages the unchanged keys of a point by the wall clock of the machine that has made it.
    AgePointsByWallClock = "age-points-by-wall-clock",
    /// A restore sends text as JSON, whose escapes make a valid value longer than a body may be.
    RestoreAsJson = "restore-as-json",
    /// A turn that changes term or vote, and appends no entry, is committed without a sync.
    VoteWithoutSync = "vote-without-sync",
    /// A read on a follower joins the ReadIndex that is under way, instead of waiting for the next one.
    JoinReadIndex = "join-read-index-under-way",
    /// A replica that was absent once when its group went quiet counts as absent whenever the group is quiet.
    StayAbsent = "stay-absent-when-quiet",
    /// The leader of a split does not subtract the changes between the preparation and the view that it counts.
    CountChangesTwice = "count-split-changes-twice",
    /// An installation does not write down that the old rows are gone, so a restart removes the new ones too.
    ClearAgain = "clear-again-after-restart",
    /// A destroyed replica leaves its hard state to the next replica of its shard on this store.
    LeaveHardState = "leave-hard-state-behind",
    /// The flush that a start takes up again gets the mark of the whole journal, not that of its own segment.
    ResumeWithLastMark = "resume-flush-with-last-mark",
    /// Only the router's last try decides whether a write that it has repeated may have happened.
    ForgetUnsureTry = "forget-unsure-try",
    /// A scan that has found rows and goes on in the next shard forgets the end of its range.
    ScanPastEnd = "scan-past-its-end",
    /// A shard that has lost its majority counts its versions on from those of the replica that is left.
    ReuseVersions = "reuse-versions-after-recovery",
    /// A new leader looks for keys with a TTL before it has applied the entries of earlier leaders.
    WalkTooSoon = "walk-before-own-term",
    /// An export whose view is gone goes on in a new view, instead of being refused.
    ResumeLostExport = "resume-lost-export",
    /// The commands of a pipeline keep their order only within each shard, whatever the setting is.
    OvertakeInPipeline = "overtake-in-pipeline",
    /// A pipeline reads the keys of several shards only once.
    PipelineReadsOnce = "pipeline-reads-once",
    /// `TIME` in a script shows the wall clock of the node that runs it.
    ScriptTimeOfNode = "script-time-of-node",
    /// A Redis connection keeps the rights that its user had at `AUTH`.
    KeepLogin = "keep-rights-of-login",
    /// Prophet expects a store's heartbeats at the interval of the present settings, not at the one it promised.
    IgnorePromise = "ignore-promised-heartbeat",
    /// A connection that a name has led to the wrong node is kept.
    KeepWrongPeer = "keep-wrong-peer",
    /// Each connect waits for a look-up of its own, which ends when the connect is given up.
    WaitForSlowName = "wait-for-slow-name",
    /// No request goes through a third node.
    NeverForward = "never-forward",
    /// A follower acknowledges entries that are staged and not synced.
    AcknowledgeBeforeSync = "acknowledge-before-sync",
    /// A leader counts itself for entries that are staged and not synced.
    CountOwnBeforeSync = "count-own-before-sync",
    /// A sync counts for the batches that were staged while it ran.
    SyncCoversLater = "sync-covers-later",
    /// A follower confirms the reads of a leader of another term.
    AgreeInAnyTerm = "agree-in-any-term",
    /// A leader takes itself and the follower that asks for a majority, however many voters there are.
    AskerIsMajority = "asker-is-majority",
    /// A leader confirms reads directly before it has committed an entry of its term.
    ConfirmTooSoon = "confirm-too-soon",
    /// The answer to a direct round confirms the reads of the last one.
    ConfirmLaterReads = "confirm-later-reads",
    /// redb gets the places of long values that are not synced.
    PlaceBeforeValue = "place-before-value",
    /// The collector of garbage writes a value again that the same flush replaces.
    CollectReplaced = "collect-replaced",
    /// A row in the journal quotes an entry of the segment before.
    QuoteOtherSegment = "quote-other-segment",
    /// The removal of a row is dropped with its last change, though redb has an older one.
    ForgetRemoval = "forget-removal",
    /// A row still counts as unknown to redb after a start, though an interrupted flush may have written it.
    NewAfterStart = "new-after-start",
    /// The runs of earlier flushes are removed while their rows are deferred.
    ForgetRuns = "forget-runs",
    /// An extent is freed while only deferred rows have places in it.
    FreeDeferred = "free-deferred",
    /// The space of an extent returns to the disk while a view can read it.
    ReleaseUnderView = "release-under-view",
    /// A copy of redb's file lacks what flushes write meanwhile.
    RewriteWithoutFlushes = "rewrite-without-flushes",
    /// A plain write changes a locked key.
    WriteOverHold = "write-over-hold",
    /// A transaction of one shard reads and changes locked keys.
    RunOverHold = "run-over-hold",
    /// A locked key expires.
    ExpireHeld = "expire-held",
    /// A transaction locks only the keys that it may write.
    SkipReadHolds = "skip-read-holds",
    /// A get or a scan does not wait for a lock whose owner may write.
    ReadPastHold = "read-past-hold",
    /// A follower answers the get of a locked key.
    FollowerReadsPastHold = "follower-reads-past-hold",
    /// A transaction commits although its primary lock is gone.
    DecideWithoutAnchor = "decide-without-anchor",
    /// An aborted transaction gets a new primary lock.
    IgnoreFence = "ignore-fence",
    /// The right half of a split forgets which transactions were aborted.
    SplitLosesFence = "split-loses-fence",
    /// The primary lock of a committed transaction is released before its writes are settled.
    AnchorFirst = "anchor-first",
    /// A write is settled over a lock that has reserved another version.
    SettleAnyVersion = "settle-any-version",
    /// A coordinator releases its keys although its decision got no answer.
    ReleaseUndecided = "release-undecided",
    /// A decision that is sent again and finds no primary lock is said not to have happened.
    ResentDecisionAborts = "resent-decision-aborts",
    /// A transaction that only reads asks each shard once.
    ReadOnce = "read-once",
    /// A transaction that only reads ignores locks whose owners may write.
    LookPastHold = "look-past-hold",
    /// A key that came and went counts as unchanged.
    IgnoreRemovals = "ignore-removals",
    /// After a conflict a transaction tries all keys at once again.
    SecondTryNoWait = "second-try-no-wait",
    /// After a conflict some transactions wait for their shards in descending order.
    HoldOutOfOrder = "hold-out-of-order",
    /// A transaction is aborted although its coordinator works on it.
    ResolveWorking = "resolve-working",
    /// A new leader does not look for the locks that were taken under earlier leaders.
    MissOldHolds = "miss-old-holds",
    /// A cut counts a store whose pause began after another one had ended.
    CountLatePause = "count-late-pause",
    /// A cut takes a shard whose log has changed since the view.
    CutChangedLog = "cut-changed-log",
    /// A cut takes the view of a leader that no majority has confirmed.
    CutUnconfirmed = "cut-unconfirmed",
    /// A cut lacks the committed writes that only a primary lock has.
    CutIgnoresAnchor = "cut-ignores-anchor",
    /// A page of a cut is read from the newest view.
    CutFromNewest = "cut-from-newest",
    /// A scan joins the pages that it has read at different times, and checks none of them.
    JoinUnchecked = "scan-joins-unchecked-parts",
    /// The check of a scan's part looks for changes, and not for locks.
    CheckIgnoresLocks = "scan-check-ignores-locks",
    /// A shard is frozen although its rows have changed since they were measured.
    FreezeAnyRows = "freeze-any-rows",
    /// A frozen shard takes writes.
    FrozenWrites = "frozen-writes",
    /// A frozen shard answers reads, and is a piece of a cut.
    FrozenReads = "frozen-reads",
    /// A frozen shard absorbs its right neighbour.
    FrozenAbsorbs = "frozen-absorbs",
    /// A shard absorbs a shard again that it has absorbed, after a split at the same key.
    IgnoreNext = "ignore-next",
    /// A split leaves the old shard with its former right neighbour.
    SplitKeepsNext = "split-keeps-next",
    /// A merge leaves the grown shard with its former right neighbour.
    MergeKeepsNext = "merge-keeps-next",
    /// The version after a merge exceeds only that of the left shard.
    MergeLowVersion = "merge-low-version",
    /// A merge goes on with the revision of the left shard.
    MergeLosesRevision = "merge-loses-revision",
    /// A merge goes on with the fence of the left shard.
    MergeLosesFence = "merge-loses-fence",
    /// A merge leaves expiries in the time of the shard that has ended.
    MergeKeepsExpiries = "merge-keeps-expiries",
    /// A merge counts from the last time in the log, and not from that of the leader.
    AbsorbWithoutTime = "absorb-without-time",
    /// A merge is applied while its keys have another owner on the store.
    AbsorbOverOwners = "absorb-over-owners",
    /// A merge waits for others to remove the old owners of its keys.
    LeaveOldOwners = "leave-old-owners",
    /// A merge destroys a newer owner of its keys.
    EvictNewer = "evict-newer",
    /// A merge that has no effect destroys the owners of its keys.
    VoidAbsorbEvicts = "void-absorb-evicts",
    /// A shard is split before all members have applied its merge.
    SplitWhileGrown = "split-while-grown",
    /// A merge is confirmed when most members have applied it.
    ConfirmByMajority = "confirm-by-majority",
    /// The confirmation of a merge counts for a later one.
    ConfirmAnyVersion = "confirm-any-version",
    /// Prophet merges shards across a boundary that an administrator has made.
    MergePinned = "merge-pinned",
    /// Prophet merges a shard that is busy.
    MergeBusy = "merge-busy",
    /// Prophet drops a shard that overlaps a newer one, wherever it begins.
    DropOverlapped = "drop-overlapped",
    /// Prophet drops a shard whose first key is in an older one.
    DropAnyVersion = "drop-any-version",
    /// Prophet does not answer the replicas of a shard that it has dropped.
    ForgetDropped = "forget-dropped",
    /// The deletion of a range passes a locked key.
    DeleteHeld = "delete-held",
    /// A read finds a value of a deleted range that is not swept yet.
    ReadDeleted = "read-deleted",
    /// A command finds a value of a deleted range that is not swept yet.
    WriteOverDeleted = "write-over-deleted",
    /// A value that was written after the deletion of its range is deleted too.
    SweepNewer = "sweep-newer",
    /// The new shard of a split forgets the deleted ranges.
    SplitLosesDeleted = "split-loses-deleted",
    /// A replica that starts takes its empty history for complete.
    OpenWithoutFloor = "open-without-floor",
    /// A replica keeps its history over a snapshot.
    SnapshotKeepsFloor = "snapshot-keeps-floor",
    /// A history that drops its oldest changes still counts as complete.
    TrimKeepsFloor = "trim-keeps-floor",
    /// The new shard of a split gets the floor, but not the changes.
    SplitLosesHistory = "split-loses-history",
    /// A history counts as complete for the keys that a merge has brought.
    MergeWithoutFloor = "merge-without-floor",
    /// A merge raises the floor of the left shard's own keys.
    MergeRaisesFloors = "merge-raises-floors",
    /// A replica answers a poll for keys that it does not have.
    PollBeyondRange = "poll-beyond-range",
    /// A page of a list names a later revision than that of its view.
    ListAhead = "list-ahead",
    /// An expiry is no event.
    SilentExpiry = "silent-expiry",
    /// A watch takes the revision of a lagging replica.
    SpanGoesBack = "span-goes-back",
    /// A watch takes an answer for another position than its own.
    TakeAnyAnswer = "take-any-answer",
    /// A watch passes over lost changes without a `read-again`.
    SkipForgotten = "skip-forgotten",
    /// A watch goes on after its user has lost the rights.
    KeepStreamWithoutRights = "keep-stream-without-rights",
    /// Rows stay deferred, however many extents they keep from being freed.
    DeferForLong = "defer-for-long",
    /// The sender of a snapshot hears nothing until its installation is over.
    InstallSilently = "install-silently",
    /// The head of a row counts as a part of its value, if that is in the file of long values.
    CountHeadOfLong = "count-head-of-long",
    /// A start defers the rows again that earlier flushes have moved into the tree.
    ForgetSlices = "forget-slices",
    /// A start takes a row for moved into the tree by a flush that came before the row.
    SliceCoversLater = "slice-covers-later",
    /// A leader takes writes at any rate while its flush is late.
    OutrunFlush = "outrun-flush",
    /// A commit that overtakes a flush collects no garbage in its place.
    CheckpointKeepsGarbage = "checkpoint-keeps-garbage",
    /// A node finds damaged values, and leaves them so.
    NeverRepair = "never-repair",
    /// A node gives its damaged files up, whether or not the cluster can do without them.
    LeaveWithoutAsking = "leave-without-asking",
    /// A replica keeps the changes of an entry that has met a damaged value, and applies the entry again.
    KeepHalfAnEntry = "keep-half-an-entry",
    /// Prophet takes no notice of the delays that stores report.
    IgnoreSlowStores = "ignore-slow-stores",
    /// A read that is late is given up for the next try.
    EndLateReads = "end-late-reads",
    /// A router sends all costly requests on at once.
    AdmitAll = "admit-all",
    /// Appends leave as raft-rs makes them, without a window or an order.
    SendAllAppends = "send-all-appends",
    /// A tool repeats its writes through other nodes without a client session.
    RestoreWithoutSession = "restore-without-session",
    /// A restored cluster hands out the versions of the backup's cluster again.
    RestoreRepeatsVersions = "restore-repeats-versions",
    /// Prophet removes a voter without which the shard has no live majority.
    RemoveNeededVoter = "remove-needed-voter",
    /// Prophet removes a store without which a shard has no live majority.
    RemoveNeededStore = "remove-needed-store",
    /// The successor of a drained store takes replicas again.
    RefillEndsDrain = "refill-ends-drain",
    /// A witness asks for a read index, and so applies entries.
    WitnessServesReads = "witness-serves-reads",
    /// A copy of a data folder calls the nodes of its original.
    TalkToCopies = "talk-to-copies",
    /// A node deletes the files that it set aside, although a recovery may have lost their writes.
    RemoveFilesAfterRecovery = "remove-files-after-recovery",
    /// A node gives its files up at the first read error of a start.
    ReadErrorIsDamage = "read-error-is-damage",
    /// A node never checks its mark of a damaged file again.
    KeepDamageMark = "keep-damage-mark",
    /// A scrub counts a damaged block as repaired although the file was not rewritten.
    VerifyPassesDamage = "verify-passes-damage",
    /// Files that were set aside are taken back although their store has a successor.
    TakeBackUnchecked = "take-back-unchecked",
    /// A leader reveals a committed change of members before that is on its disk.
    AnnounceUnsavedChange = "announce-unsaved-change",
    /// Entries that waited to be applied are applied after a snapshot that covers them.
    ApplyBehindSnapshot = "apply-behind-snapshot",
    /// Only a leader's message creates a missing replica.
    CandidateCreatesNoVoter = "candidate-creates-no-voter",
    /// A replica that applies a split goes on receiving a snapshot from before that split.
    KeepSnapshotOverSplit = "keep-snapshot-over-split",
    /// A learner that remembers a leader does not report its data for a recovery.
    HideLearnerData = "hide-learner-data",
    /// A retry through a node that knows no users yet counts as a write of another session.
    RetryAsOtherUser = "retry-as-other-user",
    /// A replica that has met a damaged page applies entries again after a restart.
    WitnessApplies = "witness-applies",
    /// A repair does not look for a value in the entries that a replica has not applied.
    MissCopyInLog = "miss-copy-in-log",
    /// A full follower gives its last space to a snapshot that still has rows.
    SnapshotTakesLastSpace = "snapshot-takes-last-space",
    /// A full disk keeps a quarter of its reserve for a flush, however few rows wait.
    OverrateFlush = "overrate-flush",
    /// The collector of garbage copies values into the space that later deletions need.
    CollectIntoLastSpace = "collect-into-last-space",
    /// A store reports that it hears a new neighbour before any message has come.
    TrustUntriedLink = "trust-untried-link",
    /// The second look of a diagnosis leaves out the shards that the first has not seen.
    LoseTroubleOnSplit = "lose-trouble-on-split",
    /// A leader of Prophet refuses an unknown store without asking a majority whether it still leads.
    RefuseUnconfirmed = "refuse-unconfirmed",
    /// A member of Prophet cannot answer a member that its own data lack.
    IgnoreUnknownMember = "ignore-unknown-member",
    /// A new leader of Prophet on an avoided node hands back at once, also to a member that is to be removed.
    HandBackAtOnce = "hand-back-at-once",
    /// Prophet promotes a learner whose store was removed.
    PromoteOnRemovedStore = "promote-on-removed-store",
    /// A move removes a sound voter although another voter's store is down.
    RemoveSoundVoter = "remove-sound-voter",
    /// A voter counts as live until its leader misses it, however long its store has been silent.
    CountUnheardVoter = "count-unheard-voter",
    /// An operator waits for a new replica that does not answer its leader.
    WaitForSilentReplica = "wait-for-silent-replica",
    /// An operator waits for a new replica whose store does not report.
    WaitForSilentStore = "wait-for-silent-store",
    /// The timeout of a registration does not grow.
    FixedRegistrationTimeout = "fixed-registration-timeout",
    /// A node learns the addresses of a later store only from Prophet.
    AskNoAddresses = "ask-no-addresses",
    /// A leader adds a replica on a store whose address is not on its own disk yet. Admission would stop a copy
    /// that lacks the address, so it is off too.
    SaveAddressesLate = "save-addresses-late",
    /// The rows that an unfinished snapshot has written in place are not marked as garbage on the disk.
    KeepUnfinishedRows = "keep-unfinished-rows",
    /// The answers of a batch are numbered in the order in which its parts end.
    NumberPartsByEnd = "number-parts-by-end",
    /// A member of Prophet is removed while a new cluster waits for its members.
    RemoveMemberEarly = "remove-member-early",
    /// A node proposes every copy of an administrator's duplicated command.
    ProposeCommandTwice = "propose-command-twice",
    /// A node repeats an administrator's command whose outcome is unknown.
    RepeatUnknownCommand = "repeat-unknown-command",
    /// The removal of a destroyed replica's rows fails at a locked row whose value is damaged.
    SweepNeedsValue = "sweep-needs-value",
    /// A full follower takes a snapshot that leaves just the space of one flush, and soon can neither flush nor take
    /// one.
    SnapshotLeavesOneFlush = "snapshot-leaves-one-flush",
    /// A node whose store cannot be opened does not ask Prophet whether it can be spared, and restarts for ever.
    RefillNeedsStore = "refill-needs-store",
    /// A router whose only known replica of a shard is silent asks for no newer route while its reads wait there.
    KeepLoneRoute = "keep-lone-route",
    /// A router does not learn a leader from a list, so each poll of a watch may go to a replica that has left.
    ForgetListingLeader = "forget-listing-leader",
    /// A node with a damaged page looks for a peer's damaged value only through its tree.
    MissCopyBehindDamage = "miss-copy-behind-damage",
    /// A scrub leaves out the shard with the last keys.
    ScrubSkipsLastShard = "scrub-skips-last-shard",
    /// A damaged value counts as lost although a replica has not answered.
    LoseValueOnSilence = "lose-value-on-silence",
    /// A damaged value counts as lost although a replica that is behind can still get its entry.
    LoseValueOfLaggard = "lose-value-of-laggard",
    /// A node that stops closes its connections while writes of other nodes are on their way.
    LeaveWithoutGoodbye = "leave-without-goodbye",
    /// A node with an empty folder is strictly ready while shards still count on its old store.
    ReadyBeforeRefill = "ready-before-refill",
    /// A sequencer of the etcd layer commits although the head has changed.
    EtcdCommitOnAnyHead = "etcd-commit-on-any-head",
    /// A read of the etcd layer takes the rows as they are, without the log.
    EtcdReadWithoutLog = "etcd-read-without-log",
    /// A watch stream of the etcd layer reports progress before it has sent the events.
    EtcdProgressEarly = "etcd-progress-early",
    /// A new sequencer of the etcd layer gives no lease its TTL again.
    EtcdExpireAtTakeover = "etcd-expire-at-takeover",
    /// A sequencer of the etcd layer confirms a keep-alive although the head names its successor.
    EtcdConfirmAfterTakeover = "etcd-confirm-after-takeover",
    /// The range of the etcd layer is reserved although a client has written a key since it was found empty.
    ReserveWithoutLock = "reserve-without-lock",
    /// A store adds a replica although it could not save the address of that replica's store.
    AddWithoutAddress = "add-without-address",
}
