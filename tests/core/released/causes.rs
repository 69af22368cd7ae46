//! Causes travel in the released sentences before cluster version 17, and beside any text from then on.

use matrixkv::{
    env::ReadFault,
    released::sentences::{code_by_words, damage_line, is_value_lost, parse_damage_line},
    types::{CallId, ClusterVersion, ShardId, StoreId},
    wire::{
        Body, BusyKey, Checkup, CutReply, DataReply, Goodbye, JoinReply, OperatorEnd, OperatorInfo, ProblemCode,
        ProphetRefusal, ProphetReply, Refusal, RefusalCause, Response, StaleNumber, decode, encode,
    },
};

const STALE: &str = "client-session: this attempt changed nothing, since its number is acknowledged, expired or that of \
                     another request; the next valid number is 7";
const BUSY: &str = "the key cannot remember this Idempotency-Key for another 7 s, since it has too many, or a split has \
                    parted it from them; a Client-Session has no such limit";

/// The bytes of `response` in a cluster with this version. Its receiver must get the same response.
#[track_caller]
fn travels(response: &Response, version: u16) -> Vec<u8> {
    let sent = Body::Response { call: CallId(1), response: response.clone() };
    let mut body = sent.clone();
    body.fit_causes_to(ClusterVersion(version));
    let mut received: Body = decode(&encode(&body)).unwrap();
    received.recover_causes();
    assert_eq!(received, sent);
    let Body::Response { response, .. } = body else { unreachable!() };
    encode(&response)
}

fn refused(refusal: Refusal) -> Response {
    Response::Data(DataReply::Refused(refusal))
}

fn ended(outcome: &str, end: OperatorEnd) -> Response {
    let (kind, reason, outcome) = (String::new(), String::new(), outcome.into());
    let operator =
        OperatorInfo { shard: ShardId(1), kind, steps: vec![], done: 0, reason, outcome, age_ms: 0, end: Some(end) };
    Response::Prophet(ProphetReply::Operators { running: vec![], recent: vec![operator], decisions: vec![], total: 0 })
}

fn meets_new_folder(why: &str) -> Response {
    let (unreachable, new_folders) = (vec![("a:1".into(), why.into())], vec!["a:1".into()]);
    Response::Checkup(Box::new(Checkup { unreachable, new_folders, ..Checkup::default() }))
}

#[test]
fn older_nodes_send_and_get_the_refusals_of_release_0_1_6() {
    let (stale, busy) = (StaleNumber { next: 7 }, BusyKey { seconds: 7 });
    let with = |cause| Refusal::new(cause, "why".into());
    let follower = "the disk of store-3 is full (limits.disk-reserve), so shard-2 has no majority with space";
    for (refusal, tag, text) in [
        (with(RefusalCause::Overloaded), 3_u8, "why"),
        (Refusal::disk_full(StoreId(3), 0, 1), 3, "the disk of store-3 has 0 bytes free; limits.disk-reserve is 1"),
        (Refusal::follower_disk_full(StoreId(3), ShardId(2)), 3, follower),
        (with(RefusalCause::Unavailable), 4, "why"),
        (with(RefusalCause::Invalid), 5, "why"),
        (Refusal::new(RefusalCause::StaleNumber(stale), stale.to_string()), 5, STALE),
        (with(RefusalCause::Panicked), 6, "why"),
        (with(RefusalCause::KeyIsBusy(None)), 7, "why"),
        (Refusal::new(RefusalCause::KeyIsBusy(Some(busy)), busy.to_string()), 7, BUSY),
        (with(RefusalCause::Lost), 9, "why"),
    ] {
        assert_eq!(travels(&refused(refusal), 16), encode(&([0_u8, 4, tag], text)));
    }
    assert_eq!(travels(&refused(RefusalCause::StaleEpoch(vec![]).into()), 16), encode(&[0_u8, 4, 1, 0]));
    assert_eq!(travels(&refused(RefusalCause::Locked.into()), 16), encode(&[0_u8, 4, 8]));
}

