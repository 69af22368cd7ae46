//! Compressed (abridged) resume tokens, which stay short enough to pass through a proxy for any number of shards.
//!
//! Most of a long token consists of shard boundaries, which the cluster already knows. A compressed token replaces each
//! boundary with a short hash. If that is still too long, it groups adjacent spans and keeps one hash of their
//! revisions. Such a group can resume only if its shards are still at those revisions.
//!
//! Invariant: expanding a token restores each key's exact position, or sets it to [`UNKNOWN_POSITION_REVISION`], for
//! which the watcher receives `read-again` (test `hundreds_of_shards_resume_exactly_unless_they_were_merged`).

use std::collections::{BTreeMap, BTreeSet};

use matrixkv_base::wire::RevisionSpan;
use matrixkv_client::api::watch::{BadToken, RangeMap, Token, decode_with_checksum, encode_with_checksum};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::revisions::{UNKNOWN_POSITION_REVISION, UNWATCHED_REVISION};

/// Maximum length of a watch event's `id` field, which clients send back in a URL or a header to resume. nginx and
/// Apache accept 8 KB per line, which must also hold the path and other parameters.
pub(super) const EVENT_ID_BYTES_MAX: usize = 7 << 10;
/// Maximum total size of the boundary keys that are stored verbatim in [`CompressedResumeToken::keys`].
const BOUNDARY_KEYS_BYTES_MAX: usize = 2 << 10;
/// The format byte that begins a compressed resume token.
const TOKEN_FORMAT_VERSION: u8 = 2;
/// Sentinel revision in a compressed resume token, for keys that the watch has not reached yet while listing the
/// existing keys.
const NOT_YET_LISTED_REVISION: u64 = UNKNOWN_POSITION_REVISION - 1;
/// Sentinel revision in a compressed resume token, for a group of adjacent key ranges whose revisions are stored only
/// as a hash, in [`CompressedResumeToken::digests`].
const HASHED_RANGES_SENTINEL_REVISION: u64 = UNKNOWN_POSITION_REVISION - 2;

/// The revision that a watcher has reached for each key range, or `None` for keys that still have to be listed.
type RevisionsByRange = RangeMap<Option<u64>>;
/// A short hash of the boundary key between two adjacent key ranges. A compressed resume token stores it in place of
/// the key.
type BoundaryKeyHash = [u8; 4];

/// A predicate that returns whether a shard begins at a key.
pub(super) type ShardBoundaryFn = dyn Fn(&[u8]) -> bool + Send + Sync;

/// A watch's resume token in compressed form. The token's spans (key ranges with a revision) are combined into groups
/// of one or more adjacent spans.
#[derive(Serialize, Deserialize)]
pub struct CompressedResumeToken {
    cluster: u64,
    has_initial_list: bool,
    is_listing: bool,
    start: Vec<u8>,
    /// Length of the prefix that the range's end key shares with `start`. `end_suffix` holds the remainder.
    end_shared_prefix_len: usize,
    end_suffix: Vec<u8>,
    /// A hash of the key ranges that the watch skips because its user was not allowed to read them.
    unwatched_digest: u64,
    /// A short hash of each key at which one group of adjacent key ranges ends and the next begins.
    boundaries: Vec<BoundaryKeyHash>,
    /// The keys at which the token's key ranges meet but no shard starts, such as the end of a page of listed keys.
    /// They are stored in full. The other boundary keys are stored only as hashes, and are recovered by hashing the
    /// shards' start keys.
    keys: Vec<Vec<u8>>,
    /// The revision that the watch has reached in each group of adjacent key ranges, stored as the difference from the
    /// previous group's revision.
    revisions: Vec<i64>,
    /// To shorten the token, adjacent spans (key ranges, each with the revision that the watch has reached) are
    /// combined into groups. This holds one hash of those ranges and revisions for each group with more than one span.
    digests: Vec<[u8; 8]>,
}

/// Encodes a watch's resume `token`, in compressed form if it would be longer than [`EVENT_ID_BYTES_MAX`]. If the start
/// and end keys of the watched range alone exceed that limit, returns the uncompressed token anyway.
pub(super) fn encode_length_limited_token(token: &Token, is_shard_boundary: &ShardBoundaryFn) -> String {
    let whole = token.encode();
    if whole.len() <= EVENT_ID_BYTES_MAX {
        return whole;
    }
    let mut group_spans = 1;
    loop {
        let compressed = CompressedResumeToken::new(token, group_spans, is_shard_boundary);
        let text = encode_with_checksum(TOKEN_FORMAT_VERSION, &compressed);
        if text.len() <= EVENT_ID_BYTES_MAX {
            return text;
        }
        if compressed.boundaries.is_empty() {
            return whole;
        }
        group_spans = (group_spans * text.len() / EVENT_ID_BYTES_MAX).max(group_spans + group_spans.div_ceil(4));
    }
}

