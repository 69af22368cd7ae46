//! The life of a data folder: when a node trusts its files, when it gives them up, and when it removes them.
//!
//! A node with a damaged page or journal cannot tell which rows, entries or votes it has lost. So it *gives its files
//! up*: the next start renames them (*sets them aside*), returns as a new store, and gets its replicas from the others
//! (a *refill*), as after a swapped disk. [`FolderLife`] makes all these decisions. It is a plain value: one task tells
//! it what has happened, and performs the [`Action`] that it answers with.
//!
//! ```text
//! Closed ─▶ Opening ─▶ Starting ─▶ Sound        no mark, and no files aside
//!              │           ├─────▶ Refilling ─▶ Sound or KeptAside
//!              │           └─────▶ Suspect      an earlier run has left a mark; if the files are sound, as above
//!              │                      ▼
//!              └─────────────────▶ Leaving ─▶ GivenUp
//!                                     ▲
//! any state of a running node ───▶ Damaged      a read has failed in this run
//! ```
//!
//! A node that may not leave goes back to `Suspect`, or starts again with the same files. So does one whose read error
//! may still pass. The files of the store and of Prophet have one fate, since the folder has one identity: damage in
//! either gives both up.
//!
//! The engine replaces a file with a complete copy of it when it shrinks, repairs or migrates that file. Apart from
//! that, a file with data is renamed or removed only with a [`Proof`], which only this module can make:
//!
//! - [`GiveUp`] needs a cluster that is built to survive the loss of a node ([`Local::has_peers`], which
//!   `node::damage::contacts` keeps). A folder that does not open because of wrong bytes is then given up without a
//!   question, since its node cannot run and so helps no majority. All others need lasting damage, a majority of each
//!   shard and of Prophet without this node, and a *verification*: each other store that answers and knows of no damaged
//!   file has read all its data, and has no damage left.
//! - [`SetAside`] follows at the next start.
//! - [`Unmark`] needs a pass without an error over the files that a running node reads, which are all but the journals.
//! - [`Remove`] needs a healthy cluster; on a disk that is short of space, one that serves and can spare this node. It
//!   needs a verification too, and no shard may ever have gone on without its majority, since a recovery makes a cluster
//!   healthy by losing writes. Only files that name this cluster are removed. Their rows are not compared with the
//!   cluster's, so an administrator who starts a majority from old copies of its folders loses the later writes.
//! - [`TakeBack`] needs an administrator, and an [`Inquiry`] in which the store has no successor, was not given up, and
//!   has all writes that the other nodes have heard of. `node::damage::take_back` begins one only for whole files.
//!
//! Invariants, which `tests/core/folder_life.rs` checks for all orders of the steps and crashes of three nodes. There
//! each survey is atomic and all damage exists from the start; seeds cover the rest.
//! - the last good copy is never given up. A folder with wrong bytes is no good copy;
//! - no replica is given up that a majority needs, also if two nodes want to leave at once;
//! - files that were set aside stay while no good copy is in use, and after a recovery.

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

/// The interval at which a node looks at its files and its peers.
pub const LOOK_EVERY: Duration = Duration::from_secs(2);
/// The longest backoff between two tries that each read all data of a store.
pub const BACKOFF_MAX: Duration = Duration::from_secs(600);
/// The seconds between two tries to open files that the disk cannot read.
const OPENING_PAUSES: [u64; 4] = [1, 2, 4, 8];
/// A node whose engine has failed tries so often to leave before it starts again. Its shards need time for their
/// elections.
const TRIES_BEFORE_RESTART: usize = 4;

const AFTER_RECOVERY: &str = "they may have the only copy of writes that `ctl recover` has lost";
const OF_UNKNOWN_CLUSTER: &str = "it cannot tell that they are of this cluster";

/// The state of a data folder in one run of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum State {
    /// The node has locked the folder, and has not read it yet.
    Closed,
    /// The engines are being opened.
    Opening {
        /// The tries that have ended with a read error.
        failures: usize,
    },
    /// The engines are open, and the store has not started yet.
    Starting,
    /// Nothing is to be done.
    Sound,
    /// An earlier run has left a [`Mark`]. The node serves, and reads its files again.
    Suspect {
        /// The checks that have ended with a read error. Wrong bytes count as all of them.
        failed_checks: usize,
    },
    /// The mark is being removed.
    Cleared,
    /// A read has failed in this run, and the mark is being saved.
    Damaged(ReadFault),
    /// The node waits for a read error to pass, and then starts again.
    Restarting,
    /// The node asks whether the cluster can do without its files.
    Leaving(Cause, Phase),
    /// The next start sets the files aside.
    GivenUp,
    /// Files lie aside, and the node asks whether the cluster has all that they had.
    Refilling(Phase),
    /// The files that lie aside are being removed.
    Removing,
    /// Files lie aside until an administrator removes them.
    KeptAside,
}

/// Why a node wants to give its files up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cause {
    /// The disk cannot read them, so the node does not run.
    Unreadable,
    /// The mark of an earlier run has turned out to be right.
    Marked,
    /// An engine has failed in this run.
    Failed {
        /// The tries to leave before the node starts again.
        tries_left: usize,
    },
}

/// The steps of the question whether the other nodes have all data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Phase {
    /// The pause before the next try.
    Waiting,
    /// A first survey, which is cheap, shows whether a verification is worth its cost.
    Surveying,
    /// All stores read all their data.
    Verifying,
    /// A second survey, since the cluster may have changed during the verification.
    Confirming,
}

/// When a try that reads much data may be repeated.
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

