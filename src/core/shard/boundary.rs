//! Chooses valid split keys. Unless an administrator has fixed its exact key, every split gets its boundary from here,
//! whether the candidate key comes from a search by size, from Prophet's load samples or from a bulk load.

use super::RowHeader;
use crate::{
    engine::{EngineError, View},
    probe::probe,
    types::{KeyRange, is_etcd_head_row_key},
    wire::WriteId,
};

/// Returns a valid key for splitting `range` at or near `wanted`.
///
/// The result is `wanted` itself, unless that would separate a key from its [buckets](super::buckets), the internal
/// rows just after it that store its write ids. In that case the boundary moves before the key or, failing that, after
/// the buckets. Returns `None` if no such position is inside the range, or if it is [the head row of an etcd
/// keyspace](is_etcd_head_row_key), which must stay with the row before it because every etcd commit writes both.
pub(crate) fn find_split_key_near(
    view: &View,
    range: &KeyRange,
    wanted: &[u8],
) -> Result<Option<Vec<u8>>, EngineError> {
    let is_valid = |key: &Vec<u8>| *key > range.start && range.contains(key) && !is_etcd_head_row_key(key);
    for key in WriteId::keys_separated_from_buckets_at(wanted).filter(|key| range.contains(key)) {
        // A shard boundary should not separate a key from its buckets, the rows just after it that store its write ids.
        // If the key has buckets, move the boundary. A key without buckets may get some later, but for such a key move
        // the boundary only if `wanted` is the key followed by zero bytes, as in the resume position of a scan.
        // Avoiding every position where a bucket could appear might make a shard unsplittable, since clients may store
        // any number of keys there.
        let is_position = wanted[key.len()..].iter().all(|byte| *byte == 0) && RowHeader::read(view, wanted)?.is_none();
        let needs_buckets =
            |header: RowHeader| is_position || header.row_without_value.recent_writes.uses_overflow_buckets();
        if WriteId::is_overflow_bucket_key(wanted) || RowHeader::read(view, key)?.is_some_and(needs_buckets) {
            probe!(SplitsAndMerges, "a boundary is moved, since it would part a key from its buckets");
            return Ok([key.to_vec(), [key, &[1]].concat()].into_iter().find(is_valid));
        }
    }
    Ok(Some(wanted.to_vec()).filter(is_valid))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        engine::{Batch, Engine},
        env::MemoryDisk,
        shard::{KvMachine, ProposalContext, ShardView},
        types::{Epoch, Order, Shard, ShardId},
        wire::{Edit, Write},
    };

    /// Creates a shard with the keys `a`, `a\0`, `c`, and `busy`, which has 100 write ids.
    fn shard() -> (Engine, KvMachine) {
        let engine = Engine::open(&MemoryDisk::default(), "/store.redb".as_ref()).unwrap();
        let shard = Shard { id: ShardId(1), range: KeyRange::all(), epoch: Epoch::FIRST, peers: Vec::new() };
        let mut machine = KvMachine::empty(shard);
        let mut batch = Batch::new(engine.view());
        for (number, key) in (0_u64..).zip(["a", "a\0", "c"].into_iter().chain(["busy"; 100])) {
            let mut write =
                Write::unconditional(key.into(), Edit::Put("v".into())).with_deduplication_id(&number.to_be_bytes());
            write.id = write.id.map(|id| id.with_overflow_bucket_allowed(true));
            machine
                .write(write, ProposalContext::without_time_or_size_limit(Epoch::FIRST.version), &mut batch)
                .unwrap();
        }
        engine.commit(batch).unwrap();
        (engine, machine)
    }

    #[test]
    fn split_key_never_separates_a_key_from_its_write_id_rows() {
        let view = shard().0.view();
        let moved = |start: &str, end: &[u8], wanted: &[u8]| {
            find_split_key_near(&view, &KeyRange { start: start.into(), end: end.into() }, wanted).unwrap()
        };
        let among = |key: &[u8]| [key, &[0; 16], b"!"].concat();
        let bucket = |number: &str| [&among(b"busy"), &b"ids."[..], number.as_bytes()].concat();
        for wanted in
            [b"busy\0".into(), b"busy\0\0".into(), among(b"busy"), bucket("000"), bucket("5ab"), bucket("fff")]
        {
            assert_eq!(moved("", b"", &wanted), Some("busy".into()));
            assert_eq!(moved("busy", b"", &wanted), Some("busy\x01".into()));
            assert_eq!(moved("busy", b"busy\x01", &wanted), None);
        }
        assert_eq!(moved("", b"", b"c\0"), Some("c".into()), "the key may become busy");
        for wanted in [b"a\0".to_vec(), b"busy".to_vec(), b"busy\0a".to_vec(), b"missing\0".to_vec(), among(b"c")] {
            assert_eq!(moved("", b"", &wanted), Some(wanted));
        }
    }

    #[test]
    fn scan_page_never_ends_at_an_internal_write_id_row() {
        let (engine, machine) = shard();
        let view = engine.view();
        let rows = ShardView::new(&view, ShardId(1)).with_preloaded_machine(0, &machine).unwrap();
        let range = KeyRange { start: b"a\0".to_vec(), end: Vec::new() };
        for (order, expected) in [(Order::Ascending, "c"), (Order::Descending, "a\0\0")] {
            let mut count = 0;
            let has_room = |_: &_, _| {
                count += 1;
                count <= 2
            };
            let (next, _) = rows.scan(&range, order, usize::MAX, has_room).unwrap().unwrap();
            assert_eq!(next, Some(expected.into()));
        }
    }
}