impl CompressedResumeToken {
    fn new(token: &Token, group_spans: usize, is_shard_boundary: &ShardBoundaryFn) -> CompressedResumeToken {
        let end_shared_prefix_len = token.start.iter().zip(&token.end).take_while(|(start, end)| start == end).count();
        let mut compressed = CompressedResumeToken {
            cluster: token.cluster,
            has_initial_list: token.has_initial_list,
            is_listing: token.is_listing,
            start: token.start.clone(),
            end_shared_prefix_len,
            end_suffix: token.end[end_shared_prefix_len..].to_vec(),
            unwatched_digest: hash_revision_spans(unwatched_ranges(
                &token.delivered_revisions_by_range,
                &token.start,
                &token.end,
            )),
            boundaries: Vec::new(),
            keys: Vec::new(),
            revisions: Vec::new(),
            digests: Vec::new(),
        };
        let spans: Vec<_> = token.delivered_revisions_by_range.within(&token.start, &token.end).collect();
        let mut keys_bytes = 0;
        let mut before = 0;
        for group in spans.chunks(group_spans) {
            let (start, _, first) = group[0];
            if start != token.start {
                compressed.boundaries.push(hash_boundary_key(start));
                if keys_bytes + start.len() <= BOUNDARY_KEYS_BYTES_MAX && !is_shard_boundary(start) {
                    keys_bytes += start.len();
                    compressed.keys.push(start.to_vec());
                }
            }
            let mut revision = first.unwrap_or(NOT_YET_LISTED_REVISION);
            if group.len() > 1 {
                compressed.digests.push(hash_revision_spans(group.iter().copied()).to_le_bytes());
                revision = HASHED_RANGES_SENTINEL_REVISION;
            }
            compressed.revisions.push(revision.wrapping_sub(before).cast_signed());
            before = revision;
        }
        compressed
    }

    /// Decodes a full or a compressed resume token. A compressed one has no per-range revisions until
    /// [`Self::reconstruct_range_revisions`] reconstructs them.
    pub fn decode(text: &str) -> Result<(Token, Option<Box<CompressedResumeToken>>), BadToken> {
        match Token::decode(text) {
            Err(BadToken::NewerFormat) if text.len() <= EVENT_ID_BYTES_MAX => {}
            whole => return Ok((whole?, None)),
        }
        let compressed: CompressedResumeToken =
            postcard::from_bytes(&decode_with_checksum(TOKEN_FORMAT_VERSION, text)?).map_err(|_| BadToken::Corrupt)?;
        let CompressedResumeToken { cluster, has_initial_list, is_listing, .. } = compressed;
        let start = compressed.start.clone();
        let end =
            [start.get(..compressed.end_shared_prefix_len).ok_or(BadToken::Corrupt)?, &compressed.end_suffix].concat();
        let is_empty = !end.is_empty() && end <= start;
        if is_empty || is_listing && !has_initial_list || compressed.revisions.len() != compressed.boundaries.len() + 1
        {
            return Err(BadToken::Corrupt);
        }
        Ok((
            Token {
                cluster,
                start,
                end,
                has_initial_list,
                is_listing,
                delivered_revisions_by_range: RevisionsByRange::default(),
            },
            Some(Box::new(compressed)),
        ))
    }

