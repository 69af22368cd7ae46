use std::time::Duration;

use bytes::Bytes;
use matrixkv::wire::When;

use super::*;

const UNKNOWN: u64 = u64::MAX;

/// Returns a call on its own connection. The times are in milliseconds.
fn call(sent: u64, received: u64, action: Action, claims: &[Claim]) -> Call {
    Call {
        steps: vec![Step { slot: 0, action, claims: claims.to_vec() }],
        guard: Guard::None,
        sent: Duration::from_millis(sent),
        received: (received != UNKNOWN).then(|| Duration::from_millis(received)),
        order: (sent as usize, 0),
        text: String::new(),
    }
}

fn put(value: &'static str, ttl: Ttl) -> Action {
    Action::Put(Bytes::from_static(value.as_bytes()), When::Always, ttl)
}

fn read(at: u64, value: Option<&'static str>) -> Call {
    call(at, at + 1, Action::Read, &[Claim::Found(value.map(Bytes::from))])
}

fn passes_with(timing: &Timing, rounds: &[&[Call]]) -> bool {
    let mut model = KeyModel::new(PipelineOrder::PerConnection);
    rounds.iter().all(|round| match model.check(round.to_vec(), &[7], timing) {
        Err(Stuck::TooManyUnknown) => panic!("these histories are short"),
        judged => judged.is_ok(),
    })
}

fn passes(rounds: &[&[Call]]) -> bool {
    passes_with(&Timing::default(), rounds)
}

#[test]
fn calls_that_overlap_take_any_order_and_others_their_own() {
    let write = call(0, 10, put("a", Ttl::Forever), &[]);
    assert!(passes(&[&[write.clone(), read(2, None), read(5, Some("a"))]]));
    assert!(!passes(&[&[write.clone(), read(2, Some("a")), read(5, None)]]));
    assert!(!passes(&[&[write], &[read(20, None)]]));
}

#[test]
fn a_pipeline_keeps_its_order() {
    let write = Call { order: (0, 0), ..call(0, 10, put("a", Ttl::Forever), &[]) };
    let stale = call(0, 10, Action::Read, &[Claim::Found(None)]);
    assert!(passes(&[&[write.clone(), Call { order: (1, 1), ..stale.clone() }]]));
    assert!(!passes(&[&[write, Call { order: (0, 1), ..stale }]]));
}

#[test]
fn a_write_without_an_answer_happens_once_at_most() {
    let add = [call(0, UNKNOWN, Action::Add(1), &[])];
    assert!(passes(&[&add, &[read(5, None)], &[read(9, Some("1"))]]));
    assert!(!passes(&[&add, &[read(5, Some("1"))], &[read(9, Some("2"))]]));
    let many = vec![add[0].clone(); UNKNOWN_MAX + 1];
    assert_eq!(
        KeyModel::new(PipelineOrder::PerConnection).check(many, &[], &Timing::default()),
        Err(Stuck::TooManyUnknown)
    );
}

#[test]
fn a_version_rises_also_over_a_delete() {
    let write = |at, version| [call(at, at + 1, put("a", Ttl::Forever), &[Claim::Version(Some(version))])];
    let remove = [call(5, 6, Action::Remove(When::Version(4)), &[Claim::Done(true)])];
    assert!(passes(&[&write(0, 4), &remove, &write(9, 5)]));
    assert!(!passes(&[&write(0, 4), &remove, &write(9, 4)]));
    assert!(!passes(&[&write(0, 3), &remove]));
}

#[test]
fn a_ttl_ends_neither_early_nor_late() {
    let write = [call(0, 10, put("a", Ttl::For(Duration::from_secs(1))), &[])];
    assert!(!passes(&[&write, &[read(900, None)]]));
    assert!(passes(&[&write, &[read(1000, None)]]) && passes(&[&write, &[read(5000, Some("a"))]]));
    let jump = Duration::from_millis(500);
    let fast = Timing { clocks: FastClocks(vec![(jump..jump, jump)]), ..Timing::default() };
    assert!(passes_with(&fast, &[&write, &[read(900, None)]]));
    let steady = Timing { calm_since: Some(Duration::ZERO), ..Timing::default() };
    let is_found = |timing, at| passes_with(timing, &[&write, &[read(at, Some("a"))]]);
    assert!(is_found(&steady, 1029) && !is_found(&steady, 1030));
    let handed_over = Timing { leader_changes: vec![Duration::from_millis(900)], ..steady.clone() };
    assert!(is_found(&handed_over, 1529) && !is_found(&handed_over, 1530));
    let left = |millis| [call(500, 510, Action::Read, &[Claim::Left(Some(millis..=millis))])];
    assert!(passes_with(&steady, &[&write, &left(500)]));
    assert!(!passes_with(&steady, &[&write, &left(900)]) && !passes(&[&write, &left(300)]));
}

