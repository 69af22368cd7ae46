//! The lifecycle of a data directory: when a node trusts its files, when it abandons them, and when it deletes them.
//!
//! A node with a corrupt page or WAL cannot tell which rows, entries or votes it has lost, so it *abandons* (gives up)
//! its files. The next start *quarantines* them by renaming, joins as a new store, and receives its replicas from the
//! other nodes (a *refill*), as after a disk replacement. [`FolderLife`] makes all of these decisions. It is a plain
//! state machine: one task feeds it events, and performs each [`Action`] that it returns.
//!
//! ```text
//! Closed ─▶ Opening ─▶ Starting ─▶ Healthy      no corruption marker, and no quarantined files
//!              │           ├─────▶ Refilling ─▶ Healthy or KeepingQuarantined
//!              │           └─────▶ Suspect      an earlier run left a marker; if the recheck passes, as above
//!              │                      ▼
//!              └─────────────────▶ Leaving ─▶ Abandoned
//!                                     ▲
//! any state of a running node ───▶ Corrupt      a read has failed in this run
//! ```
//!
//! A node that may not abandon its files returns to `Suspect`, or restarts with the same files. So does a node whose
//! read error may be transient. The store's and Prophet's files are treated as a unit, because the data directory has a
//! single identity: corruption in either abandons both.
//!
//! The engine replaces a file with a complete copy when it shrinks, repairs or migrates that file. Apart from that,
//! renaming or deleting a data file requires a [`Proof`], which only this module can create:
//!
//! - [`GiveUp`] requires a cluster that is built to survive the loss of a node ([`Local::has_peers`], maintained by
//!   `node::damage::contacts`). A data directory that fails to open because of wrong bytes is then abandoned without
//!   consulting the peers, since its node cannot run and so contributes to no quorum. All other cases require
//!   persistent corruption, a quorum for every shard and for Prophet without this node, and a *verification*: every
//!   other store that responds and knows of no corrupt file has read all its data, and has no corruption left.
//! - [`SetAside`] follows at the next start.
//! - [`Unmark`] requires an error-free pass over the files that a running node reads, which are all except the WALs.
//! - [`Remove`] requires a healthy cluster or, if the disk is low on space, one that serves all keys and can spare this
//!   node. It also requires a verification, and that no shard has ever been recovered without its quorum, because a
//!   recovery makes a cluster healthy by losing writes. Only files that carry this cluster's id are deleted. Their rows
//!   are not compared with the cluster's, so an administrator who starts a quorum from stale copies of its data
//!   directories loses the later writes.
//! - [`TakeBack`] requires an administrator, and an [`Inquiry`] showing that the store has no successor, was not given
//!   up, and has all writes that the other nodes know of. `node::damage::take_back` starts one only for intact files.
//!
//! Invariants, which `tests/core/folder_life.rs` checks for all interleavings of the steps and crashes of three nodes.
//! In that test each survey is atomic and all corruption exists from the start; simulation seeds cover the rest.
//! - the last good copy is never abandoned. A data directory with wrong bytes is not a good copy;
//! - no replica that a quorum needs is abandoned, even if two nodes want to leave at the same time;
//! - quarantined files are kept while no good copy is in use, and after a recovery.

mod inquiry;
mod io;
mod mark;
mod survey;

use std::{collections::BTreeSet, time::Duration};

use matrixkv_base::backoff::Backoff;

use self::mark::TRIES;
pub use self::{
    inquiry::{Inquiry, Testimony},
    io::{Action, Event, Exit, GiveUp, Local, Proof, Remove, Report, SetAside, TakeBack, Unmark},
    mark::{FileFault, Mark},
    survey::Survey,
};
use crate::{
    env::ReadFault,
    log, planted,
    probe::probe,
    types::{Instant, StoreId},
};

/// The interval at which a node polls the state of its files and its peers.
pub const LOOK_EVERY: Duration = Duration::from_secs(2);
/// The maximum backoff between two attempts that each read all data of a store.
pub const BACKOFF_MAX: Duration = Duration::from_secs(600);
/// The delays in seconds between attempts to open files after an I/O error.
const OPENING_PAUSES: [u64; 4] = [1, 2, 4, 8];
/// The number of times that a node with a failed engine tries to abandon its files before it restarts. The retries give
/// its shards time to elect new leaders.
const TRIES_BEFORE_RESTART: usize = 4;

// The reasons for keeping quarantined files, as shown to the administrator.
const AFTER_RECOVERY: &str = "they may have the only copy of writes that `ctl recover` has lost";
const OF_UNKNOWN_CLUSTER: &str = "it cannot tell that they are of this cluster";

