//! Captures the bytes on the connections of a user's program, and its notes.
//!
//! Invariant: a transcript only observes, so a run is identical with and without one.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{Arc, Mutex},
    time::Duration,
};

use matrixkv::text::printable;

use super::{
    decode::Captured,
    exchange::{Activity, Note},
    lock,
};

/// Size limit of a run's transcript. Beyond it, the oldest requests and notes are dropped.
const BYTES_MAX: usize = 64 << 20;
/// Maximum number of bytes kept of each request and each response.
const MESSAGE_BYTES_MAX: usize = 4 << 20;

enum Entry {
    Request(Captured),
    Note(Note),
}

impl Entry {
    fn bytes(&self) -> usize {
        size_of::<Entry>()
            + match self {
                Entry::Request(request) => request.sent.len() + request.received.len(),
                Entry::Note(note) => note.text.len(),
            }
    }
}

#[derive(Default)]
struct Entries {
    kept: VecDeque<Entry>,
    forgotten: usize,
    bytes: usize,
}

impl Entries {
    /// Appends `entry`, evicting the oldest ones if necessary, and returns its sequence number.
    fn push(&mut self, entry: Entry) -> usize {
        self.bytes += entry.bytes();
        while self.bytes > BYTES_MAX
            && let Some(oldest) = self.kept.pop_front()
        {
            self.bytes -= oldest.bytes();
            self.forgotten += 1;
        }
        self.kept.push_back(entry);
        self.forgotten + self.kept.len() - 1
    }
}

/// The transcript of a run. Cheap to clone; clones share their state.
#[derive(Clone)]
pub struct Transcript(Option<Arc<Mutex<Entries>>>);

impl Transcript {
    /// Creates an empty transcript, which records nothing unless `is_kept` is set.
    pub fn new(is_kept: bool) -> Self {
        Transcript(is_kept.then(Arc::default))
    }

    /// Adds a line that the program logged.
    pub fn note(&self, machine: usize, at: Duration, text: &str) {
        if let Some(entries) = &self.0 {
            lock(entries).push(Entry::Note(Note { machine, at, text: printable(text), event_keys: None }));
        }
    }

    /// Returns the recorder for a new connection from `machine` to `node`.
    pub fn connection(&self, machine: usize, node: Option<usize>) -> Conversation {
        Conversation { transcript: self.clone(), machine, node, last: None, is_asking: false }
    }

    /// Removes all entries and returns them decoded. Names missing from `machines`, as after a node's panic, are
    /// generated.
    pub fn take(&self, machines: Vec<String>) -> Activity {
        // Do not block: a stuck run may hold the lock forever.
        let taken = self.0.as_ref().and_then(|entries| Some(std::mem::take(&mut *entries.try_lock().ok()?)));
        let Entries { kept, forgotten, .. } = taken.unwrap_or_default();
        let mut activity = Activity { machines, forgotten, ..Activity::default() };
        let mut deletions = Vec::new();
        for entry in kept {
            match entry {
                Entry::Note(note) => activity.notes.push(note),
                Entry::Request(request) => {
                    for decoded in request.into_parts().iter().filter_map(Captured::decode) {
                        if let Some(range) = decoded.deleted {
                            deletions.push((activity.exchanges.len(), range));
                        }
                        activity.exchanges.push(decoded.exchange);
                        activity.notes.extend(decoded.events);
                    }
                }
            }
        }
        let Activity { machines, exchanges, notes, .. } = &mut activity;
        let keys: BTreeSet<_> = exchanges.iter().flat_map(|exchange| exchange.keys.clone()).collect();
        for (place, range) in deletions {
            exchanges[place].keys = keys.iter().filter(|key| range.contains(key)).cloned().collect();
        }
        let active = exchanges.iter().map(|exchange| exchange.machine).chain(notes.iter().map(|note| note.machine));
        machines.extend((machines.len()..=active.max().unwrap_or(0)).map(|number| format!("machine {number}")));
        activity
    }
}

/// Records one connection into a transcript. A new request starts with the first bytes sent after a response.
pub struct Conversation {
    transcript: Transcript,
    machine: usize,
    node: Option<usize>,
    /// The sequence number of this connection's latest request.
    last: Option<usize>,
    is_asking: bool,
}

impl Conversation {
    /// Records bytes that the program sent.
    pub fn sent(&mut self, now: Duration, bytes: &[u8]) {
        let Some(entries) = &self.transcript.0 else { return };
        if !std::mem::replace(&mut self.is_asking, true) {
            let request = Captured { machine: self.machine, node: self.node, began: now, ..Captured::default() };
            self.last = Some(lock(entries).push(Entry::Request(request)));
        }
        self.change(|request| request.is_truncated |= !append(&mut request.sent, bytes));
    }

    /// Records bytes that arrived. `is_lost` means that the program gets an error instead of them.
    pub fn received(&mut self, now: Duration, bytes: &[u8], is_lost: bool) {
        self.is_asking = false;
        self.change(|request| {
            request.ended.get_or_insert(now);
            request.is_lost |= is_lost;
            request.is_truncated |= !append(&mut request.received, bytes);
            if request.reads.last().is_none_or(|(length, _)| *length < request.received.len()) {
                request.reads.push((request.received.len(), now));
            }
        });
    }

    /// Records that the connection has closed.
    pub fn closed(&mut self, now: Duration) {
        self.change(|request| _ = request.ended.get_or_insert(now));
    }

