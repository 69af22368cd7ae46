//! Formats times, keys and ids for reports, whose readers may never have seen this code.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::types::{KeyRange, Peer, PeerRole, ReplicaId, Shard, ShardId, StoreId};

/// The node of each store.
pub type Homes = BTreeMap<StoreId, usize>;

/// The maximum number of characters of a key or a value that are shown.
const TEXT_CHARS_MAX: usize = 24;

/// Shorter durations, which are typical of disks and links, are shown in milliseconds.
const SHORT: Duration = Duration::from_millis(100);

/// Formats a time or a duration in seconds, such as `12.345 s`, or a very short one in milliseconds.
pub fn time(time: Duration) -> String {
    let (number, unit) =
        if time < SHORT && !time.is_zero() { (time.as_secs_f64() * 1e3, "ms") } else { (time.as_secs_f64(), "s") };
    let digits = format!("{number:.3}");
    format!("{} {unit}", digits.trim_end_matches('0').trim_end_matches('.'))
}

/// Formats a time in nanoseconds, the unit of histories.
pub fn nanos(nanos: u64) -> String {
    time(Duration::from_nanos(nanos))
}

/// Quotes a key or a value. A long one loses its middle, because kilobyte keys differ only at the end. The dots with
/// which clients pad a value become an ellipsis.
pub fn text(text: &str) -> String {
    let name = text.trim_end_matches('.');
    if name.len() + 1 < text.len() {
        return self::text(&format!("{name}…"));
    }
    let half = TEXT_CHARS_MAX / 2;
    let start = text.char_indices().nth(half).map(|(end, _)| &text[..end]);
    let end = text.char_indices().rev().nth(half - 1).map(|(start, _)| &text[start..]);
    match (start, end) {
        (Some(start), Some(end)) if start.len() + end.len() < text.len() => format!("{:?}", format!("{start}…{end}")),
        _ => format!("{text:?}"),
    }
}

/// Quotes a key or a value that need not be UTF-8.
pub fn bytes(bytes: &[u8]) -> String {
    text(&String::from_utf8_lossy(bytes))
}

/// Joins items into an English list: `a, b and c`.
pub fn list(items: impl IntoIterator<Item = String>) -> String {
    let mut items: Vec<_> = items.into_iter().collect();
    match items.pop() {
        None => "none".into(),
        Some(last) if items.is_empty() => last,
        Some(last) => format!("{} and {last}", items.join(", ")),
    }
}

/// Lists nodes by name.
pub fn nodes<'a>(nodes: impl IntoIterator<Item = &'a usize>) -> String {
    list(nodes.into_iter().map(|node| format!("node{node}")))
}

/// Describes a range of keys.
pub fn range(range: &KeyRange) -> String {
    match (&range.start[..], &range.end[..]) {
        ([], []) => "all keys".into(),
        ([], end) => format!("the keys below {}", bytes(end)),
        (start, []) => format!("the keys from {} on", bytes(start)),
        (start, end) => format!("the keys from {} to {}", bytes(start), bytes(end)),
    }
}

/// Describes a shard's descriptor.
pub fn shard(shard: &Shard) -> String {
    let Shard { id, range, epoch, peers } = shard;
    let peer = |Peer { replica, store, role }: &Peer| {
        let learner = if *role == PeerRole::Learner { "the learner " } else { "" };
        format!("{learner}{replica} on {store}")
    };
    let (range, peers) = (self::range(range), list(peers.iter().map(peer)));
    format!("{id} has {range}, epoch {epoch:?} and {peers}")
}

/// An id in a text: its kind, its number, and its byte range.
struct Id {
    kind: &'static str,
    number: u64,
    start: usize,
    end: usize,
}

/// Finds the first id in `text`, in the form in which the id types print themselves: `shard-5`.
fn first_id(text: &str) -> Option<Id> {
    text.match_indices('-').find_map(|(dash, _)| {
        let kind = ["shard", "replica", "store"].into_iter().find(|kind| text[..dash].ends_with(kind))?;
        let digits = text[dash + 1..].bytes().take_while(u8::is_ascii_digit).count();
        let end = dash + 1 + digits;
        Some(Id { kind, number: text[dash + 1..end].parse().ok()?, start: dash - kind.len(), end })
    })
}