    /// Decompresses this resume token: returns, for each key range of the watch, the revision up to which its events
    /// have been delivered. `token` gives the watched range. `current` holds the current revision of each shard, for
    /// the keys that the user may read. It supplies the revisions of which this token stores only a hash, if that hash
    /// matches.
    pub(super) fn reconstruct_range_revisions(&self, token: &Token, current: &[RevisionSpan]) -> RevisionsByRange {
        let mut current_spans = RevisionsByRange::default();
        current_spans.set(&token.start, &token.end, Some(UNWATCHED_REVISION));
        for RevisionSpan { range, revision } in current {
            current_spans.set(&range.start, &range.end, Some(*revision));
        }
        let mut spans = RevisionsByRange::default();
        spans.set(&token.start, &token.end, Some(UNKNOWN_POSITION_REVISION));
        let mut digests = self.digests.iter().copied().map(u64::from_le_bytes);
        let mut revision = 0_u64;
        for (ends, difference) in self.find_boundaries(token, current).windows(2).zip(&self.revisions) {
            revision = revision.wrapping_add_signed(*difference);
            let expected = if revision == HASHED_RANGES_SENTINEL_REVISION { digests.next() } else { None };
            let [Some(start), Some(end)] = *ends else { continue };
            match revision {
                HASHED_RANGES_SENTINEL_REVISION
                    if expected == Some(hash_revision_spans(current_spans.within(start, end))) =>
                {
                    current_spans.within(start, end).for_each(|(start, end, position)| spans.set(start, end, position));
                }
                NOT_YET_LISTED_REVISION if token.is_listing => spans.set(start, end, None),
                HASHED_RANGES_SENTINEL_REVISION | NOT_YET_LISTED_REVISION => {}
                _ => spans.set(start, end, Some(revision)),
            }
        }
        // A watch skips the key ranges that its user may not read. Mark those ranges as unwatched again, but only if
        // the hash in the resume token shows that the same ranges were skipped when it was issued. Otherwise the user's
        // permissions have changed, and the watch may have covered keys that the user can no longer read. Those keys
        // keep their revision from the token, so that the resumed watch still checks the user's permission for them.
        if self.unwatched_digest == hash_revision_spans(unwatched_ranges(&current_spans, &token.start, &token.end)) {
            unwatched_ranges(&current_spans, &token.start, &token.end)
                .for_each(|(start, end, position)| spans.set(start, end, position));
        }
        spans
    }

    /// Resolves the hashed boundaries in this compressed token back to keys. The boundaries divide the watched range
    /// into groups of adjacent key ranges. Returns the start key of each group, followed by the end key of the last
    /// group. A boundary is `None` if its key is no longer known, as after a shard merge.
    fn find_boundaries<'a>(&'a self, token: &'a Token, current: &'a [RevisionSpan]) -> Vec<Option<&'a [u8]>> {
        let known = current.iter().flat_map(|span| [&span.range.start, &span.range.end]).chain(&self.keys);
        let is_inside = |key: &&Vec<u8>| **key > token.start && (token.end.is_empty() || **key < token.end);
        let mut by_hash = BTreeMap::new();
        for key in known.filter(is_inside).collect::<BTreeSet<_>>() {
            by_hash.entry(hash_boundary_key(key)).and_modify(|ambiguous| *ambiguous = None).or_insert(Some(&key[..]));
        }
        let mut found = vec![Some(&token.start[..])];
        found.extend(self.boundaries.iter().map(|boundary| by_hash.get(boundary).copied().flatten()));
        // The token stores only a short hash of each boundary key, in ascending key order. If the keys found for those
        // hashes are out of order, a hash has matched the wrong key: its boundary no longer exists, and another key has
        // the same hash.
        if !found.iter().flatten().is_sorted_by(|before, next| before < next) {
            return Vec::new();
        }
        found.push(Some(&token.end[..]));
        found
    }
}

fn hash_boundary_key(key: &[u8]) -> BoundaryKeyHash {
    (xxh3_64(key) as u32).to_le_bytes()
}

fn hash_revision_spans<'a>(spans: impl Iterator<Item = (&'a [u8], &'a [u8], Option<u64>)>) -> u64 {
    spans.fold(0, |digest, (start, end, revision)| {
        let revision = revision.unwrap_or(NOT_YET_LISTED_REVISION).to_le_bytes();
        [start, end, &revision].iter().fold(digest, |digest, bytes| xxh3_64_with_seed(bytes, digest))
    })
}

fn unwatched_ranges<'a>(
    spans: &'a RevisionsByRange,
    start: &'a [u8],
    end: &'a [u8],
) -> impl Iterator<Item = (&'a [u8], &'a [u8], Option<u64>)> {
    spans.within(start, end).filter(|(.., position)| *position == Some(UNWATCHED_REVISION))
}

#[cfg(test)]
mod tests {
    use matrixkv_base::types::KeyRange;
    use proptest::{collection::vec, prelude::*};

    use super::*;

    const KEY_BYTES: usize = 60;

    fn key(shard: u64) -> Vec<u8> {
        format!("{shard:0KEY_BYTES$}").into()
    }

    fn shard_revision_spans(count: u64) -> Vec<RevisionSpan> {
        let range = |shard| KeyRange { start: key(shard), end: key(shard + 1) };
        (0..count).map(|shard| RevisionSpan { range: range(shard), revision: shard * 77_773 % 1_000_000 }).collect()
    }

