//! Tests that a watcher's cursor on the server agrees with the client's [`Position`], without running a node.

use std::sync::Arc;

use bytes::Bytes;
use matrixkv_base::{
    config::Config,
    types::reserved::RESERVED_RANGE_START,
    wire::{ChangeEvent, ChangeKind, FoundValue, RevisionSpan},
};
use matrixkv_client::api::watch::{Event, EventWithResumeToken, Parser, Position, RangeMap};
use proptest::{collection::vec, prelude::*};

use super::{
    cursor::*,
    queue::{EncodedEvent, MissedRevisions, QueueEntry, QueuedEventMemory},
    revisions::*,
    *,
};

const KEY_COUNT: u8 = 40;

fn range(start: u8, end: u8) -> KeyRange {
    KeyRange { start: vec![start], end: vec![end] }
}

fn new_event_memory() -> Arc<QueuedEventMemory> {
    Arc::new(QueuedEventMemory::new(&Config::default().limits))
}

/// Returns a resume token in which the changes to key `[n]` have been delivered up to the n-th of `revisions`.
fn token(revisions: impl IntoIterator<Item = Option<u64>>, has_initial_list: bool) -> Token {
    let mut spans = RangeMap::default();
    (0..KEY_COUNT).zip(revisions).for_each(|(key, revision)| spans.set(&[key], &[key + 1], revision));
    Token {
        cluster: 1,
        start: vec![0],
        end: vec![KEY_COUNT],
        has_initial_list,
        is_listing: has_initial_list,
        delivered_revisions_by_range: spans,
    }
}

/// Returns the messages that `entries` produce in a watch that starts at `token`, each with the client's resulting
/// token. Omits the initial `position` event.
fn messages_with_resume_tokens(token: Token, entries: &[QueueEntry]) -> Vec<(EventWithResumeToken, Token)> {
    let mut cursor = WatchCursor::new(token, Vec::new());
    cursor.send_with_full_resume_token(&Event::Position, true);
    entries.iter().for_each(|entry| cursor.apply_entry(entry));
    let mut parser = Parser::default();
    parser.push(&cursor.encoded_events.into_chunks().concat());
    let mut position = Position::default();
    let messages = std::iter::from_fn(|| parser.next_message().unwrap()).map(|message| {
        position.apply(&message).unwrap();
        (message, Token::decode(&position.token().unwrap()).unwrap())
    });
    messages.skip(1).collect()
}

fn events(token: Token, entries: &[QueueEntry]) -> Vec<Event> {
    messages_with_resume_tokens(token, entries).into_iter().map(|(message, _)| message.event).collect()
}

fn entries(changes: &[ChangeEvent]) -> Vec<QueueEntry> {
    let part = Arc::new(range(0, KEY_COUNT));
    let item = |(index, change)| EncodedEvent::from_change(change, changes.get(index + 1), &part, &new_event_memory());
    changes.iter().enumerate().map(|change| QueueEntry::Change(Arc::new(item(change)))).collect()
}

/// Generates the changes of one revision: either a transaction's deletes or a range deletion.
fn any_command() -> impl Strategy<Value = Vec<(u8, ChangeKind)>> {
    let keys = proptest::collection::btree_set(0..KEY_COUNT, 1..4);
    let transaction = keys.prop_map(|keys| keys.into_iter().map(|key| (key, ChangeKind::Delete)).collect());
    let deletion = (0..KEY_COUNT / 2, KEY_COUNT / 2..KEY_COUNT);
    prop_oneof![transaction, deletion.prop_map(|(start, end)| vec![(start, ChangeKind::DeleteRange(vec![end].into()))])]
}

