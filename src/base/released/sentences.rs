//! The sentences by which released nodes, tools and files tell a cause. They are still written, since those builds read
//! them, and must stay byte for byte. They are read only where no variant, field or code has come with them.

use std::fmt;

use crate::{
    disk::ReadFault,
    types::{ShardId, StoreId},
    wire::{
        BusyKey, Goodbye, JoinReply, OperatorEnd, ProblemCode, ProphetRefusal, ProphetReply, Refusal, RefusalCause,
        StaleNumber,
    },
};

/// Begins the refusal for a full disk.
pub(super) const DISK_FULL: &str = "the disk of ";
/// Ends Prophet's refusal of a store that was removed.
pub(super) const STORE_REMOVED: &str = "was removed from the cluster by an administrator";
/// Prophet's refusal of a data folder whose member has left for good.
pub(super) const MEMBER_REMOVED: &str =
    "this member was removed from Prophet; with an empty data folder it can join again";
/// Begins Prophet's refusal of a merge at a key inside a shard.
pub(super) const NO_BOUNDARY: &str = "key: no border between two shards is there";
/// Names a node that answers at the address of another one, and is no store yet. It ends the cause of that failure.
pub const NEW_FOLDER: &str = "one with a new data folder";
/// Stands in each refusal for a value that no replica can read.
pub const VALUE_LOST: &str = "is damaged on all its replicas";
/// Ends the remedy of each notice about zones.
pub const ZONES_HELP: &str = "see location-labels in docs/reference/scheduling.md";
/// Ends the problem of shards with too few replicas, unless the names of missing stores follow.
pub const IN_SERVICE: &str = "replicas in service";
/// Stands in the error for a block of a file that has only zeros.
pub const ZEROED: &str = "has only zeros";
/// Stands between an error and the shard whose turn has met it.
pub const BLAME: &str = ", in a turn of shard-";
/// Stands in the text of each error of the system.
const OS_ERROR: &str = "(os error ";

const STALE_NUMBER: &str = "client-session: this attempt changed nothing, since its number is acknowledged, expired or \
                            that of another request; the next valid number is ";
const BUSY_KEY: [&str; 2] = [
    "the key cannot remember this Idempotency-Key for another ",
    " s, since it has too many, or a split has parted it from them; a Client-Session has no such limit",
];
const GOODBYE: &str = "it stops, and the last envelope that it took is ";

impl Refusal {
    /// The disk of `store` has only so many bytes `available`.
    pub fn disk_full(store: StoreId, available: u64, reserve: u64) -> Refusal {
        let text = format!("{DISK_FULL}{store} has {available} bytes free; limits.disk-reserve is {reserve}");
        Refusal::new(RefusalCause::DiskFull, text)
    }

    /// The disk of the follower on `store` is full, and the other replicas of `shard` are no majority.
    pub fn follower_disk_full(store: StoreId, shard: ShardId) -> Refusal {
        let text = format!("{DISK_FULL}{store} is full (limits.disk-reserve), so {shard} has no majority with space");
        Refusal::new(RefusalCause::DiskFull, text)
    }
}

impl ProphetReply {
    /// The answer to the heartbeat of a store that an administrator has removed.
    pub fn store_removed(store: StoreId) -> ProphetReply {
        ProphetReply::RefusedFor(ProphetRefusal::StoreRemoved, format!("{store} {STORE_REMOVED}"))
    }

    /// The refusal of a merge at a key inside `shard`.
    pub fn no_boundary(shard: ShardId) -> ProphetReply {
        ProphetReply::RefusedFor(ProphetRefusal::NoBoundary, format!("{NO_BOUNDARY}; it is in {shard}"))
    }
}

impl JoinReply {
    /// The answer to a data folder whose member has left for good.
    pub fn removed() -> JoinReply {
        JoinReply::Removed(MEMBER_REMOVED.into())
    }
}

impl fmt::Display for StaleNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{STALE_NUMBER}{}", self.next)
    }
}

impl StaleNumber {
    /// The refusal with this text, if it is one.
    pub fn parse(text: &str) -> Option<StaleNumber> {
        Some(StaleNumber { next: text.strip_prefix(STALE_NUMBER)?.parse().ok()? })
    }
}

impl fmt::Display for BusyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{}", BUSY_KEY[0], self.seconds, BUSY_KEY[1])
    }
}

impl BusyKey {
    /// The refusal with this text; `None` for that of a release which names no wait.
    pub(super) fn parse(text: &str) -> Option<BusyKey> {
        Some(BusyKey { seconds: text.strip_prefix(BUSY_KEY[0])?.strip_suffix(BUSY_KEY[1])?.parse().ok()? })
    }
}

impl fmt::Display for Goodbye {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{GOODBYE}{}", self.last_taken)
    }
}

impl Goodbye {
    /// The goodbye in the text of a refusal, if it is one.
    pub fn parse(refusal: &str) -> Option<Goodbye> {
        Some(Goodbye { last_taken: refusal.strip_prefix(GOODBYE)?.parse().ok()? })
    }
}

impl OperatorEnd {
    /// Its text. That of a cancelled operator is followed by the reason.
    pub const fn text(self) -> &'static str {
        match self {
            OperatorEnd::Done => "done",
            OperatorEnd::Overtaken => "cancelled: the membership changed otherwise",
            OperatorEnd::Replaced => "replaced by another one",
            OperatorEnd::Cancelled => "cancelled",
        }
    }

    /// The end of an operator with this outcome.
    pub fn parse(outcome: &str) -> OperatorEnd {
        let mut known = [OperatorEnd::Done, OperatorEnd::Overtaken, OperatorEnd::Replaced].into_iter();
        known.find(|end| end.text() == outcome).unwrap_or(OperatorEnd::Cancelled)
    }
}

/// Whether an error is for a lost value. Nodes before 0.1.7 have no code for that in a cut, and those before 0.1.5 none
/// at all. The quoted key may have any words, so only those after it count.
pub fn is_value_lost(error: &str) -> bool {
    error.rsplit_once('"').is_some_and(|(_, rest)| rest.contains(VALUE_LOST))
}

/// The code of a problem that has come without one. Only those on which `ctl` branches are recognized.
pub fn code_by_words(what: &str, remedy: &str) -> ProblemCode {
    if remedy.ends_with(ZONES_HELP) {
        ProblemCode::Zones
    } else if what.ends_with(IN_SERVICE) {
        ProblemCode::FewReplicas
    } else {
        ProblemCode::Other
    }
}

/// The error `why` as a line of the file `store.damaged` that each release reads as this `fault`.
pub fn damage_line(fault: ReadFault, why: &str) -> String {
    if fault == ReadFault::WrongBytes || why.contains(OS_ERROR) {
        return why.into();
    }
    // In front, since the shard must stay at the end.
    format!("{OS_ERROR}possible) {why}")
}

/// The fault in such a line, whether it is about a block of zeros, and the shard whose turn has met it.
pub fn parse_damage_line(line: &str) -> (ReadFault, bool, Option<ShardId>) {
    let fault = if line.contains(OS_ERROR) { ReadFault::Unreadable } else { ReadFault::WrongBytes };
    let shard = line.rsplit_once(BLAME).and_then(|(_, shard)| shard.parse().ok()).map(ShardId);
    (fault, line.contains(ZEROED), shard)
}
