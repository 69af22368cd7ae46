//! The values that seeds give the server's [thresholds](matrixkv::threshold), so that a small cluster takes the code
//! paths of a large one.

use std::collections::BTreeMap;

use matrixkv::{threshold, types::Rng};

use super::{pick, seeded_rng};

/// The threshold that starts a new cluster's shards at high revisions and times, as if the cluster were old.
pub(crate) const FIRST_AGE: &str = "first-shard-age";

/// Initial ages, in revisions and in milliseconds: just below the 32-bit limit, and several years.
const AGES: [u64; 2] = [(1 << 32) - 100, 1 << 38];

/// Every other threshold, with its tiny value. No such value may make a request fail in a cluster without faults.
const TINY: &[(&str, u64)] = &[
    ("admitted-bytes", 4096),
    ("apply-bytes", 100),
    ("backup-history-bytes", 2048),
    ("brief-batch-bytes", 64),
    ("bulk-message-bytes", 200),
    ("cached-cuts", 1),
    ("changed-keys-bytes", 1),
    ("chunks-ahead", 2),
    ("client-batch-parts", 2),
    ("client-page-rows", 2),
    ("command-row-bytes", 200),
    ("commit-blocks", 1),
    ("commit-blocks-searched", 1),
    ("compared-shards", 1),
    ("confirmations", 1),
    ("copied-event-bytes", 16),
    ("cursor-rows", 2),
    ("cut-lock-search-rows", 1),
    ("cut-locks", 0),
    ("dense-rows", 2),
    ("detached-scan-rows", 1),
    ("duplicate-window", 32),
    ("early-messages", 1),
    ("entry-row-reads", 1),
    ("escaped-piece-bytes", 24),
    ("etcd-apply-keys", 1),
    ("etcd-long-lease-seconds", 1),
    ("etcd-page-rows", 1),
    ("etcd-part-bytes", 1),
    ("etcd-tail-bytes", 1),
    ("expired-rows", 2),
    ("expiring-keys", 1),
    ("expiry-entry-bytes", 1),
    ("expiry-slice-bytes", 64),
    ("fence-rows", 2),
    ("first-sweep-rows", 0),
    ("flush-growth-bytes", 4096),
    ("flush-prefetch-rows", 2),
    ("flushed-removals", 1),
    ("gap-rows", 1),
    ("gaps", 4),
    ("head-value-bytes", 1),
    ("history-floors", 1),
    ("hot-key-factor", 0),
    ("known-expiries", 2),
    ("lasting-head-value-bytes", 1),
    ("leader-searches", 1),
    ("link-write-bytes", 64),
    ("list-page-rows", 2),
    ("load-group-keys", 1),
    ("merge-slice-bytes", 32),
    ("merging-shards", 2),
    ("missing-replicas", 1),
    ("optimistic-commit-bytes", 100),
    ("overdue-questions", 1),
    ("page-cache-bytes", 8 << 10),
    ("patrolled-shards", 2),
    ("pinned-bytes", 0),
    ("pipeline-bytes", 1000),
    ("pipeline-reply-bytes", 100),
    ("pipeline-requests", 2),
    ("pipeline-stretch-bytes", 60),
    ("pipeline-stretch-keys", 3),
    ("point-request-bytes", 1),
    ("point-run-bytes", 200),
    ("point-unknown-bytes", 20_000),
    ("poll-spans", 1),
    ("probe-bytes", 100),
    ("range-deletion-shards", 1),
    ("read-ahead-bytes", 600),
    ("redis-keys-at-once", 2),
    ("redis-page-rows", 3),
    ("redis-reply-part-bytes", 16),
    ("remembered-removals", 2),
    ("replay-bytes", 200),
    ("reserved-ids", 64),
    ("routes-in-refusal", 1),
    ("row-write-ids", 1),
    ("run-piece-bytes", 64),
    ("runs-at-start", 0),
    ("scan-page-bytes", 64),
    ("scan-rounds", 1),
    ("scrub-step-bytes", 200),
    ("shard-spans", 1),
    ("shard-time-millis", 2000),
    ("shared-command-bytes", 100),
    ("shared-envelope-bytes", 100),
    ("shared-envelope-from", 2),
    ("shared-envelope-messages", 2),
    ("short-polls", 1),
    ("short-token-bytes", 8),
    ("short-token-spans", 2),
    ("slice-rows", 2),
    ("snapshots-received", 1),
    ("split-jobs", 1),
    ("split-slice-bytes", 32),
    ("started-operators", 1),
    ("store-log-bytes", 16 << 10),
    ("store-page-bytes", 64),
    ("sweep-rows", 1),
    ("sweeps", 1),
    ("throttle-release-bytes", 1),
    ("token-step-ranges", 2),
    ("transaction-shards", 1),
    ("turn-input-bytes", 1000),
    ("turn-inputs", 4),
    ("turn-log-bytes", 200),
    ("turn-row-bytes", 100),
    ("unknown-senders", 2),
    ("unswept-ranges", 2),
    ("unwritten-checksums", 2),
    ("watch-output-bytes", 1),
    ("watch-page-bytes", 64),
    ("watch-shards", 1),
    ("weighted-replica-bytes", 1),
    ("window-bytes", 2048),
];