    fn change(&self, change: impl FnOnce(&mut Captured)) {
        let Some((entries, number)) = self.transcript.0.as_ref().zip(self.last) else { return };
        let Entries { kept, forgotten, bytes } = &mut *lock(entries);
        let Some(entry) = number.checked_sub(*forgotten).and_then(|place| kept.get_mut(place)) else { return };
        *bytes -= entry.bytes();
        if let Entry::Request(request) = entry {
            change(request);
        }
        *bytes += entry.bytes();
    }
}

/// Appends as much of `bytes` as the size limit allows. Returns whether all of them fit.
fn append(message: &mut Vec<u8>, bytes: &[u8]) -> bool {
    let fitting = bytes.len().min(MESSAGE_BYTES_MAX - message.len());
    message.extend_from_slice(&bytes[..fitting]);
    fitting == bytes.len()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::{history::Outcome, record::Effect};

    /// Records requests and responses on one connection, one byte per microsecond, and decodes them.
    fn heard(exchanges: &[(&str, &str)]) -> Activity {
        let transcript = Transcript::new(true);
        let mut connection = transcript.connection(0, None);
        let mut clock = (0..).map(Duration::from_micros);
        for (request, answer) in exchanges {
            request.bytes().for_each(|byte| connection.sent(clock.next().unwrap(), &[byte]));
            answer.bytes().for_each(|byte| connection.received(clock.next().unwrap(), &[byte], false));
        }
        transcript.take(Vec::new())
    }

    #[test]
    fn messages_in_any_pieces_are_read_whole() {
        let Activity { exchanges, notes, .. } = heard(&[
            (
                "PUT /kv/j%FF?ttl=5s HTTP/1.1\r\nauthorization: Bearer t\r\nif-match: \"4\"\r\n\r\n{}",
                "HTTP/1.1 412 No\r\netag: \"5\"\r\n\r\n{\"key\":\"j?\",\"error\":\"\"}",
            ),
            (
                "GET /scan?start-base64=av8%3D HTTP/1.1\r\n\r\n",
                "HTTP/1.1 200 OK\r\n\r\n{\"rows\":[{\"value\":\"v\",\"key\":\"k?\",\"key-base64\":\"a/8=\"}]}",
            ),
            ("POST /delete-range HTTP/1.1\r\n\r\n{\"prefix\":\"j\"}", "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n{"),
            ("PING\r\n", "+PONG\r\n"),
            (
                "GET /watch HTTP/1.1\r\n\r\n",
                "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n\
                 e\r\nevent: delete\n\r\n8\r\ndata: {\"\r\nb\r\nkey\":\"k\"}\n\n\r\nffff\r\nevent: put\ndata: {",
            ),
        ]);
        let shown: Vec<_> = exchanges.iter().map(|one| format!("{} -> {}", one.request, one.answer)).collect();
        let expected = [
            r#"PUT "j\xff" ttl=5s if-match=4 value="{}" -> version=5"#,
            r#"GET /scan start="j\xff" -> rows=["k\xff" value="v"]"#,
            r#"POST /delete-range prefix="j" -> "{" ..."#,
            "GET /watch -> ",
        ];
        assert_eq!(shown, expected);
        assert_eq!((exchanges[0].effect, exchanges[2].effect), (Effect::Nothing, Effect::Delete));
        assert_eq!((exchanges[2].outcome(), &exchanges[2].keys), (Outcome::Unknown, &vec![b"j\xff".to_vec()]));
        assert_matches!(&notes[..], [only] if only.text == "delete \"k\"" && Some(only.at) > exchanges[3].ended);
    }

    #[test]
    fn a_long_run_forgets_its_beginning() {
        let transcript = Transcript::new(true);
        let mut first = transcript.connection(0, None);
        first.sent(Duration::ZERO, b"GET /first HTTP/1.1\r\n\r\n");
        let long = vec![0; MESSAGE_BYTES_MAX + 1];
        for _ in 0..BYTES_MAX / MESSAGE_BYTES_MAX {
            transcript.connection(0, None).sent(Duration::ZERO, &long);
        }
        transcript.note(2, Duration::ZERO, "last\n");
        first.received(Duration::ZERO, b"HTTP/1.1 200 OK\r\n\r\n", false);
        let Activity { machines, exchanges, notes, forgotten } = transcript.take(vec!["test".into()]);
        assert_eq!((forgotten, exchanges.len(), &*notes[0].text, machines.len()), (2, 0, "last\\n", 3));
    }

    #[test]
    fn a_batch_is_shown_as_the_calls_that_it_has_gathered() {
        let parts = concat!(
            r#"{"op":"set","key":"a","value":"1","if-match":"\"7\""}"#,
            "\n",
            r#"{"op":"delete","key":"b"}"#,
            "\n",
            r#"{"op":"get","key-base64":"/w=="}"#,
            "\n",
        );
        let lines = concat!(
            r#"{"part":2,"status":200,"version":"3","value":"x"}"#,
            "\n",
            r#"{"part":0,"status":412,"error":"no"}"#,
            "\n"
        );
        let request = format!("POST /batch HTTP/1.1\r\ncontent-length: {}\r\n\r\n{parts}", parts.len());
        let answer = format!("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n{:x}\r\n{lines}\r\n", lines.len());
        let calls = heard(&[(&request, &answer)]).exchanges;
        let words: Vec<_> = calls.iter().map(|call| (&call.request[..], call.status, &call.answer[..])).collect();
        let expected = [
            (r#"PUT "a" if-match=7 value="1""#, Some(412), r#"error="no""#),
            (r#"DELETE "b""#, None, ""),
            (r#"GET "\xff""#, Some(200), r#"version=3 value="x""#),
        ];
        assert_eq!(words, expected);
        assert!(calls[2].ended < calls[0].ended && calls[1].effect == Effect::Delete);
    }
}