/// The state of a data directory during one run of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum State {
    /// The node has locked the data directory, but has not read it yet.
    Closed,
    /// The engines are being opened.
    Opening {
        /// The number of attempts that have failed with a read error.
        failures: usize,
    },
    /// The engines are open, and the store has not started yet.
    Starting,
    /// The files are healthy, and there is nothing to do.
    Sound,
    /// An earlier run left a corruption marker ([`Mark`]). The node serves requests while it rechecks its files.
    Suspect {
        /// The number of checks that have failed with a read error. Wrong bytes set it to the limit immediately.
        failed_checks: usize,
    },
    /// The recheck passed, and the corruption marker is being removed.
    Cleared,
    /// A read has failed in this run, and the corruption marker is being written.
    Damaged(ReadFault),
    /// The node waits for a read error to clear, and then restarts.
    Restarting,
    /// The node is checking whether the cluster can do without its files, so that it can abandon them.
    Leaving(Cause, Phase),
    /// The files are abandoned, and the next start quarantines them.
    GivenUp,
    /// Quarantined files exist, and the node is checking whether the cluster has all their data.
    Refilling(Phase),
    /// The quarantined files are being deleted.
    Removing,
    /// The quarantined files are kept until an administrator deletes them.
    KeptAside,
}

/// The reason why a node wants to abandon its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cause {
    /// The files cannot be opened because of I/O errors, so the node is not running.
    Unreadable,
    /// A recheck has confirmed the corruption marker of an earlier run.
    Marked,
    /// An engine has failed in this run.
    Failed {
        /// The remaining attempts to abandon the files before the node restarts.
        tries_left: usize,
    },
}

/// The phases of checking that the other nodes have all of this node's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Phase {
    /// The node waits before the next attempt.
    Waiting,
    /// A cheap first survey of the cluster shows whether a verification is worth its cost.
    Surveying,
    /// All stores read all their data to check it for corruption.
    Verifying,
    /// A second survey confirms the result, because the cluster may have changed during the verification.
    Confirming,
}

/// The backoff schedule for an operation that reads a lot of data.
#[derive(Clone, Debug)]
struct Retry {
    due: Instant,
    backoff: Backoff,
}

impl Default for Retry {
    fn default() -> Retry {
        Retry { due: Instant::default(), backoff: Backoff::new(LOOK_EVERY, BACKOFF_MAX) }
    }
}

impl Retry {
    fn postpone(&mut self, now: Instant) {
        self.due = now + self.backoff.next_delay();
    }
}

/// The state machine that decides when to trust, abandon and delete the files of a data directory, for one run of its
/// node.
#[derive(Clone, Debug)]
pub struct FolderLife {
    state: State,
    /// The corruption marker, as stored in `store.damaged`.
    mark: Option<Mark>,
    /// The message of the error that revealed the corruption.
    why: String,
    /// The reason why the node is keeping its corrupt or quarantined files.
    obstacle: Option<String>,
    /// The stores that read all their data in the last verification.
    verified: BTreeSet<StoreId>,
    checks: Retry,
    verifications: Retry,
}

impl Default for FolderLife {
    fn default() -> FolderLife {
        FolderLife {
            state: State::Closed,
            mark: None,
            why: String::new(),
            obstacle: None,
            verified: BTreeSet::new(),
            checks: Retry::default(),
            verifications: Retry::default(),
        }
    }
}

impl FolderLife {
    /// Takes the result of the previous action, and returns the next action. The first event must be [`Event::Done`].
    /// [`Event::Failed`] may occur once, instead of the result of an action that [changes no
    /// files](Action::changes_files).
    pub fn step(&mut self, now: Instant, event: Event, local: &Local) -> Action {
        match (self.state, event) {
            (State::Closed, Event::Done) => {
                self.state = State::Opening { failures: 0 };
                if local.is_given_up { Action::SetAside(Proof(SetAside)) } else { Action::Open }
            }
            (State::Opening { .. }, Event::Done) => Action::Open,
            (State::Opening { failures }, Event::NotOpened { fault, why }) => {
                self.not_opened(failures, fault, why, local)
            }
            (State::Opening { .. }, Event::Opened(mark)) => {
                self.why = mark.as_ref().map(|mark| mark.why().into()).unwrap_or_default();
                (self.state, self.mark) = (State::Starting, mark);
                Action::AwaitStore
            }
            (State::Starting, Event::Done) => self.start(local),
            (_, Event::Failed { fault, why, line }) => self.failed(fault, why, line, local),
            (State::Damaged(fault), Event::Done) => self.marked(fault),
            (State::Restarting, Event::Done) => self.restart(),
            (State::Suspect { failed_checks }, Event::Done) => self.look_at_mark(now, failed_checks, local),
            (State::Suspect { failed_checks }, Event::Rechecked(fault)) => {
                self.rechecked(now, failed_checks, fault, local)
            }
            (State::Cleared, Event::Done) => self.cleared(local),
            (State::Leaving(cause, phase), event) => self.leave(now, cause, phase, event),
            (State::GivenUp, Event::Done) => Action::Exit(Exit::GivenUp(self.why.clone())),
            (State::Refilling(phase), event) => self.refill(now, phase, event, local),
            (State::Removing, Event::Done) => self.keep_aside(OF_UNKNOWN_CLUSTER, local),
            (State::KeptAside, Event::Done) if local.has_files_aside => Action::Look,
            (State::KeptAside, Event::Done) => self.trust(local),
            (state, event) => unreachable!("no action of {state:?} ends with {event:?}"),
        }
    }