/// Draws the tiny thresholds of `seed`: none, a few, or a quarter of them. Many more would make any cluster slow.
pub(super) fn draw_tiny(seed: u64) -> BTreeMap<String, u64> {
    let chance = pick(&mut seeded_rng(seed, "tiny thresholds"), &[0.0, 0.1, 0.25]);
    // Each threshold has its own generator, so that adding one does not change the choice for the others.
    let tiny = TINY.iter().filter(|(name, _)| seeded_rng(seed, name).chance(chance));
    tiny.map(|(name, value)| (name.to_string(), *value)).collect()
}

/// Returns the thresholds whose names begin with `prefix`, with their tiny values.
pub(crate) fn tiny_with_prefix(prefix: &str) -> impl Iterator<Item = (String, u64)> {
    TINY.iter().filter(move |(name, _)| name.starts_with(prefix)).map(|(name, value)| (name.to_string(), *value))
}

/// Lowers some thresholds of the etcd layer. At the lowest values it handles one event or row at a time.
pub(crate) fn draw_small_for_etcd(thresholds: &mut BTreeMap<String, u64>, rng: &mut Rng) {
    for (name, values) in [
        ("etcd-apply-keys", [1, 3, 60]),
        ("etcd-long-lease-seconds", [1, 2, 4]),
        ("etcd-page-rows", [1, 2, 4]),
        ("etcd-part-bytes", [1, 150, 600]),
        ("etcd-tail-bytes", [1, 4000, 30_000]),
    ] {
        if rng.chance(0.4) {
            thresholds.insert(name.into(), pick(rng, &values));
        }
    }
}

/// Returns whether any of these thresholds makes requests take more turns than usual.
pub(super) fn has_tiny(thresholds: &BTreeMap<String, u64>) -> bool {
    thresholds.keys().any(|name| name != FIRST_AGE)
}

/// Resets each tiny threshold to its default.
pub(super) fn remove_tiny(thresholds: &mut BTreeMap<String, u64>) {
    thresholds.retain(|name, _| name == FIRST_AGE);
}

/// Draws an initial age for the cluster in some seeds, and returns it as a threshold.
pub(super) fn draw_age(seed: u64) -> Option<(String, u64)> {
    let mut rng = seeded_rng(seed, FIRST_AGE);
    rng.chance(0.35).then(|| (FIRST_AGE.into(), pick(&mut rng, &AGES)))
}

/// Checks that the server declares these thresholds, and that their values are in range.
pub(crate) fn check(thresholds: &BTreeMap<String, u64>) -> Result<(), String> {
    let declared = threshold::all_thresholds();
    for (name, value) in thresholds {
        let Some(known) = declared.iter().find(|known| known.name == name) else {
            return Err(format!("{name}: there is no such threshold"));
        };
        let tiny = TINY.iter().find(|(known, _)| known == name);
        let (least, most) = tiny.map_or((0, AGES[1]), |(_, tiny)| (*tiny, known.default));
        if !(least..=most).contains(value) {
            return Err(format!("{name}: {value}, must be {least} to {most}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn seeds_draw_each_threshold_of_the_server() {
        let drawn = (0..200).flat_map(|seed| draw_tiny(seed).into_iter().chain(draw_age(seed)));
        let drawn: BTreeMap<_, _> = drawn.collect();
        assert_eq!(check(&drawn), Ok(()));
        let declared: Vec<_> = threshold::all_thresholds().iter().map(|declared| declared.name).collect();
        assert_eq!(BTreeSet::from_iter(&declared).len(), declared.len(), "a name is declared twice");
        assert_eq!(Vec::from_iter(drawn.keys()), declared);
    }

    #[test]
    fn a_wrong_name_or_value_is_refused() {
        let refusal = |name: &str, value| check(&[(name.into(), value)].into()).unwrap_err();
        assert_eq!(refusal("slice-row", 2), "slice-row: there is no such threshold");
        assert_eq!(refusal("slice-rows", 0), "slice-rows: 0, must be 2 to 2048");
    }
}
