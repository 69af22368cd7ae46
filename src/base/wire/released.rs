//! Reads the sentences that stand for a type, because released nodes send nothing else. The fixtures below are their
//! texts, which must stay byte for byte. No other module of this crate decides by a sentence.

use super::{BusyKey, Goodbye, MergeRefusal, OperatorOutcome, Refusal, StaleNumber, StoreState, data::DISK_FULL};

impl StaleNumber {
    /// The refusal with this text, if it is one.
    pub fn parse(text: &str) -> Option<StaleNumber> {
        Some(StaleNumber { next: text.strip_prefix(Self::TEXT)?.parse().ok()? })
    }
}

impl BusyKey {
    /// The refusal with this text; `None` for that of a release which names no wait.
    pub fn parse(text: &str) -> Option<BusyKey> {
        Some(BusyKey { seconds: text.strip_prefix(Self::BEFORE)?.strip_suffix(Self::AFTER)?.parse().ok()? })
    }
}

impl Goodbye {
    /// The goodbye in the text of a refusal, if it is one.
    pub fn parse(refusal: &str) -> Option<Goodbye> {
        Some(Goodbye { last_taken: refusal.strip_prefix(Self::TEXT)?.parse().ok()? })
    }
}

impl MergeRefusal {
    /// The reason with this text.
    pub fn parse(why: &str) -> MergeRefusal {
        if why.starts_with(Self::NO_BOUNDARY) { MergeRefusal::NoBoundary } else { MergeRefusal::Other }
    }
}

impl<'a> OperatorOutcome<'a> {
    /// The outcome with this text.
    pub fn parse(text: &'a str) -> Self {
        let mut known = [Self::Done, Self::Overtaken, Self::Replaced].into_iter();
        known.find(|outcome| outcome.text() == text).unwrap_or(Self::Cancelled(text))
    }
}

impl Refusal {
    /// The [`Refusal::Lost`] in the error of an HTTP answer. Nodes before 0.1.5 send no code for it.
    pub fn parse_lost(error: &str) -> Option<Refusal> {
        error.contains(Self::LOST).then(|| Refusal::Lost(error.to_owned()))
    }

    /// Recognizes a full disk in a refusal that has come from another node.
    pub(super) fn with_full_disk(self) -> Refusal {
        match self {
            Refusal::Overloaded(why) if why.starts_with(DISK_FULL) => Refusal::DiskFull(why),
            other => other,
        }
    }
}

impl super::JoinReply {
    /// The words with which Prophet refuses a data folder whose member has left for good.
    pub const WAS_REMOVED: &str = "this member was removed from Prophet; with an empty data folder it can join again";
}

impl StoreState {
    /// Whether Prophet refuses a store with these words because it is [`Self::Removed`].
    pub fn is_removal(refusal: &str) -> bool {
        refusal.ends_with(Self::WAS_REMOVED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        types::{ShardId, StoreId},
        wire::ProphetReply,
    };

    #[test]
    fn the_sentences_of_releases_are_read_and_written() {
        let stale = "client-session: this attempt changed nothing, since its number is acknowledged, expired or that of \
                     another request; the next valid number is 7";
        assert_eq!(StaleNumber::parse(stale).map(|stale| stale.to_string()).as_deref(), Some(stale));

        let (text, goodbye) = ("it stops, and the last envelope that it took is 12", Goodbye { last_taken: 12 });
        assert_eq!((Goodbye::parse(text), goodbye.to_string().as_str()), (Some(goodbye), text));

        let inside = "key: no border between two shards is there; it is in shard-2";
        assert_eq!(MergeRefusal::no_boundary(ShardId(2)), ProphetReply::Refused(inside.into()));
        assert_eq!(MergeRefusal::parse(inside), MergeRefusal::NoBoundary);

        let outcomes = ["done", "cancelled: the membership changed otherwise", "replaced by another one"];
        let known = [OperatorOutcome::Done, OperatorOutcome::Overtaken, OperatorOutcome::Replaced];
        assert_eq!(outcomes.map(OperatorOutcome::parse), known);

        let full = "the disk of store-3 has 0 bytes free; limits.disk-reserve is 1";
        assert_eq!(Refusal::Overloaded(full.into()).with_full_disk(), Refusal::disk_full(StoreId(3), 0, 1));
        assert!(!Refusal::inbox_full().with_full_disk().is_disk_full());

        assert!(Refusal::parse_lost(r#"the value of the key "a" is damaged on all its replicas; overwrite"#).is_some());
        assert!(StoreState::is_removal("store-3 was removed from the cluster by an administrator"));
    }
}
