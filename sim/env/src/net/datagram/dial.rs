//! The calling side: one session for each channel and address that a node sends to.

use std::time::Duration;

use bytes::Bytes;
use matrixkv::{
    env::{
        Channel, Identity, NetworkEvent, PeerVerdict, Via,
        failures::{SLOW_NAME, TIMED_OUT},
        link::{self, Hello, Refusal, body_bytes, judge},
    },
    types::{CallId, Instant, NodeToken},
    wire::{self, Body, Envelope},
};

use super::{
    super::{
        fabric::{Event, Fabric},
        names::Door,
        policy::Direction,
    },
    old::Arrival,
    session::{Destination, Endpoint, Packet, Payload, Session, State, Waiting},
};

/// How long a call may go unanswered.
const PATIENCE: Duration = Duration::from_secs(2);

/// Pauses between hellos, and after failures: the first, and the longest.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The reason why a session ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    /// One side refused the other, so the peer's process runs.
    Refused,
    /// The peer's machine reset it, or did not answer in time.
    Broken,
    /// The node has closed it.
    Closed,
}

/// The simulator's time, as a table of failures takes it.
pub(super) fn instant(now: u64) -> Instant {
    Instant::default() + Duration::from_nanos(now)
}

impl Fabric {
    /// A body from the node to an address.
    pub(super) fn send(&mut self, now: u64, endpoint: u64, channel: Channel, address: &str, body: Body) {
        let Some(own) = self.endpoints.get_mut(&endpoint) else { return };
        let bytes = body_bytes(&body);
        if !own.fits(bytes) {
            return self.give_back(endpoint, channel, address, body);
        }
        let key = (channel, address.to_owned());
        let session = own.sessions.entry(key).or_default();
        let limits = own.limits;
        match &mut session.state {
            State::BackingOff => self.give_back(endpoint, channel, address, body),
            State::Up { .. } => self.send_up(now, endpoint, channel, address, body),
            State::Calling { waiting, bytes: waits, .. } => {
                let full = waiting.len() >= limits.queue_messages_max || *waits + bytes > limits.queue_bytes_max;
                if full && !waiting.is_empty() {
                    return self.give_back(endpoint, channel, address, body);
                }
                *waits += bytes;
                waiting.push_back((bytes, body));
            }
            State::Idle => self.call(now, endpoint, (channel, address.to_owned()), Waiting::from([(bytes, body)])),
        }
    }

    /// Removes the request `call` where it waits for its session.
    pub(super) fn withdraw(&mut self, endpoint: u64, channel: Channel, address: &str, call: CallId) -> bool {
        let own = self.endpoints.get_mut(&endpoint);
        let session = own.and_then(|own| own.sessions.get_mut(&(channel, address.to_owned())));
        let Some(Session { state: State::Calling { waiting, bytes, .. }, .. }) = session else { return false };
        let Some(at) = waiting.iter().position(|(_, body)| body.is_request(call)) else { return false };
        *bytes -= waiting.remove(at).expect("found just now").0;
        true
    }

    /// Sends over a session that stands.
    fn send_up(&mut self, now: u64, endpoint: u64, channel: Channel, address: &str, body: Body) {
        let own = &self.endpoints[&endpoint];
        let session = &own.sessions[&(channel, address.to_owned())];
        let State::Up { peer, .. } = &session.state else { return };
        let (payload, number, node) = (own.envelope(channel, peer.incarnation, body), session.number, own.node);
        self.speak(now, endpoint, node, number, session.door, payload);
    }