    /// Returns the current state.
    pub fn state(&self) -> State {
        self.state
    }

    /// Returns the corruption marker, which lists the errors of this run and earlier ones.
    pub fn mark(&self) -> Option<&Mark> {
        self.mark.as_ref()
    }

    /// Returns the status that other nodes need to know about this data directory. The caller must publish it before
    /// starting the action that the same step returned.
    pub fn report(&self) -> Report {
        Report {
            damaged_file: self.mark.is_some().then(|| self.why.clone()),
            obstacle: self.obstacle.clone(),
            is_leaving: matches!(self.state, State::Leaving(_, Phase::Confirming) | State::GivenUp),
        }
    }

    /// Authorizes an administrator's request to restore the most recently quarantined files, whose set has this
    /// `number`. Fails with the reason if the cluster may have moved on without them.
    pub fn take_back(&self, number: u32, inquiry: &Inquiry) -> Result<Proof<TakeBack>, String> {
        assert_eq!(self.state, State::Opening { failures: 0 }, "files are taken back only while no node has them open");
        let objection = inquiry.objection_to_store().or_else(|| inquiry.objection_to_files());
        planted!(TakeBackUnchecked, let objection = None);
        objection.map_or(Ok(Proof(TakeBack { number })), Err)
    }

    fn not_opened(&mut self, failures: usize, fault: ReadFault, why: String, local: &Local) -> Action {
        planted!(ReadErrorIsDamage, let fault = ReadFault::WrongBytes);
        // Retry first: shared storage can return a transient error to all nodes at once, so a read error counts only if
        // it persists.
        if fault == ReadFault::Unreadable
            && let Some(pause) = OPENING_PAUSES.get(failures).copied().map(Duration::from_secs)
        {
            log::warn!(why, ?pause, "the disk cannot read the data folder: this node tries again");
            self.state = State::Opening { failures: failures + 1 };
            return Action::Sleep(pause);
        }
        if !local.has_peers {
            return Action::Exit(Exit::Disk(why));
        }
        self.why = why;
        match fault {
            ReadFault::Unreadable => self.try_to_leave(Cause::Unreadable),
            // This data directory will never open, so no quorum can depend on it.
            ReadFault::WrongBytes => self.give_up(),
        }
    }

    /// Chooses the first state after the store has started, when the node is able to query its peers.
    fn start(&mut self, local: &Local) -> Action {
        if self.mark.is_none() {
            return self.trust(local);
        }
        self.state = State::Suspect { failed_checks: 0 };
        Action::Look
    }

    /// Treats the files in use as healthy, and moves on to any quarantined files.
    fn trust(&mut self, local: &Local) -> Action {
        assert!(self.mark.is_none(), "a marked folder is not trusted");
        (self.obstacle, self.verifications) = (None, Retry::default());
        if local.has_files_aside {
            self.state = State::Refilling(Phase::Waiting);
            return Action::Look;
        }
        self.state = State::Sound;
        Action::Idle
    }

    fn failed(&mut self, fault: ReadFault, why: String, line: FileFault, local: &Local) -> Action {
        let has_failed = matches!(
            self.state,
            State::Damaged(_) | State::Restarting | State::Leaving(Cause::Failed { .. } | Cause::Unreadable, _)
        );
        assert!(!has_failed && self.state != State::GivenUp, "only the first error of a run is judged");
        // Without other replicas, abandoning the files would lose the data, so the administrator must decide.
        if !local.has_peers {
            return Action::Exit(Exit::Disk(why));
        }
        // Write the marker before anything else, because the next start must know which page to avoid.
        let mark = self.mark.take().unwrap_or_default().with(line);
        (self.state, self.mark, self.why, self.obstacle) = (State::Damaged(fault), Some(mark.clone()), why, None);
        Action::SaveMark(mark)
    }