/// Returns `text` with its ids in readable form, and with the name of its node after each store.
pub fn named(text: &str, homes: &Homes) -> String {
    let (mut shown, mut rest) = (String::with_capacity(text.len()), text);
    while let Some(Id { kind, number, start, end }) = first_id(rest) {
        shown += &rest[..start];
        shown += &match (kind, homes.get(&StoreId(number))) {
            ("shard", _) if ShardId(number) == ShardId::METADATA => "Prophet's group".into(),
            ("store", Some(node)) => format!("store {number} (node{node})"),
            _ => format!("{kind} {number}"),
        };
        rest = &rest[end..];
    }
    shown + rest
}

/// Returns the shards that `text` names.
pub fn shards_in(text: &str) -> Vec<ShardId> {
    ids_in(text, "shard").into_iter().map(ShardId).collect()
}

/// Returns the replicas that `text` names.
pub fn replicas_in(text: &str) -> Vec<ReplicaId> {
    ids_in(text, "replica").into_iter().map(ReplicaId).collect()
}

fn ids_in(mut text: &str, kind: &str) -> Vec<u64> {
    let mut numbers = Vec::new();
    while let Some(id) = first_id(text) {
        numbers.extend((id.kind == kind).then_some(id.number));
        text = &text[id.end..];
    }
    numbers
}

/// Returns the nodes that `text` names.
pub fn nodes_in(text: &str) -> impl Iterator<Item = usize> {
    text.split(|c: char| !c.is_alphanumeric()).filter_map(|word| word.strip_prefix("node")?.parse().ok())
}

/// Quotes `text`, if necessary, so that a shell reads it as one word.
pub fn shell_word(text: &str) -> String {
    let is_plain =
        !text.is_empty() && text.chars().all(|letter| letter.is_alphanumeric() || "/._-=:,".contains(letter));
    if is_plain { text.into() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_short_and_in_seconds() {
        let shown = [0, 50_000, 2_500_000, 40_000_000, 1_115_734_221, 12_000_000_000, 1_800_000_000_000].map(nanos);
        assert_eq!(shown, ["0 s", "0.05 ms", "2.5 ms", "40 ms", "1.116 s", "12 s", "1800 s"]);
    }

    #[test]
    fn a_long_key_loses_its_middle() {
        assert_eq!(text("k\n7"), "\"k\\n7\"");
        let whole = "0123456789".repeat(3)[..TEXT_CHARS_MAX].to_owned();
        assert_eq!(text(&whole), format!("{whole:?}"));
        let cut = text(&format!("{:k<1024}007", ""));
        assert!(cut.starts_with("\"kkk") && cut.ends_with("kkk007\"") && cut.contains('…') && cut.len() < 50, "{cut}");
        assert_eq!(text("c2-83......."), "\"c2-83…\"");
        assert!(text(&"\u{1f980}".repeat(100)).contains('…'), "it is cut between characters");
    }

    #[test]
    fn a_store_has_the_name_of_its_node() {
        let homes = BTreeMap::from([(StoreId(3), 2)]);
        let shown =
            named("shard-2051: replica-7 moves from store-3 to store-30, says shard-0; a re-store- of 5", &homes);
        let good =
            "shard 2051: replica 7 moves from store 3 (node2) to store 30, says Prophet's group; a re-store- of 5";
        assert_eq!(shown, good);
    }

    #[test]
    fn what_a_text_names_is_found() {
        let text = "node1: replica-3 of shard-7 splits into shard-7 and shard-8; node12 does not";
        assert_eq!((shards_in(text), replicas_in(text)), ([7, 7, 8].map(ShardId).to_vec(), vec![ReplicaId(3)]));
        assert_eq!(nodes_in(text).collect::<Vec<_>>(), [1, 12]);
    }
}
