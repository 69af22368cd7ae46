//! Tests that a link either returns exactly what was sent or closes, however the bytes are corrupted.

use std::{assert_matches, time::Duration};

use matrixkv_base::{
    types::{CallId, ClusterId, Epoch, Incarnation, NodeToken, ShardId, StoreId},
    wire::{DataRequest, Op, Request},
};
use proptest::prelude::*;

use super::*;

const BYTES_MAX: u64 = 1 << 16;

const OWN_IDENTITY: Identity = identity(1, 9, 4);
const PEER_IDENTITY: Identity = identity(2, 9, 7);

const fn identity(node: u64, cluster: u64, incarnation: u64) -> Identity {
    Identity {
        cluster: ClusterId(cluster),
        node: NodeToken(node),
        store: StoreId(node),
        incarnation: Incarnation(incarnation),
    }
}

fn body(call: u64, value: &[u8]) -> Body {
    let op = Op::set(BytesMut::from("key").freeze(), value.to_vec().into());
    let epoch = Epoch { conf_ver: 1, version: 2 };
    let timeout = Duration::from_millis(5);
    let request = Request::Data(DataRequest::new(ShardId(3), epoch, timeout, op));
    Body::Request { call: CallId(call), request }
}

/// Encodes what the peer [`PEER_IDENTITY`] would send: a hello, then one write request for each of `values`.
fn encode_hello_and_writes(values: &[Vec<u8>]) -> Vec<u8> {
    let sequencer = EnvelopeSequencer::default();
    let mut out = Vec::new();
    put_hello(&mut out, &Hello::new(PEER_IDENTITY, Channel::Client));
    for (call, value) in values.iter().enumerate() {
        put_envelope(
            &mut out,
            &sequencer.wrap_in_envelope(&PEER_IDENTITY, 0, OWN_IDENTITY.incarnation, body(call as u64, value)),
        );
    }
    out
}

/// Returns the events expected from the uncorrupted bytes of [`encode_hello_and_writes`].
fn expected_events(values: &[Vec<u8>]) -> Vec<LinkEvent> {
    let sent = values.iter().zip(1..).map(|(value, seq)| {
        LinkEvent::Envelope(
            EnvelopeSender { identity: PEER_IDENTITY, seq, durable_batch_count: 0 },
            body(seq - 1, value),
        )
    });
    [LinkEvent::Hello(PEER_IDENTITY, Channel::Client)].into_iter().chain(sent).collect()
}

fn link() -> Link {
    Link::new(&[Channel::Client], BYTES_MAX)
}

/// Feeds `chunks` to `link`. Returns the decoded events, and the reason if the link closed.
fn decode_chunks<'a>(
    link: &mut Link,
    chunks: impl IntoIterator<Item = &'a [u8]>,
) -> (Vec<LinkEvent>, Option<CloseReason>) {
    let mut events = Vec::new();
    for chunk in chunks {
        link.receive_buffer().extend_from_slice(chunk);
        loop {
            match link.next_event(&OWN_IDENTITY) {
                Ok(Some(event)) => events.push(event),
                Ok(None) => break,
                Err(close_reason) => {
                    assert_eq!(
                        link.next_event(&OWN_IDENTITY),
                        Err(close_reason.clone()),
                        "a closed link must stay closed"
                    );
                    return (events, Some(close_reason));
                }
            }
        }
    }
    (events, None)
}

fn expect_refusal(bytes: &[u8]) -> LinkRefusal {
    match decode_chunks(&mut link(), [bytes]).1 {
        Some(CloseReason::RejectPeer(refusal)) => refusal,
        other => panic!("not refused: {other:?}"),
    }
}

fn arbitrary_values() -> impl Strategy<Value = Vec<Vec<u8>>> {
    prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 0..8)
}

