//! The requests of a story, and their responses.

use bytes::Bytes;
use matrixkv::{
    store::{Input, Ticket},
    types::{Epoch, Incarnation, KeyRange, Order, ShardRoute, StoreId},
    wire::{
        DataReply, DataRequest, Edit, Op, OpResult, PinnedViewId, Read, ReadDetail, Refusal, RefusalCause, ScanDetail,
        SessionSequence, Ttl, When, Write, WriteReplyDetail,
    },
};

use super::{
    Cluster, RIGHT, SHARD,
    answers::{self, Request},
    commands::Words,
    coordinators::Coordinators,
    ranges::Offer,
    settings::SELDOM,
    snapshots::ConsistentSnapshots,
    turns::WAVES_MAX,
    txn::{self, bytes},
    watches::Watches,
};
use crate::check::Invariant;

/// The source of the shard and epoch that a request names.
#[derive(Default)]
pub(super) enum Router {
    /// The shards as they were created.
    #[default]
    First,
    /// The routes of that store.
    Store(u64),
    /// The routes of the store that receives the request.
    SentRequest,
    /// The routes that a store once had.
    Remembered(Vec<ShardRoute>),
}

#[derive(Default)]
pub(super) struct Requests {
    /// All requests, in order of ticket. The first one has ticket 1.
    pub all: Vec<Request>,
    pub router: Router,
    /// Whether the cluster began with two shards.
    pub has_halves: bool,
    /// The next page of each export that has more.
    pub next_pages: Vec<(Bytes, PinnedViewId)>,
    /// The frozen shards that stores have offered for a merge, oldest first.
    pub offers: Vec<Offer>,
    /// The number of polls so far.
    pub polls: u64,
    pub coordinators: Coordinators,
    pub snapshots: ConsistentSnapshots,
    pub watches: Watches,
}

impl Requests {
    pub fn next_ticket(&self) -> u64 {
        self.all.len() as u64 + 1
    }

    /// Returns whether a store still owes the response to one of these requests.
    pub fn is_any_open(&self, tickets: &[u64]) -> bool {
        tickets.iter().any(|ticket| self.all[*ticket as usize - 1].is_open)
    }

    /// Closes the open requests of `store`, which has restarted and will not respond to them.
    pub fn give_up(&mut self, store: u64) {
        self.all.iter_mut().filter(|request| request.store == store).for_each(|request| request.is_open = false);
    }

    /// Returns the version of `key` in the response to the last request that showed one.
    fn seen(&self, key: &[u8]) -> Option<u64> {
        let mut of_key = self.all.iter().rev().filter(|request| request.op.key() == key);
        of_key.find_map(|request| match &request.answer {
            Some((_, DataReply::Done(answer))) => answers::version(answer),
            _ => None,
        })
    }
}

impl Cluster {
    /// Executes a command that sends a request. Returns false for any other.
    pub(super) fn request(&mut self, words: &Words) -> bool {
        match words.word(0) {
            "learn" => self.requests.router = words.optional(1).map_or(Router::SentRequest, Router::Store),
            "remember" => self.requests.router = Router::Remembered(self.store(words.number(1)).status().routes),
            "page" => self.request_next_page(words.number(1)),
            "txn" => self.send_request(words.number(1), txn::op(words, &self.requests.all)),
            "moment" => self.step_snapshot(words),
            "follow" => self.follow(words),
            "local" => {
                let mut input = self.new_request(words.number(1), Op::get(words.bytes(2)));
                if let Input::Request { request, .. } = &mut input {
                    request.is_stale_local_read = true;
                }
                self.requests.all.last_mut().expect("it was just added").is_local = true;
                self.input(words.number(1), input);
            }
            "late" => {
                let mut request = self.new_request(words.number(1), set(words.word(2), words.word(3)));
                request.deduct_queue_time(self.clock(words.number(1)) + SELDOM);
                self.input(words.number(1), request);
            }
            "compact" => {
                for i in 0..words.number(2) {
                    self.send_request(words.number(1), set(words.get(3).unwrap_or("x"), &i.to_string()));
                    self.deliver(WAVES_MAX, &[]);
                }
            }
            _ => return self.op(words).map(|op| self.send_request(words.number(1), op)).is_some(),
        }
        true
    }