#[test]
fn a_copy_gets_the_first_answer_and_changes_nothing() {
    let copy = |at, version| {
        [Call { guard: Guard::Once(7), ..call(at, at + 1, put("a", Ttl::Forever), &[Claim::Version(Some(version))]) }]
    };
    let other = [call(5, 6, put("b", Ttl::Forever), &[])];
    assert!(passes(&[&copy(0, 3), &other, &copy(9, 3), &[read(20, Some("b"))]]));
    assert!(!passes(&[&copy(0, 3), &other, &copy(9, 5)]));
    assert!(!passes(&[&copy(0, 3), &other, &copy(9, 3), &[read(20, Some("a"))]]));
}

#[test]
fn a_transaction_runs_if_and_only_if_its_watched_key_was_not_written() {
    let watch = Call { guard: Guard::Watch(1), ..call(0, 1, Action::Read, &[]) };
    let exec = |guard| Call { guard, ..call(8, 9, put("b", Ttl::Forever), &[]) };
    let other = call(4, 5, put("a", Ttl::Forever), &[]);
    assert!(passes(&[&[watch.clone(), exec(Guard::Exec(Some(1)))]]));
    let calm = Timing { calm_since: Some(Duration::ZERO), ..Timing::default() };
    assert!(!passes_with(&calm, &[&[watch.clone(), exec(Guard::Aborted(1))]]));
    let forgetful = Timing { forgotten_removal: Some(Duration::from_millis(3)), ..calm };
    assert!(passes_with(&forgetful, &[&[watch.clone(), exec(Guard::Aborted(1))]]));
    let later_watch = Call { guard: Guard::Watch(1), ..call(6, 7, Action::Read, &[]) };
    assert!(!passes(&[&[other.clone(), later_watch, exec(Guard::Aborted(1))]]));
    let gone_again = call(6, 7, Action::Remove(When::Always), &[]);
    assert!(!passes(&[&[watch.clone(), other.clone(), gone_again, exec(Guard::Exec(Some(1)))]]));
    assert!(passes(&[&[watch.clone(), other.clone(), exec(Guard::Aborted(1))]]));
    assert!(!passes(&[&[watch, other, exec(Guard::Exec(Some(1)))]]));
}

fn on_second_key(mut call: Call) -> Call {
    call.steps[0].slot = 1;
    call
}

fn together(first: Call, second: Call) -> Call {
    Call { steps: [first.steps, on_second_key(second).steps].concat(), ..first }
}

#[test]
fn no_read_sees_a_part_of_a_write_to_two_keys() {
    for received in [10, UNKNOWN] {
        let write = call(0, received, put("a", Ttl::Forever), &[]);
        let write = together(write.clone(), write);
        let finds = |first, second| passes(&[&[write.clone(), together(read(2, first), read(2, second))]]);
        assert!(finds(None, None) && finds(Some("a"), Some("a")));
        assert!(!finds(Some("a"), None) && !finds(None, Some("a")));
    }
}

#[test]
fn a_count_of_one_needs_exactly_one_of_two_keys() {
    let count = [together(call(5, 6, Action::Read, &[]), call(5, 6, Action::Read, &[Claim::ExistsUnlikePrevious]))];
    let write = call(0, 1, put("a", Ttl::Forever), &[]);
    let other = on_second_key(write.clone());
    assert!(passes(&[std::slice::from_ref(&write), &count]) && passes(&[std::slice::from_ref(&other), &count]));
    assert!(!passes(&[&count]) && !passes(&[&[write, other], &count]));
}

#[test]
fn a_pipeline_keeps_its_order_across_keys_unless_it_is_ordered_by_shard() {
    let in_pipeline = |order, call: Call| Call { order, sent: Duration::ZERO, received: Some(Duration::MAX), ..call };
    let write = || call(0, 0, put("a", Ttl::Forever), &[]);
    let round = vec![
        in_pipeline((0, 0), write()),
        in_pipeline((0, 1), on_second_key(write())),
        in_pipeline((1, 0), on_second_key(read(0, Some("a")))),
        in_pipeline((1, 1), read(0, None)),
    ];
    let passes = |order, round: &[Call]| KeyModel::new(order).check(round.to_vec(), &[], &Timing::default()).is_ok();
    assert!(!passes(PipelineOrder::PerConnection, &round) && passes(PipelineOrder::PerKey, &round));
    assert!(!passes(PipelineOrder::PerKey, &[in_pipeline((0, 0), write()), in_pipeline((0, 1), read(0, None))]));
}