/// Returns the keys that `events` delete, including duplicates.
fn deleted_keys(events: &[Event]) -> Vec<u8> {
    let keys = events.iter().flat_map(|event| match event {
        Event::Delete { key } => key[0]..key[0] + 1,
        Event::DeleteRange { start, end } => start[0]..end[0],
        other => panic!("{other:?}"),
    });
    keys.collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn the_token_of_any_event_resumes_without_a_gap_or_a_duplicate(
        commands in vec(any_command(), 1..6), revisions in vec(0..5_u64, KEY_COUNT as usize), is_short in any::<bool>()
    ) {
        let revisions: Vec<_> = revisions.iter().map(|own| if is_short { revisions[0] } else { *own }).collect();
        let changes = (1..).zip(commands).flat_map(|(revision, command)| {
            command.into_iter().map(move |(key, kind)| ChangeEvent { revision, key: vec![key].into(), kind })
        });
        let changes: Vec<_> = changes.collect();
        let expected = changes.iter().flat_map(|change| {
            let is_new = |key: &u8| revisions[usize::from(*key)] < change.revision;
            (0..KEY_COUNT).filter(move |key| change.within(&range(*key, key + 1)).is_some()).filter(is_new)
        });
        let expected: Vec<_> = expected.collect();
        let entries = entries(&changes);
        let (all, tokens): (Vec<_>, Vec<_>) = messages_with_resume_tokens(token(revisions.iter().copied().map(Some), false), &entries)
            .into_iter().map(|(message, token)| (message.event, token)).unzip();
        prop_assert_eq!(deleted_keys(&all), expected.clone());
        for (index, token) in tokens.into_iter().enumerate() {
            prop_assert_eq!([deleted_keys(&all[..=index]), deleted_keys(&events(token, &entries))].concat(), expected.clone());
        }
    }
}

#[test]
fn long_resume_token_is_sent_as_deltas_until_it_is_short_again() {
    let change = |revision, key| ChangeEvent { revision, key: vec![key].into(), kind: ChangeKind::Expire };
    let sent = messages_with_resume_tokens(token((0..).map(Some), false), &entries(&[change(50, 1), change(50, 2)]));
    let forms: Vec<_> = sent.iter().map(|(message, _)| (message.id.is_some(), message.token_delta.is_some())).collect();
    assert_eq!(forms, [(false, true), (true, false)]);
    assert_eq!(sent[1].1, token([Some(50); KEY_COUNT as usize], false));
}

#[test]
fn initial_list_resumes_after_its_last_row_and_skips_older_changes() {
    let page = Arc::new(range(0, KEY_COUNT));
    let found = FoundValue { version: 3, remaining_ttl_millis: None, value: "v".into() };
    let row = |key| {
        QueueEntry::ListedKey(Arc::new(EncodedEvent::from_row(
            vec![key].into(),
            found.clone(),
            &page,
            7,
            &new_event_memory(),
        )))
    };
    let change = |revision| ChangeEvent { revision, key: vec![5].into(), kind: ChangeKind::Delete };
    let list =
        [row(5), row(9), QueueEntry::ListPageEnd(Arc::new(RevisionSpan { range: range(0, KEY_COUNT), revision: 7 }))];
    let all = [entries(&[change(6)]), list.into(), entries(&[change(7), change(8)])].concat();
    let sent = messages_with_resume_tokens(token([], true), &all);
    assert_eq!(
        sent.iter().map(|(message, _)| message.event.name()).collect::<Vec<_>>(),
        ["put", "put", "listed", "delete"]
    );
    let unlisted = |index: usize| {
        WatchCursor::new(sent[index].1.clone(), Vec::new()).next_unlisted_range().map(|range| range.start)
    };
    assert_eq!([0, 1, 2].map(unlisted), [Some(vec![5, 0]), Some(vec![9, 0]), None]);
}

#[test]
fn read_again_is_sent_only_for_keys_that_missed_changes() {
    let gap = |from, to| {
        [QueueEntry::Gap(Arc::new(MissedRevisions {
            range: KeyRange::all(),
            last_delivered_revision: from,
            to_revision: to,
        }))]
    };
    let read_again = |start, end| Event::ReadAgain { start: vec![start].into(), end: vec![end].into() };
    let revisions = || [3, 5, UNWATCHED_REVISION].into_iter().chain([9; KEY_COUNT as usize]).map(Some);
    assert_eq!(events(token(revisions(), false), &gap(5, 9)), [read_again(0, 2)]);
    assert_eq!(events(token(revisions(), false), &gap(5, 5)), []);
    assert_eq!(
        events(token(revisions(), false), &gap(9, 2)),
        [read_again(0, 2), read_again(3, KEY_COUNT)],
        "a recovery"
    );
    let (_, listing) =
        messages_with_resume_tokens(Token { has_initial_list: true, ..token(revisions(), false) }, &gap(5, 9))
            .remove(0);
    assert_eq!(WatchCursor::new(listing, Vec::new()).next_unlisted_range(), Some(range(0, 2)));
}