    /// Parses the operation of a command `NAME STORE KEY ...`.
    fn op(&self, words: &Words) -> Option<Op> {
        let key = bytes(words.get(2)?);
        let precondition = words.after("if").map_or(When::Always, |place| self.when(&key, words.word(place)));
        let ttl = words.after("for").map(|place| words.optional(place).map_or(Ttl::Forever, Ttl::Millis));
        // No store reads the absolute expiry time, so any value will do.
        let ttl =
            ttl.or(words.after("until").map(|place| Ttl::ExpiresAt { millis: words.number(place), expires_at_ms: 1 }));
        let write =
            |edit, ttl, reply_detail| Write { key: key.clone(), precondition, edit, ttl, id: None, reply_detail };
        let put = || Edit::Put(words.bytes(3));
        Some(match words.word(0) {
            "get" => Op::get(key),
            "read" => Op::Read(Read { key, requested_fields: ReadDetail::Version }),
            "fetch" => Op::Read(Read { key, requested_fields: ReadDetail::VersionAndTtl }),
            "set" => set(words.word(2), words.word(3)),
            "fill" => set(words.word(2), &"v".repeat(words.number(3) as usize)),
            "delete" => Op::delete(key),
            "write" => Op::Write(write(put(), Ttl::Forever, WriteReplyDetail::Version)),
            "remove" => Op::Write(write(Edit::Remove, Ttl::Forever, WriteReplyDetail::Version)),
            "once" => {
                let edit = if words.word(3) == "remove" { Edit::Remove } else { put() };
                let write = write(edit, ttl.unwrap_or(Ttl::Forever), WriteReplyDetail::Version);
                let id = words.word(5);
                let in_session = id.split_once(':').and_then(|(session, number)| Some((session, number.parse().ok()?)));
                let Some((session, number)) = in_session else {
                    return Some(Op::Write(write.with_deduplication_id(id.as_bytes())));
                };
                let (user, session) = session.split_once('@').unwrap_or(("", session));
                Op::Write(write.in_session(SessionSequence::new(user, session.as_bytes(), number)))
            }
            "edit" => Op::Write(write(edit(words), ttl.unwrap_or(Ttl::Keep), WriteReplyDetail::OldValue)),
            kind @ ("scan" | "reverse") => {
                // The end is exclusive, so to include a key the range must end just after it.
                let through = words.after("through").map(|place| KeyRange::of_key(words.word(place).as_bytes()).end);
                let end = words.after("to").map(|place| words.word(place).into());
                let range = KeyRange { start: key.to_vec(), end: through.or(end).unwrap_or_default() };
                let order = if kind == "scan" { Order::Ascending } else { Order::Descending };
                let (rows_max, detail) = (words.number(3) as u32, ScanDetail::Values);
                Op::Scan { range, rows_max, bytes_max: u32::MAX, detail, order, is_verifiable: false }
            }
            "export" => {
                let store = StoreId(words.number(1));
                let incarnation = Incarnation(self.nodes[&store.0].incarnation);
                let view = words.optional(3).map(|number| PinnedViewId { store, incarnation, number });
                export(key, view)
            }
            "split" => Op::Split { key, pins_boundary: true },
            _ => return None,
        })
    }

    fn when(&self, key: &[u8], word: &str) -> When {
        match word {
            "absent" => When::Absent,
            "present" => When::Present,
            "seen" => self.requests.seen(key).map_or(When::Absent, When::Version),
            version => When::Version(version.parse().unwrap_or_else(|_| panic!("no such condition: {version}"))),
        }
    }

    /// Requests the next page of the oldest export of store `id`, if there is one.
    pub(super) fn request_next_page(&mut self, id: u64) {
        if let Some(place) = self.requests.next_pages.iter().position(|(_, view)| view.store.0 == id) {
            let (from, view) = self.requests.next_pages.remove(place);
            self.send_request(id, export(from, Some(view)));
        }
    }