    /// Closes the session with `address` unless its peer is the expected one.
    pub(super) fn judge_peer(
        &mut self,
        now: u64,
        endpoint: u64,
        (channel, address): (Channel, &str),
        peer: NodeToken,
        verdict: PeerVerdict,
    ) {
        let Some(own) = self.endpoints.get_mut(&endpoint) else { return };
        let must_close = own.failures.judge(instant(now), channel, address, peer, verdict);
        let session = own.sessions.get(&(channel, address.to_owned())).filter(|_| must_close);
        let Some(&Session { number, door, state: State::Up { .. }, .. }) = session else { return };
        let node = own.node;
        self.speak(now, endpoint, node, number, door, Payload::Farewell);
        self.fail(now, endpoint, number, End::Closed, "this side closed");
    }

    /// Sends to where a session leads.
    fn speak(&mut self, now: u64, endpoint: u64, node: usize, session: u64, door: Door, payload: Payload) {
        let Some((to, port)) = door else { return };
        let to_door = Destination::Address(to, port);
        self.dispatch(now, (node, to), Packet { from: node, to: to_door, session: (endpoint, session), payload });
    }

    /// Opens a session.
    fn call(&mut self, now: u64, endpoint: u64, key: (Channel, String), waiting: Waiting) {
        let number = self.id();
        let own = self.endpoints.get_mut(&endpoint).expect("the dialling endpoint exists");
        let session = own.sessions.get_mut(&key).expect("the session was created before dialling");
        let until = now + PATIENCE.as_nanos() as u64;
        let bytes = waiting.iter().map(|(bytes, _)| bytes).sum();
        (session.number, session.state) = (number, State::Calling { until, hellos: 0, waiting, bytes });
        session.door = None;
        own.called.insert(number, key);
        self.call_again(now, endpoint, number);
    }

    /// Sends a hello, or resends it if the last one was not answered.
    pub(in super::super) fn call_again(&mut self, now: u64, endpoint: u64, number: u64) {
        let Some(own) = self.endpoints.get_mut(&endpoint) else { return };
        let Some(key) = own.called.get(&number) else { return };
        let (hello, node) = (Hello::new(own.identity.get(), key.0), own.node);
        let session = own.sessions.get_mut(key).expect("a dialled session exists");
        let State::Calling { until, hellos, .. } = &mut session.state else { return };
        let (until, pause) = (*until, PAUSE_MIN * (1 << (*hellos).min(10)));
        *hellos += 1;
        let is_awaited = self.names.is_awaited(now, node);
        if session.door.is_none() && !is_awaited {
            match self.names.resolve(node, &key.1) {
                Ok(door) => session.door = door,
                Err(error) => {
                    return self.fail(
                        now,
                        endpoint,
                        number,
                        End::Broken,
                        &format!("the name does not resolve: {error} (its container may be stopped)"),
                    );
                }
            }
        }
        let door = session.door;
        if now >= until {
            self.speak(now, endpoint, node, number, door, Payload::Farewell);
            return self.fail(now, endpoint, number, End::Broken, if is_awaited { SLOW_NAME } else { TIMED_OUT });
        }
        let again = now + own.rng.jitter(pause.min(PAUSE_MAX)).as_nanos() as u64;
        self.at(again.min(until), Event::Call { endpoint, session: number });
        self.speak(now, endpoint, node, number, door, Payload::Hello(hello));
    }

    /// The session of this number, if it is not over.
    fn called(&mut self, endpoint: u64, number: u64) -> Option<(&mut Endpoint, (Channel, String))> {
        let own = self.endpoints.get_mut(&endpoint)?;
        let key = own.called.get(&number)?.clone();
        Some((own, key))
    }

    /// An answer to a caller.
    pub(super) fn arrives_at_caller(&mut self, now: u64, node: usize, packet: Packet) {
        let (endpoint, number) = packet.session;
        let Some((own, (channel, address))) = self.called(endpoint, number) else { return };
        assert_eq!(own.node, node, "an answer reached the wrong node");
        if matches!(own.sessions[&(channel, address.clone())].state, State::BackingOff) {
            // It comes too late: this session has given up.
            return;
        }
        match packet.payload {
            Payload::Welcome(hello, host) => self.welcomed(now, endpoint, number, hello, (host, packet.from)),
            Payload::Envelope(hello, bytes) => self.answered(now, endpoint, number, hello, bytes),
            Payload::Refusal(why) => {
                let peer = self.peer(endpoint, number);
                let why = format!("the other side refused: {why}");
                self.report_refused(endpoint, peer, address, &[], why.clone());
                self.fail(now, endpoint, number, End::Refused, &why);
            }
            Payload::Reset => self.fail(now, endpoint, number, End::Broken, "connection refused"),
            Payload::Hello(_) | Payload::Farewell => unreachable!("sent only by the dialling side, over {channel:?}"),
        }
    }