#[test]
fn older_nodes_send_and_get_the_other_sentences_of_release_0_1_6() {
    for (reply, text) in [
        (ProphetReply::store_removed(StoreId(3)), "store-3 was removed from the cluster by an administrator"),
        (ProphetReply::no_boundary(ShardId(2)), "key: no border between two shards is there; it is in shard-2"),
    ] {
        assert_eq!(
            travels(&Response::Prophet(reply), 16),
            encode(&Response::Prophet(ProphetReply::Refused(text.into())))
        );
    }
    let text = "the value of the key \"k\" is damaged on all its replicas; overwrite it";
    let [lost, later] = [CutReply::Lost, CutReply::Later].map(|reply| Response::Cut(reply(text.into())));
    assert_eq!(travels(&lost, 16), encode(&later));
    let text = "this member was removed from Prophet; with an empty data folder it can join again";
    assert_eq!(
        travels(&Response::Join(JoinReply::removed()), 16),
        encode(&Response::Join(JoinReply::Refused(text.into())))
    );
    for (outcome, end) in [
        ("done", OperatorEnd::Done),
        ("cancelled: the membership changed otherwise", OperatorEnd::Overtaken),
        ("replaced by another one", OperatorEnd::Replaced),
        ("cancelled: not done in time", OperatorEnd::Cancelled),
    ] {
        let operator = (1_u8, "", [0_u8, 0], "", outcome, 0_u8);
        assert_eq!(travels(&ended(outcome, end), 16), encode(&([2_u8, 9, 0, 1], operator, [0_u8, 0])));
    }
    let why = "another node answers there: one with a new data folder";
    assert_eq!(travels(&meets_new_folder(why), 16), encode(&([6_u8, 0, 0, 0, 0, 1], "a:1", why, 0_u8)));
    let (text, goodbye) = ("it stops, and the last envelope that it took is 12", Goodbye { last_taken: 12 });
    assert_eq!((Goodbye::parse(text), goodbye.to_string().as_str()), (Some(goodbye), text));
}

#[test]
fn from_version_17_a_cause_arrives_with_any_text() {
    let causes = [
        RefusalCause::DiskFull,
        RefusalCause::StaleNumber(StaleNumber { next: 7 }),
        RefusalCause::KeyIsBusy(Some(BusyKey { seconds: 7 })),
    ];
    let mut responses = Vec::from(causes.map(|cause| refused(Refusal::new(cause, "other words".into()))));
    for cause in [ProphetRefusal::StoreRemoved, ProphetRefusal::NoBoundary] {
        responses.push(Response::Prophet(ProphetReply::RefusedFor(cause, "other words".into())));
    }
    responses.push(Response::Join(JoinReply::Removed("other words".into())));
    responses.extend([ended("other words", OperatorEnd::Done), meets_new_folder("other words")]);
    for response in responses {
        travels(&response, 17);
    }
}

#[test]
fn the_sentences_of_older_answers_and_files_are_read() {
    assert!(is_value_lost(r#"the value of the key "a" is damaged on all its replicas; overwrite"#));
    assert!(!is_value_lost(r#"the value of the key "is damaged on all its replicas" is damaged on this disk"#));
    let few = "1 of 1 shards have fewer than 3 replicas in service";
    assert_eq!(code_by_words(few, ""), ProblemCode::FewReplicas);
    assert_eq!(code_by_words(&format!("{few}: missing are those on node1"), ""), ProblemCode::Other);
    assert_eq!(
        code_by_words("", "label them; see location-labels in docs/reference/scheduling.md"),
        ProblemCode::Zones
    );
    let error = "cannot read store.redb: Input/output error (os error 5): the disk is damaged, in a turn of shard-2";
    assert_eq!(parse_damage_line(error), (ReadFault::Unreadable, false, Some(ShardId(2))));
    let zeros = "block 7 of the file has only zeros: the disk is damaged";
    assert_eq!(parse_damage_line(zeros), (ReadFault::WrongBytes, true, None));
}

/// A read error makes a value count as damaged too, and the text of that error does not name the system's.
#[test]
fn a_damaged_value_is_no_proof_for_an_older_release_either() {
    let written = damage_line(ReadFault::Unreadable, "a value is damaged, in a turn of shard-2");
    assert_eq!(parse_damage_line(&written), (ReadFault::Unreadable, false, Some(ShardId(2))));
}