    /// Decides whether to restart or to abandon the files, once the marker with this run's error is durable.
    fn marked(&mut self, fault: ReadFault) -> Action {
        let runs = self.mark.as_ref().expect("it was just saved").runs();
        planted!(ReadErrorIsDamage, let fault = ReadFault::WrongBytes);
        if fault == ReadFault::Unreadable && runs < TRIES {
            log::error!(why = self.why, "the disk cannot read a file: this node starts again, and reads it anew");
            self.state = State::Restarting;
            // Wait longer if the error has occurred before, to give it more time to clear.
            return Action::Sleep(LOOK_EVERY * (runs as u32 - 1));
        }
        log::error!(
            why = self.why,
            "a file is damaged: this node replaces its files as soon as the others can do without it"
        );
        self.try_to_leave(Cause::Failed { tries_left: TRIES_BEFORE_RESTART })
    }

    fn restart(&self) -> Action {
        Action::Exit(Exit::Restart(self.why.clone()))
    }

    fn look_at_mark(&mut self, now: Instant, failed_checks: usize, local: &Local) -> Action {
        // The engine's error is about to arrive as `Event::Failed`.
        if local.has_failed_engine {
            return Action::Look;
        }
        if now < self.checks.due {
            return self.leave_if_damaged(now, failed_checks, local);
        }
        let mark = self.mark.as_ref().expect("only a mark makes a folder suspect");
        // Only the engine can distinguish a zeroed block from one that was never written, so a recheck could not clear
        // the marker.
        if mark.has_zeroed_block() {
            return self.rechecked(now, failed_checks, Some(ReadFault::WrongBytes), local);
        }
        // A run that exits during a flush leaves free blocks without valid checksums. Wrong bytes therefore count only
        // if an engine has encountered some.
        Action::Recheck { counts_wrong_bytes: mark.has_proof() }
    }

    fn rechecked(&mut self, now: Instant, failed_checks: usize, fault: Option<ReadFault>, local: &Local) -> Action {
        planted!(KeepDamageMark, let fault = Some(ReadFault::WrongBytes));
        let failed_checks = match fault {
            // An engine failed during the check, and its error is about to be added to the marker.
            None if local.has_failed_engine => return Action::Look,
            None => {
                log::warn!(was = self.why, "all files were read again and are sound: they no longer count as damaged");
                self.state = State::Cleared;
                return Action::Unmark(Proof(Unmark));
            }
            Some(ReadFault::Unreadable) => TRIES.min(failed_checks + 1),
            Some(ReadFault::WrongBytes) => TRIES,
        };
        self.checks.postpone(now);
        self.state = State::Suspect { failed_checks };
        self.leave_if_damaged(now, failed_checks, local)
    }

    fn cleared(&mut self, local: &Local) -> Action {
        if self.mark.take().is_some_and(|mark| mark.needs_witnesses()) {
            let why = "its files are sound again, and only a start lets its witnesses apply";
            return Action::Exit(Exit::Restart(why.into()));
        }
        self.trust(local)
    }

    fn leave_if_damaged(&mut self, now: Instant, failed_checks: usize, local: &Local) -> Action {
        if failed_checks < TRIES || now < self.verifications.due || !local.has_peers {
            return Action::Look;
        }
        self.try_to_leave(Cause::Marked)
    }

    fn try_to_leave(&mut self, cause: Cause) -> Action {
        planted!(LeaveWithoutAsking, return self.give_up());
        self.state = State::Leaving(cause, Phase::Surveying);
        Action::Survey
    }

    fn leave(&mut self, now: Instant, cause: Cause, phase: Phase, event: Event) -> Action {
        let obstacle = match (phase, event) {
            (Phase::Waiting, Event::Done) if cause == (Cause::Failed { tries_left: 0 }) => {
                probe!(Refills, "a node starts again with its damaged files, since the cluster needs it");
                return self.restart();
            }
            (Phase::Waiting, Event::Done) => return self.try_to_leave(cause),
            (Phase::Surveying, Event::Surveyed(survey)) => match survey.can_spare_node() {
                // Verify first, because the remaining quorum may have corruption that no read has detected yet.
                Ok(()) => {
                    log::info!("this node waits until the others have verified their data");
                    self.state = State::Leaving(cause, Phase::Verifying);
                    return Action::Verify;
                }
                Err(obstacle) => obstacle,
            },
            // From this state on, the node's report announces that it is leaving. If two nodes get here, the one that
            // surveys last sees the other. A node whose files do not open announces nothing, but the others count it as
            // down.
            (Phase::Verifying, Event::Verified(Ok(stores))) => {
                (self.state, self.verified) = (State::Leaving(cause, Phase::Confirming), stores);
                return Action::Survey;
            }
            (Phase::Verifying, Event::Verified(Err(obstacle))) => obstacle,
            (Phase::Confirming, Event::Surveyed(survey)) => {
                match survey.can_spare_node().and_then(|()| survey.is_covered_by(&self.verified)) {
                    Ok(()) => return self.give_up(),
                    Err(obstacle) => obstacle,
                }
            }
            (phase, event) => unreachable!("no action of {phase:?} ends with {event:?}"),
        };
        self.stay(now, cause, phase, obstacle)
    }