    /// The peer that answered, if one did.
    fn peer(&self, endpoint: u64, number: u64) -> Option<Identity> {
        let own = &self.endpoints[&endpoint];
        match own.sessions[&own.called[&number]].state {
            State::Up { peer, .. } => Some(peer),
            _ => None,
        }
    }

    fn welcomed(&mut self, now: u64, endpoint: u64, number: u64, hello: Hello, (host, node): (u64, usize)) {
        let Some((own, key)) = self.called(endpoint, number) else { return };
        if matches!(own.sessions[&key].state, State::Up { .. }) {
            return;
        }
        let (channel, address) = key.clone();
        if let Err(refusal) = judge(&own.identity.get(), &hello, &[channel], &mut own.incarnations) {
            return self.refuse_answer(now, endpoint, number, hello, refusal);
        }
        let peer = hello.identity;
        own.failures.connected(channel, &address, peer.node);
        let session = own.sessions.get_mut(&key).expect("a dialled session exists");
        session.failures = 0;
        let before = std::mem::replace(&mut session.state, State::Up { peer, host, node });
        self.report(endpoint, NetworkEvent::PeerUp { channel, address: address.clone(), peer });
        self.report_contact(endpoint, peer);
        let State::Calling { waiting, .. } = before else { return };
        waiting.into_iter().for_each(|(_, body)| self.send_up(now, endpoint, channel, &address, body));
    }

    /// An envelope came back over a session.
    fn answered(&mut self, now: u64, endpoint: u64, number: u64, hello: Hello, bytes: Bytes) {
        let Some((own, key)) = self.called(endpoint, number) else { return };
        let State::Up { peer, node: from, .. } =
            &mut own.sessions.get_mut(&key).expect("a dialled session exists").state
        else {
            return;
        };
        let envelope: Envelope = wire::decode(&bytes).expect("our own envelopes decode");
        let ours = own.identity.get();
        let checked = judge(&ours, &hello, &[key.0], &mut own.incarnations)
            .and_then(|()| link::check(&ours, &hello.identity, &own.incarnations, &envelope));
        let news = peer.cluster.is_none();
        let from = *from;
        *peer = hello.identity;
        match checked {
            Ok(sender) => {
                if news {
                    self.report_contact(endpoint, hello.identity);
                }
                let (channel, address) = key;
                let via = Via::Dialled { channel, address };
                let arrival = Arrival { from, identity: hello.identity, channel, via, bytes };
                self.hand_up(endpoint, arrival, sender, envelope.body);
            }
            Err(refusal) => self.refuse_answer(now, endpoint, number, hello, refusal),
        }
    }

    fn refuse_answer(&mut self, now: u64, endpoint: u64, number: u64, hello: Hello, refusal: Refusal) {
        let Some((own, key)) = self.called(endpoint, number) else { return };
        let (node, door) = (own.node, own.sessions[&key].door);
        self.report_refused(endpoint, Some(hello.identity), key.1, &[], refusal.to_string());
        self.speak(now, endpoint, node, number, door, Payload::Farewell);
        self.fail(now, endpoint, number, End::Refused, &refusal.to_string());
    }