    fn token_from_spans(current: &[RevisionSpan]) -> Token {
        let start = current[0].range.start.clone();
        let end = current[current.len() - 1].range.end.clone();
        let mut spans = RevisionsByRange::default();
        spans.set(&start, &end, Some(UNWATCHED_REVISION));
        current.iter().for_each(|span| spans.set(&span.range.start, &span.range.end, Some(span.revision)));
        Token {
            cluster: u64::MAX,
            start,
            end,
            has_initial_list: true,
            is_listing: true,
            delivered_revisions_by_range: spans,
        }
    }

    fn round_trip_token(token: &Token, current: &[RevisionSpan]) -> Token {
        let text = encode_length_limited_token(token, &|key| key.len() == KEY_BYTES);
        assert!(text.len() <= EVENT_ID_BYTES_MAX, "{}", text.len());
        let (decoded, compressed) = CompressedResumeToken::decode(&text).unwrap();
        Token {
            delivered_revisions_by_range: compressed.unwrap().reconstruct_range_revisions(&decoded, current),
            ..decoded
        }
    }

    /// Compresses `token` and reconstructs it against the `current` spans. Returns those of the first `count` shards
    /// whose position was lost, and which a watcher would have to read again. Asserts that all other shards keep their
    /// exact positions.
    fn shards_with_lost_position(token: &Token, current: &[RevisionSpan], count: u64) -> Vec<u64> {
        let spans = round_trip_token(token, current).delivered_revisions_by_range;
        let differs = |shard: &u64| spans.get(&key(*shard)) != token.delivered_revisions_by_range.get(&key(*shard));
        (0..count)
            .filter(differs)
            .inspect(|shard| assert_eq!(spans.get(&key(*shard)), Some(UNKNOWN_POSITION_REVISION)))
            .collect()
    }

    #[test]
    fn hundreds_of_shards_resume_exactly_unless_they_were_merged() {
        let mut current = shard_revision_spans(700);
        let mut token = token_from_spans(&current);
        token.delivered_revisions_by_range.set(&[&key(698)[..], b"page"].concat(), &key(700), None);
        current.iter_mut().for_each(|span| span.revision += 1);
        assert_eq!(round_trip_token(&token, &current), token);
        current[7].range.end = current.remove(8).range.end;
        assert_eq!(shards_with_lost_position(&token, &current, 700), [7, 8]);
    }

    #[test]
    fn changed_shard_invalidates_only_its_own_group_of_a_compressed_token() {
        for count in [1000, 20_000] {
            let mut current = shard_revision_spans(count);
            let token = token_from_spans(&current);
            assert_eq!(round_trip_token(&token, &current), token);
            current[500].revision += 1;
            let lost = shards_with_lost_position(&token, &current, count);
            assert!(lost.contains(&500) && lost.len() as u64 <= count / 250, "{lost:?}");
        }
    }

    #[test]
    fn only_keys_that_were_never_watched_stay_unwatched() {
        let mut current = shard_revision_spans(2000);
        current.remove(500);
        let token = token_from_spans(&current);
        current.iter_mut().for_each(|span| span.revision += 1);
        assert_eq!(
            round_trip_token(&token, &current).delivered_revisions_by_range.get(&key(500)),
            Some(UNWATCHED_REVISION)
        );
        current.remove(100);
        assert_eq!(
            round_trip_token(&token, &current).delivered_revisions_by_range.get(&key(100)),
            Some(UNKNOWN_POSITION_REVISION)
        );
    }

    #[test]
    fn resume_token_for_the_longest_key_fits_the_id_limit() {
        let current = [RevisionSpan { range: KeyRange::of_key(&[b'k'; 4096]), revision: 5 }];
        assert_eq!(round_trip_token(&token_from_spans(&current), &current), token_from_spans(&current));
    }

    proptest! {
        #[test]
        fn any_compressed_token_expands_to_a_valid_token(groups in vec((0..7_u64, -5..5_i64), 1..6), is_listing in any::<bool>()) {
            let current = shard_revision_spans(4);
            let compressed = CompressedResumeToken {
                is_listing,
                boundaries: groups[1..].iter().map(|(shard, _)| hash_boundary_key(&key(*shard))).collect(),
                keys: vec![Vec::new(), key(5)],
                revisions: groups.iter().map(|(_, difference)| *difference).collect(),
                ..CompressedResumeToken::new(&token_from_spans(&current), 1, &|_| true)
            };
            let (decoded, _) = CompressedResumeToken::decode(&encode_with_checksum(TOKEN_FORMAT_VERSION, &compressed)).unwrap();
            let token = Token { delivered_revisions_by_range: compressed.reconstruct_range_revisions(&decoded, &current), ..decoded };
            prop_assert_eq!(Token::decode(&token.encode()), Ok(token));
        }
    }
}