    /// Keeps the files for now, because `obstacle` stopped the attempt to abandon them in `phase`.
    fn stay(&mut self, now: Instant, cause: Cause, phase: Phase, obstacle: String) -> Action {
        match cause {
            Cause::Unreadable => {
                log::error!(obstacle, "this node keeps the files that it cannot read, since the cluster may need them");
                return self.restart();
            }
            Cause::Marked => {
                log::debug!(obstacle, "this node keeps its damaged files");
                if phase != Phase::Surveying {
                    self.verifications.postpone(now);
                }
                // Keep rechecking the files in the meantime, because a read error may still clear.
                self.state = State::Suspect { failed_checks: TRIES };
            }
            Cause::Failed { tries_left } => {
                log::warn!(obstacle, "this node keeps its damaged files");
                self.state = State::Leaving(Cause::Failed { tries_left: tries_left - 1 }, Phase::Waiting);
            }
        }
        self.obstacle = Some(obstacle);
        Action::Look
    }

    fn give_up(&mut self) -> Action {
        (self.state, self.obstacle) = (State::GivenUp, None);
        Action::GiveUp(Proof(GiveUp { why: self.why.clone() }))
    }

    fn refill(&mut self, now: Instant, phase: Phase, event: Event, local: &Local) -> Action {
        let (phase, action) = match (phase, event) {
            // An administrator has deleted the quarantined files.
            (Phase::Waiting, Event::Done) if !local.has_files_aside => return self.trust(local),
            (Phase::Waiting, Event::Done) if local.has_failed_engine || now < self.verifications.due => {
                (Phase::Waiting, Action::Look)
            }
            (Phase::Waiting, Event::Done) => (Phase::Surveying, Action::Survey),
            (Phase::Surveying, Event::Surveyed(survey)) if survey.shows_refill(local.is_short_of_space) => {
                (Phase::Verifying, Action::Verify)
            }
            (Phase::Surveying, Event::Surveyed(_)) => (Phase::Waiting, Action::Look),
            (Phase::Verifying, Event::Verified(Ok(stores))) => {
                self.verified = stores;
                (Phase::Confirming, Action::Survey)
            }
            (Phase::Verifying, Event::Verified(Err(_))) => {
                probe!(Refills, "a verification fails before files that were set aside are removed");
                self.verifications.postpone(now);
                (Phase::Waiting, Action::Look)
            }
            (Phase::Confirming, Event::Surveyed(survey)) => {
                if survey.shows_refill(local.is_short_of_space) && survey.is_covered_by(&self.verified).is_ok() {
                    return self.remove(&survey, local);
                }
                self.verifications.postpone(now);
                (Phase::Waiting, Action::Look)
            }
            (phase, event) => unreachable!("no action of {phase:?} ends with {event:?}"),
        };
        self.state = State::Refilling(phase);
        action
    }

    /// Deletes the quarantined files, unless the cluster has ever been recovered. `survey` was taken after the
    /// verification, so it also reveals a recovery that happened in the meantime.
    fn remove(&mut self, survey: &Survey, local: &Local) -> Action {
        planted!(RemoveFilesAfterRecovery, let survey = &Survey { was_recovered: false, ..survey.clone() });
        if survey.was_recovered {
            return self.keep_aside(AFTER_RECOVERY, local);
        }
        self.state = State::Removing;
        Action::Remove(Proof(Remove { cluster: survey.cluster }))
    }

    /// Keeps any remaining quarantined files until an administrator deletes them, and reports `why`.
    fn keep_aside(&mut self, why: &str, local: &Local) -> Action {
        if !local.has_files_aside {
            return self.trust(local);
        }
        log::warn!(why, "the files that were set aside stay until an administrator removes them");
        (self.state, self.obstacle) = (State::KeptAside, Some(why.into()));
        Action::Look
    }
}