proptest! {
    #[test]
    fn decoding_is_independent_of_chunking(values in arbitrary_values(), chunk_sizes in prop::collection::vec(1usize..50, 1..100)) {
        let bytes = encode_hello_and_writes(&values);
        let mut chunks = Vec::new();
let mut rest = bytes.as_slice();
        for length in chunk_sizes.iter().cycle() {
            if rest.is_empty() { break }
            let (chunk, more) = rest.split_at((*length).min(rest.len()));
            chunks.push(chunk);
            rest = more;
        }
        prop_assert_eq!(decode_chunks(&mut link(), chunks), (expected_events(&values), None));
    }

    #[test]
    fn a_flipped_bit_is_always_detected(values in arbitrary_values(), at in any::<prop::sample::Index>(), bit in 0u8..8) {
        let mut bytes = encode_hello_and_writes(&values);
        let at = at.index(bytes.len());
        bytes[at] ^= 1u8 << bit;
        let complete = expected_events(&values);
        let mut link = link();
        let (events, close_reason) = decode_chunks(&mut link, [bytes.as_slice()]);
        prop_assert!(events.len() < complete.len() && complete.starts_with(&events));
        // The link stays open only if the flipped bit increased a frame's length field. The link then waits for more
        // bytes, and the frame's checksum will fail once they arrive.
        prop_assert!(close_reason.is_some() || !link.input.is_empty());
    }

    #[test]
    fn truncated_frames_are_not_decoded(values in arbitrary_values(), at in any::<prop::sample::Index>()) {
        let bytes = encode_hello_and_writes(&values);
        let length = at.index(bytes.len());
        let complete = expected_events(&values);
        let (events, close_reason) = decode_chunks(&mut link(), [&bytes[..length]]);
        prop_assert!(events.len() < complete.len() && complete.starts_with(&events));
        prop_assert_eq!(close_reason, None);
    }

    #[test]
    fn random_bytes_produce_no_event(bytes in prop::collection::vec(any::<u8>(), 0..3000)) {
        prop_assert_eq!(decode_chunks(&mut link(), [bytes.as_slice()]).0, []);
    }

    #[test]
    fn random_payload_in_a_valid_frame_closes_the_link(kind in 0u8..5, noise in prop::collection::vec(any::<u8>(), 0..200)) {
        let mut bytes = encode_hello_and_writes(&[]);
        frame::put_frame(&mut bytes, kind, &noise);
        let (events, close_reason) = decode_chunks(&mut link(), [bytes.as_slice()]);
        prop_assert!(close_reason.is_some() && events.len() == 1);
    }

    #[test]
    fn the_bytes_of_a_body_are_counted_exactly(value in prop::collection::vec(any::<u8>(), 0..300), call: u64) {
        let body = body(call, &value);
        prop_assert_eq!(body_bytes(&body), matrixkv_base::wire::encode(&body).len() as u64 - 1);
    }
}

#[test]
fn largest_envelope_header_fits_the_overhead() {
    let largest = Identity {
        node: NodeToken(u64::MAX),
        store: StoreId(u64::MAX),
        incarnation: Incarnation(u64::MAX),
        ..OWN_IDENTITY
    };
    let body = body(1, b"value");
    let mut envelope =
        EnvelopeSequencer::default().wrap_in_envelope(&largest, u64::MAX, Incarnation(u64::MAX), body.clone());
    envelope.seq = u64::MAX;
    let mut out = Vec::new();
    put_envelope(&mut out, &envelope);
    assert_eq!(out.len() as u64, 8 + ENVELOPE_OVERHEAD_BYTES_MAX + body_bytes(&body));
}

#[test]
fn an_announced_length_allocates_nothing() {
    let mut link = link();
    let mut bytes = encode_hello_and_writes(&[]);
    bytes.extend((BYTES_MAX as u32).to_le_bytes());
    bytes.extend([0; 4]);
    assert_eq!(decode_chunks(&mut link, [bytes.as_slice()]), (expected_events(&[]), None));
    assert!(link.input.capacity() < 1000);

    bytes = encode_hello_and_writes(&[]);
    bytes.extend((BYTES_MAX as u32 + 1).to_le_bytes());
    bytes.extend([0; 4]);
    assert_eq!(expect_refusal(&bytes), LinkRefusal::TooLong { bytes: BYTES_MAX + 1, bytes_max: BYTES_MAX });
}

#[test]
fn another_protocol_is_refused() {
    assert_eq!(expect_refusal(b"GET / HTTP/1.1\r\n\r\n"), LinkRefusal::NotAPeer);
    assert_eq!(expect_refusal(&[0; 8]), LinkRefusal::NotAPeer);
    let mut other_magic = Vec::new();
    frame::put_frame(&mut other_magic, 1, b"MATRIXKW and so on");
    assert_eq!(expect_refusal(&other_magic), LinkRefusal::NotAPeer);

    let mut other_protocol = Vec::new();
    put_hello(&mut other_protocol, &Hello { protocol: 77, ..Hello::new(PEER_IDENTITY, Channel::Client) });
    assert_eq!(expect_refusal(&other_protocol), LinkRefusal::ProtocolMismatch { theirs: 77 });
}

#[test]
fn nothing_comes_before_the_hello() {
    let mut bytes = Vec::new();
    put_envelope(
        &mut bytes,
        &EnvelopeSequencer::default().wrap_in_envelope(&PEER_IDENTITY, 0, OWN_IDENTITY.incarnation, body(1, b"")),
    );
    assert_eq!(expect_refusal(&bytes), LinkRefusal::NoHello);
}