    /// A session is over. It gives back what waited, and rests before the next attempt.
    fn fail(&mut self, now: u64, endpoint: u64, number: u64, end: End, why: &str) {
        let Some((own, key)) = self.called(endpoint, number) else { return };
        let session = own.sessions.get_mut(&key).expect("a dialled session exists");
        let before = std::mem::replace(&mut session.state, State::BackingOff);
        let up = matches!(before, State::Up { .. });
        // No envelope asked for the first call after a session, so it makes no pause longer.
        let was_a_look = std::mem::replace(&mut session.was_up, up && end != End::Closed);
        session.failures = if up || was_a_look { 0 } else { session.failures + 1 };
        let pause = PAUSE_MIN * (1 << session.failures.saturating_sub(1).min(10));
        let calm = now + own.rng.jitter(pause.min(PAUSE_MAX)).as_nanos() as u64;
        let (channel, address) = key;
        if !up && !was_a_look {
            own.failures.failed(instant(now), channel, &address, why.to_owned());
        }
        if let State::Calling { waiting, .. } = before {
            waiting.into_iter().for_each(|(_, body)| self.give_back(endpoint, channel, &address, body));
        }
        if up {
            self.report(endpoint, NetworkEvent::PeerLost { channel, address });
        } else if was_a_look && end == End::Broken {
            self.report(endpoint, NetworkEvent::PeerGone { channel, address });
        }
        self.at(calm, Event::Calm { endpoint, session: number });
    }

    /// The rest after a failure is over. A session that stood calls again at once, to learn whether its peer is still
    /// there.
    pub(in super::super) fn calm_down(&mut self, now: u64, endpoint: u64, number: u64) {
        let Some((own, key)) = self.called(endpoint, number) else { return };
        own.called.remove(&number);
        let session = own.sessions.get_mut(&key).expect("a dialled session exists");
        if session.was_up {
            self.call(now, endpoint, key, Waiting::new());
        } else if session.failures == 0 {
            // Forgotten until the node sends there again: addresses come and go.
            own.sessions.remove(&key);
        } else {
            session.state = State::Idle;
        }
    }

    /// Reports to the node that `body` was never sent, if a caller may wait for an answer.
    fn give_back(&mut self, endpoint: u64, channel: Channel, address: &str, body: Body) {
        if matches!(body, Body::Request { .. }) {
            self.report(endpoint, NetworkEvent::Dropped { channel, address: address.to_owned(), body });
        }
    }

    /// Notifies the other side that a caller is gone.
    pub(super) fn end_session(&mut self, now: u64, endpoint: u64, node: usize, session: &Session) {
        if !matches!(session.state, State::Idle | State::BackingOff) {
            self.speak(now, endpoint, node, session.number, session.door, Payload::Farewell);
        }
    }

    /// Nothing came over a link for too long.
    pub(in super::super) fn lose_sessions_across(&mut self, now: u64, (a, b): Direction) {
        self.lose_sessions(now, |from, to, _| (from, to) == (a, b) || (from, to) == (b, a));
        self.forget_guests(|host, guest| (guest, host) == (a, b) || (guest, host) == (b, a));
    }

    /// Nothing came for too long from a machine that lost power.
    pub(in super::super) fn lose_dead_sessions(&mut self, now: u64, node: usize) {
        self.lose_sessions(now, |_, to, alive| to == node && !alive);
    }

    /// `concerned` gets both nodes, and whether the incarnation that answered is still there.
    fn lose_sessions(&mut self, now: u64, concerned: impl Fn(usize, usize, bool) -> bool) {
        let alive = |host: &u64| self.endpoints.contains_key(host);
        let mut lost = Vec::new();
        for (endpoint, own) in &self.endpoints {
            for session in own.sessions.values() {
                if let State::Up { host, node, .. } = &session.state
                    && concerned(own.node, *node, alive(host))
                {
                    lost.push((*endpoint, session.number));
                }
            }
        }
        lost.into_iter().for_each(|(endpoint, number)| self.fail(now, endpoint, number, End::Broken, TIMED_OUT));
    }
}
