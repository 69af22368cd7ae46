//! The rows of a store: ids of writes, a shard's machine, and the keys of garbage.

use matrixkv::{
    shard::KvMachine,
    stored::garbage::{self, GarbageOrigin},
    types::{Epoch, KeyRange, ReplicaId, Shard, ShardId},
    wire::{ConditionalWriteResult, Edit, RecentWrite, SessionSequence, Write, WriteId, encode},
};
use proptest::prelude::*;

use super::assert_form;
use crate::garble::cases;

/// The parts of a machine's row with every field in use: first those of the first release, then each later field.
fn machine_fields([revision, time, fence, other]: [u64; 4]) -> [Vec<u8>; 8] {
    fn field(value: impl serde::Serialize) -> Vec<u8> {
        encode(&value)[1..].to_vec()
    }
    let shard = Shard { id: ShardId(7), range: KeyRange::all(), epoch: Epoch::FIRST, peers: vec![] };
    let session = ((other, other), (other, other, None::<u8>));
    let replay = Vec::<u8>::new();
    [
        encode(&(shard, (other, other), None::<u8>, revision)),
        field(time),
        field(fence),
        field(Some((false, true, true, other, vec![(KeyRange::all(), other)]))),
        field((1_u32, other, other, other, other, true)),
        field(vec![session]),
        field((other, other, other)),
        field(vec![([7_u8; 24], (other, replay))]),
    ]
}

proptest! {
    #![proptest_config(cases(128))]

    #[test]
    fn each_kind_of_id_has_the_released_bytes(name in ".{1,9}", number in any::<u64>(), keeps in any::<bool>()) {
        let anyone = Write::unconditional("key".into(), Edit::Remove).with_deduplication_id(name.as_bytes()).id.unwrap();
        let (of_user, sequence) = (anyone.scoped_to_user(&name), SessionSequence::new(&name, b"session", number));
        let (hash, user, in_session) = (anyone.request_hash(), of_user.user_hash(), WriteId::from_session_sequence(sequence, &name));
        assert_form(&anyone, &hash);
        assert_form(&anyone.with_stored_results(true), &([0xfe_u8; 16], hash, None::<u8>));
        assert_form(&in_session, &([0xff_u8; 16], in_session.request_hash(), sequence));
        assert_form(&in_session.with_stored_results(true), &([0xfe_u8; 16], in_session.request_hash(), Some(sequence)));
        assert_form(&of_user.with_stored_results(keeps), &([0xfd_u8; 16], hash, user.unwrap(), keeps));
        assert_form(&of_user.with_stored_results(keeps).with_overflow_bucket_allowed(true), &([0xfc_u8; 16], hash, user, keeps));
        assert_form(&anyone.with_stored_results(keeps).with_overflow_bucket_allowed(true), &([0xfc_u8; 16], hash, None::<u8>, keeps));
        let judged = ConditionalWriteResult { is_applied: keeps, version: Some(number) };
        assert_form(&RecentWrite::IdAndResult(anyone, judged), &(hash, keeps, Some(number)));
        assert_form(&RecentWrite::IdInOverflowBucket, &([0xfb_u8; 16], false, None::<u8>));
    }

    #[test]
    fn the_row_of_a_machine_may_end_after_any_field_but_not_inside_one(numbers in prop::array::uniform4(1_u64..)) {
        let fields = machine_fields(numbers);
        let (row, ends) = (fields.concat(), Vec::from_iter((1..=fields.len()).map(|count| fields[..count].concat().len())));
        for end in 0..=row.len() {
            match KvMachine::decode(&row[..end]) {
                Ok(machine) => {
                    assert!(ends.contains(&end), "a row that ends after {end} bytes is taken");
                    assert_eq!(encode(&machine), row[..end]);
                    assert_eq!((machine.revision(), machine.shard_time_millis()), (numbers[0], if end > ends[0] { numbers[1] } else { 0 }));
                    assert_eq!(machine.is_start_boundary_pinned(), end >= ends[3]);
                }
                Err(error) => assert!(!ends.contains(&end), "{error}"),
            }
        }
    }

    #[test]
    fn garbage_has_the_released_keys(shard in any::<u64>(), replica in 0..u64::MAX - 1) {
        let origins = [GarbageOrigin::Replica(ReplicaId(replica)), GarbageOrigin::UnfinishedSnapshot, GarbageOrigin::Unowned];
        assert!(origins.is_sorted(), "a sweep goes by the order of the keys");
        for (origin, id) in origins.into_iter().zip([replica, u64::MAX - 1, u64::MAX]) {
            let key = [shard.to_be_bytes(), id.to_be_bytes()].concat();
            assert_eq!(garbage::encode_garbage_key(ShardId(shard), origin), key);
            assert_eq!(garbage::parse_garbage_key(&key), Some((ShardId(shard), origin)));
        }
    }
}

#[test]
fn a_machine_with_a_malformed_field_or_an_unknown_tag_is_refused() {
    let fields = machine_fields([1; 4]);
    // Neither `None` nor `Some`.
    assert!(KvMachine::decode(&[&fields[..3].concat()[..], &[2]].concat()).is_err());
    let with_tag = |tag: u8| KvMachine::decode(&[&fields.concat()[..], &[1, tag, 1, 0]].concat());
    assert!(with_tag(100).is_err());
    assert_eq!(with_tag(101), Ok(KvMachine::decode(&fields.concat()).unwrap()));
}