    /// Returns whether store `id` still owes the response to a request.
    pub fn owes_response(&self, id: u64) -> bool {
        self.requests.all.iter().any(|request| request.store == id && request.is_open)
    }

    /// Returns the stores with an export that has more pages.
    pub fn exporters(&self) -> Vec<u64> {
        self.requests.next_pages.iter().map(|(_, view)| view.store.0).collect()
    }

    pub(super) fn send_request(&mut self, id: u64, op: Op) {
        let request = self.new_request(id, op);
        self.input(id, request);
    }

    /// Creates a request for store `id`, with the next ticket.
    pub fn new_request(&mut self, id: u64, op: Op) -> Input {
        let first = if self.requests.has_halves && op.key() >= &b"m"[..] { RIGHT } else { SHARD };
        let route = match &self.requests.router {
            Router::First => None,
            Router::Store(router) => self.route(*router, op.key()),
            Router::SentRequest => self.route(id, op.key()),
            Router::Remembered(routes) => routes.iter().find(|route| route.shard.range.contains(op.key())).cloned(),
        };
        let (shard, epoch) = route.map_or((first, Epoch::FIRST), |route| (route.shard.id, route.shard.epoch));
        // The input takes the next nanosecond, so the request is ordered after all responses so far.
        let at = self.now + 1;
        self.requests.all.push(Request { store: id, op: op.clone(), at, answer: None, is_open: true, is_local: false });
        let ticket = Ticket(self.requests.all.len() as u64);
        Input::Request { ticket, arrived: self.clock(id), request: DataRequest::new(shard, epoch, SELDOM, op) }
    }

    /// Returns the route of `key`, as store `id` knows it.
    pub fn route(&self, id: u64, key: &[u8]) -> Option<ShardRoute> {
        self.store(id).status().routes.into_iter().find(|route| route.shard.range.contains(key))
    }

    /// Returns the stores that believe that they lead the shard of `key`. The one with the newest epoch version and
    /// term is last.
    pub fn leaders(&self, key: &[u8]) -> Vec<u64> {
        let routes = self.nodes.keys().filter_map(|id| Some((*id, self.route(*id, key)?)));
        let mut leaders: Vec<_> =
            routes.filter(|(id, route)| route.leader.is_some_and(|peer| peer.store.0 == *id)).collect();
        leaders.sort_by_key(|(_, route)| (route.shard.epoch.version, route.term));
        leaders.into_iter().map(|(id, _)| id).collect()
    }

    pub(super) fn take_response(&mut self, Ticket(ticket): Ticket, reply: DataReply) {
        match &reply {
            DataReply::Done(OpResult::Exported(page)) => self.requests.next_pages.extend(page.next_page_cursor.clone()),
            DataReply::Refused(Refusal { cause: RefusalCause::Panicked, text: why, .. }) => {
                self.violation(Invariant::Panic, why.clone())
            }
            _ => {}
        }
        self.forward_offer_response(self.requests.all[ticket as usize - 1].store, ticket, &reply);
        let now = self.now();
        self.requests.coordinators.take_response(ticket, &reply);
        self.requests.watches.take_response(ticket, &reply, now);
        let request = &mut self.requests.all[ticket as usize - 1];
        request.is_open = false;
        if request.answer.replace((self.now, reply)).is_some() {
            self.violation(Invariant::Linearizable, format!("request {ticket} is answered a second time"));
        }
    }
}

fn set(key: &str, value: &str) -> Op {
    Op::set(bytes(key), bytes(value))
}

/// Returns the operation that exports a page of one row.
fn export(from: Bytes, view: Option<PinnedViewId>) -> Op {
    Op::Export { from, view, bytes_max: 1, wants_ttls: false }
}

fn edit(words: &Words) -> Edit {
    match words.word(3) {
        "put" => Edit::Put(words.bytes(4)),
        "append" => Edit::Append(words.bytes(4)),
        "add" => Edit::Add(words.word(4).parse().expect("`add` takes a number")),
        "keep" => Edit::Keep,
        "remove" => Edit::Remove,
        other => panic!("no such edit: {other}"),
    }
}