#[test]
fn envelope_of_another_incarnation_is_rejected() {
    let hello = encode_hello_and_writes(&[]);
    let sequencer = EnvelopeSequencer::default();
    let next = Identity { incarnation: Incarnation(PEER_IDENTITY.incarnation.0 + 1), ..PEER_IDENTITY };
    let other_store = Identity { store: StoreId(77), ..PEER_IDENTITY };
    for envelope in [
        sequencer.wrap_in_envelope(&PEER_IDENTITY, 0, Incarnation(OWN_IDENTITY.incarnation.0 - 1), body(1, b"")),
        sequencer.wrap_in_envelope(&next, 0, OWN_IDENTITY.incarnation, body(1, b"")),
        sequencer.wrap_in_envelope(&other_store, 0, OWN_IDENTITY.incarnation, body(1, b"")),
        sequencer.wrap_in_envelope(&identity(3, 9, 1), 0, OWN_IDENTITY.incarnation, body(1, b"")),
    ] {
        let mut bytes = hello.clone();
        put_envelope(&mut bytes, &envelope);
        assert_matches!(expect_refusal(&bytes), LinkRefusal::MisdirectedEnvelope { .. }, "{envelope:?}");
    }
}

#[test]
fn second_hello_may_only_fill_in_missing_ids() {
    let unregistered = Identity { cluster: ClusterId::NONE, store: StoreId::NONE, ..PEER_IDENTITY };
    let send = |hellos: &[Identity]| {
        let mut bytes = Vec::new();
        hellos.iter().for_each(|identity| put_hello(&mut bytes, &Hello::new(*identity, Channel::Client)));
        bytes
    };
    assert_eq!(decode_chunks(&mut link(), [send(&[unregistered, PEER_IDENTITY]).as_slice()]).1, None);
    assert_eq!(expect_refusal(&send(&[PEER_IDENTITY, unregistered])), LinkRefusal::InconsistentHello);
    assert_eq!(
        expect_refusal(&send(&[unregistered, Identity { incarnation: Incarnation(8), ..unregistered }])),
        LinkRefusal::InconsistentHello
    );
    assert_eq!(expect_refusal(&send(&[unregistered, identity(3, 9, 7)])), LinkRefusal::InconsistentHello);
    let foreign = Identity { cluster: ClusterId(5), ..PEER_IDENTITY };
    assert_eq!(
        expect_refusal(&send(&[unregistered, foreign])),
        LinkRefusal::ClusterMismatch { ours: OWN_IDENTITY.cluster, theirs: ClusterId(5) }
    );
}

#[test]
fn long_refusal_is_truncated_and_delivered() {
    let mut bytes = Vec::new();
    put_refusal(&mut bytes, &"ä".repeat(1000));
    assert_eq!(
        decode_chunks(&mut link(), [bytes.as_slice()]),
        (vec![], Some(CloseReason::RejectedByPeer("ä".repeat(256))))
    );
}

#[test]
fn the_hello_decides_whether_a_peer_is_accepted() {
    let check = |ours: Identity, theirs: Identity| {
        super::check_hello(&ours, &Hello::new(theirs, Channel::Client), &[Channel::Client])
    };
    assert_eq!(check(OWN_IDENTITY, PEER_IDENTITY), Ok(()));
    assert_eq!(check(OWN_IDENTITY, PEER_IDENTITY), Ok(()));
    let foreign = identity(3, 5, 1);
    assert_eq!(
        check(OWN_IDENTITY, foreign),
        Err(LinkRefusal::ClusterMismatch { ours: ClusterId(9), theirs: ClusterId(5) })
    );
    assert_eq!(check(identity(1, 0, 4), foreign), Ok(()));
    assert_eq!(check(OWN_IDENTITY, identity(4, 0, 1)), Ok(()));
    assert_eq!(check(OWN_IDENTITY, identity(0, 9, 1)), Err(LinkRefusal::MissingIdentity));
    assert_eq!(check(OWN_IDENTITY, identity(4, 9, 0)), Err(LinkRefusal::MissingIdentity));
    assert_eq!(check(OWN_IDENTITY, identity(2, 9, 6)), Ok(()), "a stale copy must reach the fencing check");
    assert_eq!(check(OWN_IDENTITY, identity(2, 9, 8)), Ok(()));

    assert_eq!(check(OWN_IDENTITY, OWN_IDENTITY), Ok(()));
    let newer = LinkRefusal::Superseded { node: NodeToken(1), incarnation: Incarnation(4), newer: Incarnation(5) };
    assert_eq!(check(OWN_IDENTITY, identity(1, 9, 5)), Err(newer));
    assert_matches!(check(OWN_IDENTITY, identity(1, 9, 3)), Err(LinkRefusal::OldIncarnation { .. }));
    let hello = Hello::new(PEER_IDENTITY, Channel::Raft);
    let refused = super::check_hello(&OWN_IDENTITY, &hello, &[Channel::Client]);
    assert_eq!(refused, Err(LinkRefusal::WrongChannel(Channel::Raft)));
}

#[test]
fn goodbye_frame_closes_the_link() {
    let goodbye = matrixkv_base::wire::ShutdownNotice { last_accepted_seq: 12 };
    let mut bytes = Vec::new();
    frame::put_goodbye(&mut bytes, goodbye);
    assert_eq!(decode_chunks(&mut link(), [bytes.as_slice()]), (vec![], Some(CloseReason::PeerShutdown(goodbye))));
}
