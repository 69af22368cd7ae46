//! The list of planted bugs. There are at most 100, so a new one has to replace another. Saved plans and command lines
//! refer to them by name.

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
    // Each invariant has a bug that breaks it.

    /// A write is acknowledged when it is proposed, before it is committed.
    AcknowledgeBeforeCommit = "acknowledge-before-commit",
    /// A leader serves reads without confirming its leadership with a quorum.
    ReadWithoutQuorum = "read-without-quorum",
    /// A follower serves reads without requesting a read index from its leader.
    ReadWithoutLeader = "read-without-leader",
    /// The router retries a non-idempotent write whose outcome is unknown.
    RetryUnknown = "retry-unknown-write",
    /// A store proposes every copy of a request that the network duplicated.
    ProposeDuplicate = "propose-doubled-envelope",
    /// An engine commit returns without syncing the WAL.
    SkipSync = "skip-sync",
    /// The engine reports the WAL as synced without syncing it.
    PretendSync = "pretend-sync",
    /// A replica does not persist its term and vote.
    ForgetVote = "forget-vote",
    /// A raft snapshot is labelled with an index one below the applied index of its data.
    SnapshotIndex = "snapshot-without-applied-index",
    /// A replica applies its last applied entry again after a restart.
    ApplyTwice = "apply-twice-after-restart",
    /// A flush does not apply deletions.
    FlushNoRemovals = "flush-without-removals",
    /// Prophet's leader allocates ids that an earlier leader may already have allocated.
    GiveIdTwice = "give-id-twice",
    /// A removed learner is not notified of its removal, and never asks Prophet whether it is still a member.
    LingeringLearner = "lingering-learner",
    /// A store panics on every scan.
    PanicOverScan = "panic-over-scan",
    /// The task that handles SIGHUP in a server process panics when the signal arrives.
    PanicOnHangup = "panic-on-hangup",
    /// The shard stats count a row's header as part of its value if the row is in the value log.
    CountRowHeaderAsValue = "count-head-of-long",
    /// A node sends requests that the cluster version does not allow yet.
    UseVersionEarly = "use-version-early",
    /// A Redis connection keeps the permissions that its user had at the time of `AUTH`.
    KeepPermissionsFromLogin = "keep-rights-of-login",
    /// The dry run of a recovery from quorum loss uses only the shard routes known to the node that received the
    /// request.
    PreviewAlone = "preview-from-own-routes",
    /// The right half of a split restarts its revision from zero.
    LoseRevision = "lose-revision-on-split",
    /// A retried write is not deduplicated, and is applied again.
    ForgetWriteIds = "forget-write-ids",
    /// An etcd watch stream reports progress before it has sent the preceding events.
    EtcdProgressEarly = "etcd-progress-early",
    /// Prophet ignores the latencies that stores report.
    IgnoreSlowStores = "ignore-slow-stores",
    /// Appends are sent as raft-rs produces them, without flow control or ordering.
    SendAllAppends = "send-all-appends",
    /// The router's retry delay depends on the iteration order of a hash set that was seeded before the simulation.
    /// (During a simulation, madsim intercepts `getrandom`.)
    LeakHashOrder = "leak-hash-order",
    /// The router's retry delay depends on a process-wide counter, which breaks determinism.
    LeakCounter = "leak-global-counter",

    // These are hard for a search to find, as are many of the reversals below.

    /// A new leader scans for keys with a TTL before it has applied the entries of earlier leaders.
    ScanTtlsBeforeOwnTerm = "walk-before-own-term",
    /// A retried commit request that finds no primary lock is reported as aborted, although the first attempt may have
    /// committed.
    RetriedCommitReportsAbort = "resent-decision-aborts",
    /// A vote request creates a replica before its split is applied, and applying the split then erases its vote.
    LoseVoteOnSplit = "lose-vote-on-split",
    /// A follower read joins the ReadIndex round that is already in flight instead of waiting for the next one.
    JoinReadIndex = "join-read-index-under-way",
    /// A snapshot installation does not persist that the old rows are deleted, so a restart deletes the new rows too.
    ClearSnapshotRowsTwice = "clear-again-after-restart",

    // Each of these reverts the fix of a bug that lost data or service, and shows that its regression test can fail.

    /// A leader uses the context from a follower's ReadIndex request as the context of its own ReadIndex round, even if
    /// the request is a duplicate.
    ReuseReadContext = "reuse-read-context",
    /// A node that runs on a stale copy of its data directory is admitted to the cluster.
    AdmitStaleDataDir = "trust-old-copies",
    /// A node quarantines its corrupt files without checking that the cluster can do without them.
    QuarantineWithoutSafetyCheck = "leave-without-asking",
    /// A leader does not throttle writes while its flush is falling behind.
    SkipWriteThrottling = "outrun-flush",
    /// A command-line tool retries its writes through other nodes without a client session to deduplicate them.
    RestoreWithoutSession = "restore-without-session",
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
    /// Quarantined files are put back into use although a new store has replaced the store that they belong to.
    ReuseQuarantinedFilesUnchecked = "take-back-unchecked",
    /// A node deletes its quarantined files after a recovery from quorum loss, although they may contain writes that
    /// the recovery lost.
    RemoveFilesAfterRecovery = "remove-files-after-recovery",
    /// A node treats the first I/O error at startup as corruption, and quarantines its files.
    TreatReadErrorAsCorruption = "read-error-is-damage",
    /// A node never clears the corruption marker of a file, even if the file reads correctly again.
    KeepCorruptionMarker = "keep-damage-mark",
    /// A scrub reports a corrupt block as repaired although the file was not rewritten.
    ScrubReportsFalseRepair = "verify-passes-damage",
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
    /// The timeout for registering with Prophet does not grow after an attempt times out.
    FixedRegistrationTimeout = "fixed-registration-timeout",
    /// A node learns the addresses of a new store only from Prophet, and never requests them from the store itself.
    NeverRequestAddresses = "ask-no-addresses",
    /// A Prophet member can be removed while a new cluster is still waiting for its members to join.
    RemoveMemberEarly = "remove-member-early",
    /// A node proposes every copy of an admin command that the network duplicated.
    ProposeCommandTwice = "propose-command-twice",
    /// A node retries an admin command whose outcome is unknown.
    RepeatUnknownCommand = "repeat-unknown-command",
    /// Deleting a destroyed replica's rows fails at a locked row whose value is corrupt.
    CleanupFailsOnCorruptValue = "sweep-needs-value",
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
    /// A node that is shutting down closes its connections while writes from other nodes are in flight.
    CloseConnectionsWithWritesInFlight = "leave-without-goodbye",
    /// A leader adds a replica on a store before it has persisted that store's address. The bug also admits peers
    /// without the fencing handshake, which would otherwise mask it.
    SaveAddressesLate = "save-addresses-late",
    /// The responses in an HTTP batch are numbered in completion order instead of request order.
    NumberResponsesByCompletion = "number-parts-by-end",
    /// A store adds a replica although it failed to persist the address of that replica's store.
    AddWithoutAddress = "add-without-address",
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
    /// While a snapshot is replacing a follower's rows, the follower still serves the etcd layer's local reads (those
    /// without a read index). Other reads are not affected.
    ReadLocallyDuringInstall = "read-locally-during-install",
    /// A corrupt value is declared lost, although a lagging replica could still produce an intact copy by applying the
    /// raft entry that wrote it.
    LoseValueOfLaggard = "lose-value-of-laggard",
    /// After a restore, Prophet does not rebuild missing replicas on stores whose disk usage exceeds `low-space-ratio`,
    /// even if they would fit. A shard may then be left with a single replica.
    RestoreOneReplica = "restore-one-replica",
    /// A removed replica deletes all of its rows, including those that a split moved to another shard. The replica
    /// never applied that split, so it has no proof that another copy of them exists.
    DeleteRowsOfMissedSplit = "remove-unproven-keys",
    /// A replica that misses a split, because it installs a later snapshot instead, eventually deletes its rows of the
    /// split-off shard.
    DeleteRowsOfSkippedSplit = "sweep-skipped-half",
    /// When the split-off shard loses its quorum, a follower that missed the split does not offer its rows for the
    /// recovery, because the original shard still has a leader.
    RecoveryIgnoresLaggingFollower = "ignore-follower-behind",
    /// The key range at the end of the key space is reserved for the etcd layer although a client has written to it
    /// since it was found empty.
    ReserveEtcdRangeWithoutLock = "reserve-without-lock",
    /// The etcd layer's sequencer (the node that assigns revisions and tracks leases) confirms a lease keep-alive
    /// although another node has taken over that role.
    EtcdConfirmAfterTakeover = "etcd-confirm-after-takeover",
    /// A restored cluster reuses key versions that the backed-up cluster has already assigned.
    RestoreRepeatsVersions = "restore-repeats-versions",
    /// Prophet admits any new node to a cluster that has users, although neither TLS nor `security.trusted-networks`
    /// restricts who can join.
    AdmitAnyNode = "admit-any-node",
    /// To advance TTLs after a restart, a leader measures the shard's downtime by the wall clock that is furthest
    /// ahead, instead of by the clocks of a majority.
    TrustFastestWallClock = "trust-fastest-wall-clock",
    /// TTLs do not count down while all replicas of a shard are stopped.
    TtlsIgnoreDowntime = "ttls-ignore-stops",
    /// A shard counts an outage towards the time for which it remembers write ids to deduplicate retries, and so
    /// forgets them too early.
    OutageExpiresWriteIds = "outage-ages-ids",
    /// When a scan checks that a key range which it has read is still unchanged, it looks for writes, but not for locks
    /// of transactions.
    CheckIgnoresLocks = "scan-check-ignores-locks",
    /// A Redis pipeline reads keys on several shards without the second read that verifies their consistency.
    PipelineReadsOnce = "pipeline-reads-once",
    /// A restore gives each key the TTL that it had at backup time, ignoring the backup's age.
    RestoreIgnoresBackupAge = "restore-ignores-stamp",
    /// Replicas leave a store that rejects writes only for stores below `high-space-ratio`, and only within their zones.
    /// A shard may then reject writes for good, although other stores have space.
    StayOnStoreWithoutSpace = "stay-without-space",
}