#[test]
fn read_again_up_to_the_etcd_range_reports_the_end_key_of_the_watch() {
    let mut spans = RangeMap::default();
    let before = KeyRange { start: Vec::new(), end: RESERVED_RANGE_START.to_vec() };
    spans.set(&[], RESERVED_RANGE_START, Some(5));
    spans.set(RESERVED_RANGE_START, &[], Some(UNWATCHED_REVISION));
    let all = Token {
        cluster: 1,
        start: Vec::new(),
        end: Vec::new(),
        has_initial_list: false,
        is_listing: false,
        delivered_revisions_by_range: spans,
    };
    let gap = QueueEntry::Gap(Arc::new(MissedRevisions { range: before, last_delivered_revision: 5, to_revision: 9 }));
    assert_eq!(events(all, &[gap]), [Event::ReadAgain { start: Bytes::new(), end: Bytes::new() }]);
}

#[test]
fn listed_rows_and_changes_share_the_encoding_of_a_large_value() {
    let page = Arc::new(range(0, KEY_COUNT));
    let memory = new_event_memory();
    let key = Bytes::from(vec![5]);
    let value = Bytes::from([&[0xff][..], &vec![b'v'; 200_000]].concat());
    let row = |millis_left| {
        let found = FoundValue { version: 3, remaining_ttl_millis: millis_left, value: value.clone() };
        QueueEntry::ListedKey(Arc::new(EncodedEvent::from_row(key.clone(), found, &page, 1, &memory)))
    };
    let change = |version| {
        let kind = ChangeKind::Put { value: value.clone(), version, millis_left: None };
        let change = ChangeEvent { revision: version, key: key.clone(), kind };
        QueueEntry::Change(Arc::new(EncodedEvent::from_change(&change, None, &page, &memory)))
    };
    let first = row(Some(9));
    let one_text = memory.large_values.bytes();
    let all = [first, row(Some(8)), change(3), change(4)];
    assert!(one_text > value.len() && memory.large_values.bytes() == 2 * one_text);
    let put = |version, ttl_ms, listed| Event::Put { key: key.clone(), value: value.clone(), version, ttl_ms, listed };
    let expected = [put(3, Some(9), true), put(3, Some(8), true), put(3, None, false), put(4, None, false)];
    assert!(events(token([], true), &all) == expected);
    drop(all);
    assert_eq!(memory.large_values.bytes(), 0);
}

#[test]
fn latest_event_id_never_marks_a_delivered_row_as_unlisted() {
    let mut cursor = WatchCursor::new(token([], true), Vec::new());
    cursor.is_shard_boundary = Some(Box::new(|_| true));
    let mut last_id = String::new();
    for key in 0..KEY_COUNT {
        let found = FoundValue { version: 1, remaining_ttl_millis: None, value: "v".into() };
        let row = EncodedEvent::from_row(
            vec![key].into(),
            found,
            &Arc::new(range(key, key + 1)),
            key.into(),
            &new_event_memory(),
        );
        cursor.apply_entry(&QueueEntry::ListedKey(Arc::new(row)));
        let text = String::from_utf8(std::mem::take(&mut cursor.encoded_events).into_chunks().concat()).unwrap();
        if let Some(id) = text.lines().find_map(|line| line.strip_prefix("id: ")) {
            last_id = id.into();
        }
        let position = Token::decode(&last_id).unwrap().delivered_revisions_by_range.get(&[key]);
        assert!(position == Some(key.into()) || position == Some(UNKNOWN_POSITION_REVISION), "{key}: {position:?}");
    }
}
