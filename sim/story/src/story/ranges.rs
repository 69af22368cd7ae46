//! The commands for ranges, merges and watches. The story plays the node that sends a frozen shard to its neighbour:
//! `absorb` sends each attempt explicitly, and `carry` does what that node would do next.

use bytes::Bytes;
use matrixkv::{
    store::{Input, Ticket},
    types::{KeyRange, ShardId},
    wire::{DataReply, FrozenShard, OpResult, RangeOp, RangeReply, RevisionSpan, SplitOrMergeCommand, WatchPoll},
};

use super::{Cluster, commands::Words, settings::SELDOM};

/// A frozen shard that a store wants sent to its left neighbour.
pub(super) struct Offer {
    pub store: u64,
    pub shard: ShardId,
    pub right: FrozenShard,
    pub only_asks: bool,
    /// The tickets of the requests that have sent it.
    pub tickets: Vec<u64>,
    /// The incarnation of the store that waits for the response.
    pub incarnation: u64,
    /// A key of the shard to which `carry` sends it, or `None` once the offer has a response.
    pub via: Option<Bytes>,
    /// Whether `carry` has sent it.
    pub is_carried: bool,
}

/// Returns a key just before `start`. It relies on the shard boundaries in stories being letters.
pub(super) fn key_before(start: &[u8]) -> Bytes {
    start.first().map_or(Bytes::new(), |letter| vec![letter - 1, u8::MAX].into())
}

/// Parses `FIRST END` at `place`. Each of them may be `*`.
pub(super) fn range(words: &Words, place: usize) -> KeyRange {
    let key = |place| words.word(place).trim_matches('*').into();
    KeyRange { start: key(place), end: key(place + 1) }
}

impl Cluster {
    /// Executes a command of this module. Returns false for any other.
    pub(super) fn request_range(&mut self, words: &Words) -> bool {
        let key = || Bytes::copy_from_slice(words.word(2).as_bytes());
        let op = match words.word(0) {
            "clear" => RangeOp::Delete(range(words, 2)),
            "list" => {
                RangeOp::ListForWatch { range: range(words, 2), rows_max: words.number(4) as u32, bytes_max: u32::MAX }
            }
            "merge" => RangeOp::MergeIntoLeftNeighbour(key()),
            "absorb" => {
                let (count, ticket) = (self.requests.offers.len(), self.requests.next_ticket());
                let nth = words.optional(3).map_or(count, |nth| nth as usize);
                let offer = self.requests.offers.get_mut(nth.wrapping_sub(1)).expect("the frozen shard is missing");
                offer.tickets.push(ticket);
                RangeOp::AbsorbRightNeighbour { via: key(), right: offer.right.clone(), confirm_only: offer.only_asks }
            }
            "carry" => {
                let (from, to) = (words.number(1), words.last_number(2));
                assert!(self.stores().contains(&from), "there is no store {from}");
                let is_due = |offer: &Offer| offer.store == from && offer.via.is_some();
                if let Some(place) = self.requests.offers.iter().position(is_due) {
                    self.carry(place, to);
                }
                return true;
            }
            "idle" => {
                let shard = self.route(words.number(1), &key()).expect("the shard is missing").shard;
                let order =
                    SplitOrMergeCommand { shard: shard.id, epoch_version: shard.epoch.version, split_key: None };
                self.input(words.number(1), Input::SplitAndMergeCommands(vec![order]));
                return true;
            }
            "poll" => {
                let spans = vec![RevisionSpan { range: range(words, 2), revision: words.number(4) }];
                let wait = words.after("wait").map(|_| SELDOM).unwrap_or_default();
                let poll = WatchPoll {
                    spans,
                    wait_timeout: wait,
                    response_bytes_max: u32::MAX,
                    allows_followers: words.after("any").is_some(),
                };
                self.requests.polls += 1;
                self.input(words.number(1), Input::Poll(Ticket(self.requests.polls), Box::new(poll)));
                return true;
            }
            _ => return false,
        };
        self.ask(words.number(1), op.into());
        true
    }

    /// Sends the offer with index `place` to `store`, or else to the newest leader of its left neighbour.
    fn carry(&mut self, place: usize, store: Option<u64>) {
        let Some(via) = self.requests.offers[place].via.clone() else { return };
        let Some(store) = store.or_else(|| self.leaders(&via).pop()) else { return };
        let ticket = self.requests.next_ticket();
        let offer = &mut self.requests.offers[place];
        offer.tickets.push(ticket);
        offer.is_carried = true;
        let op = RangeOp::AbsorbRightNeighbour { via, right: offer.right.clone(), confirm_only: offer.only_asks };
        self.ask(store, op.into());
    }

    /// Returns the stores with a frozen shard that `carry` would send.
    pub fn offering(&self) -> Vec<u64> {
        self.requests.offers.iter().filter(|offer| offer.via.is_some()).map(|offer| offer.store).collect()
    }

    /// Sends each offer that is due, and describes one that has no response yet, if any.
    pub(super) fn go_on_with_merges(&mut self) -> Option<String> {
        for place in 0..self.requests.offers.len() {
            if !self.requests.is_any_open(&self.requests.offers[place].tickets) {
                self.carry(place, None);
            }
        }
        self.offering().first().map(|store| format!("no shard takes the frozen one of store {store}"))
    }

    /// Passes the response to an offer back to the store that made it.
    pub(super) fn answer_offer(&mut self, from: u64, ticket: u64, reply: &DataReply) {
        let Some(offer) = self.requests.offers.iter_mut().find(|offer| offer.tickets.contains(&ticket)) else { return };
        let response = match reply {
            DataReply::Done(OpResult::Range(RangeReply::ContinueAt(further))) if offer.is_carried => {
                return offer.via.iter_mut().for_each(|via| *via = further.clone());
            }
            DataReply::Done(OpResult::Range(answer)) => Some(Box::new(answer.clone())),
            DataReply::OutcomeUnknown(_) if offer.is_carried => None,
            _ => return,
        };
        let (store, input, was_open) =
            (offer.store, Input::AbsorbResponse { shard: offer.shard, response }, offer.via.take().is_some());
        if !offer.is_carried {
            self.network.send(from, store, input);
        } else if was_open && offer.incarnation == self.nodes[&store].incarnation {
            // A node passes one response directly to its own store, so the network cannot delay or duplicate it.
            self.step(store, input);
        }
    }
}