/// The decisions about one data folder, for one run of its node.
#[derive(Clone, Debug)]
pub struct FolderLife {
    state: State,
    /// The content of `store.damaged`.
    mark: Option<Mark>,
    /// The error that has shown the damage.
    why: String,
    /// Why the node keeps its damaged files, or those that lie aside.
    obstacle: Option<String>,
    /// The stores that have read all their data in the last verification.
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
    /// Takes the result of the last action, and gives the next one. A new value begins with [`Event::Done`].
    /// [`Event::Failed`] may come once, in place of the result of an action that [changes no file](Action::changes_files).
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

    /// The present state.
    pub fn state(&self) -> State {
        self.state
    }

    /// The errors of earlier runs, and of this one.
    pub fn mark(&self) -> Option<&Mark> {
        self.mark.as_ref()
    }

    /// What other nodes must hear of this folder. It must be published before the action of the same step begins.
    pub fn report(&self) -> Report {
        Report {
            damaged_file: self.mark.is_some().then(|| self.why.clone()),
            obstacle: self.obstacle.clone(),
            is_leaving: matches!(self.state, State::Leaving(_, Phase::Confirming) | State::GivenUp),
        }
    }

    /// An administrator wants the files back that were set aside last, as the set with this `number`. Fails with
    /// the reason if the cluster may have gone on without them.
    pub fn take_back(&self, number: u32, inquiry: &Inquiry) -> Result<Proof<TakeBack>, String> {
        assert_eq!(self.state, State::Opening { failures: 0 }, "files are taken back only while no node has them open");
        let objection = inquiry.objection_to_store().or_else(|| inquiry.objection_to_files());
        planted!(TakeBackUnchecked, let objection = None);
        objection.map_or(Ok(Proof(TakeBack { number })), Err)
    }

    fn not_opened(&mut self, failures: usize, fault: ReadFault, why: String, local: &Local) -> Action {
        planted!(ReadErrorIsDamage, let fault = ReadFault::WrongBytes);
        // Shared storage gives a passing error to all nodes at once, so a read error must last before it counts.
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
            // This folder will never open, and so helps no majority.
            ReadFault::WrongBytes => self.give_up(),
        }
    }

    /// The store runs, so the node can ask its peers.
    fn start(&mut self, local: &Local) -> Action {
        if self.mark.is_none() {
            return self.trust(local);
        }
        self.state = State::Suspect { failed_checks: 0 };
        Action::Look
    }

    /// The files in use are sound, as far as the node knows.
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
        // Without other copies a refill would lose the data, so the administrator must decide.
        if !local.has_peers {
            return Action::Exit(Exit::Disk(why));
        }
        // The mark comes before all else, since the next start must know which page to avoid.
        let mark = self.mark.take().unwrap_or_default().with(line);
        (self.state, self.mark, self.why, self.obstacle) = (State::Damaged(fault), Some(mark.clone()), why, None);
        Action::SaveMark(mark)
    }

    /// The mark with the error of this run is durable.
    fn marked(&mut self, fault: ReadFault) -> Action {
        let runs = self.mark.as_ref().expect("it was just saved").runs();
        planted!(ReadErrorIsDamage, let fault = ReadFault::WrongBytes);
        if fault == ReadFault::Unreadable && runs < TRIES {
            log::error!(why = self.why, "the disk cannot read a file: this node starts again, and reads it anew");
            self.state = State::Restarting;
            // An error that has come twice gets more time to pass.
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
        // The error of that engine is on its way, as `Event::Failed`.
        if local.has_failed_engine {
            return Action::Look;
        }
        if now < self.checks.due {
            return self.leave_if_damaged(now, failed_checks, local);
        }
        let mark = self.mark.as_ref().expect("only a mark makes a folder suspect");
        // Only the engine can tell a zeroed block from one that was never written, so no check could clear it.
        if mark.has_zeroed_block() {
            return self.rechecked(now, failed_checks, Some(ReadFault::WrongBytes), local);
        }
        // A run that ends in a flush leaves free blocks without their checksums. So wrong bytes count only if an engine
        // has met some.
        Action::Recheck { counts_wrong_bytes: mark.has_proof() }
    }

    fn rechecked(&mut self, now: Instant, failed_checks: usize, fault: Option<ReadFault>, local: &Local) -> Action {
        planted!(KeepDamageMark, let fault = Some(ReadFault::WrongBytes));
        let failed_checks = match fault {
            // An engine has met an error during the check, which the mark is about to get.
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
                // The majority that is left may have damage that no read has met yet.
                Ok(()) => {
                    log::info!("this node waits until the others have verified their data");
                    self.state = State::Leaving(cause, Phase::Verifying);
                    return Action::Verify;
                }
                Err(obstacle) => obstacle,
            },
            // From this state on the report announces the leave. So of two nodes that get here, the one that surveys
            // last sees the other. A node whose files do not open announces nothing, and the others count it as down.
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

    /// The node must keep its files for now. It has come as far as `phase`.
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
                // The files are checked again meanwhile, since a read error may still pass.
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
            // An administrator has removed them.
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

    /// The `survey` has followed the verification, so it shows a recovery that has come meanwhile.
    fn remove(&mut self, survey: &Survey, local: &Local) -> Action {
        planted!(RemoveFilesAfterRecovery, let survey = &Survey { was_recovered: false, ..survey.clone() });
        if survey.was_recovered {
            return self.keep_aside(AFTER_RECOVERY, local);
        }
        self.state = State::Removing;
        Action::Remove(Proof(Remove { cluster: survey.cluster }))
    }

    /// Keeps the files that still lie aside, for this reason.
    fn keep_aside(&mut self, why: &str, local: &Local) -> Action {
        if !local.has_files_aside {
            return self.trust(local);
        }
        log::warn!(why, "the files that were set aside stay until an administrator removes them");
        (self.state, self.obstacle) = (State::KeptAside, Some(why.into()));
        Action::Look
    }
}
