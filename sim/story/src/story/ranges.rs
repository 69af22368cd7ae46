//! The commands for ranges, merges and watches. The story plays the node that sends a frozen shard to its neighbour:
//! `absorb` sends each attempt explicitly, and `carry` does what that node would do next.

use bytes::Bytes;
use matrixkv::{
    store::Input,
    types::{KeyRange, ShardId},
    wire::{DataReply, FrozenShard, OpResult, RangeOp, RangeReply, RevisionSpan, SplitOrMergeCommand},
};

use super::{Cluster, commands::Words, settings::SELDOM};

/// A frozen shard that a store wants sent to its left neighbour.
pub(super) struct Offer {
    store: u64,
    pub shard: ShardId,
    right: FrozenShard,
    confirm_only: bool,
    /// The tickets of the requests that have sent it.
    tickets: Vec<u64>,
    /// The incarnation of the store that waits for the response.
    incarnation: u64,
    /// A key of the shard to which `carry` sends it, or `None` once the offer has a response.
    via: Option<Bytes>,
    /// Whether `carry` has sent it.
    is_carried: bool,
}

/// Parses `FIRST END` at `place`. Each of them may be `*`.
pub(super) fn range(words: &Words, place: usize) -> KeyRange {
    let key = |place| words.word(place).trim_matches('*').into();
    KeyRange { start: key(place), end: key(place + 1) }
}

impl Cluster {
    /// Executes a command of this module. Returns false for any other.
    pub(super) fn request_range(&mut self, words: &Words) -> bool {
        let key = || words.bytes(2);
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
                RangeOp::AbsorbRightNeighbour {
                    via: key(),
                    right: offer.right.clone(),
                    confirm_only: offer.confirm_only,
                }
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
                let span = RevisionSpan { range: range(words, 2), revision: words.number(4) };
                let wait = words.after("wait").map(|_| SELDOM).unwrap_or_default();
                self.poll(words.number(1), span, wait, words.after("any").is_some());
                return true;
            }
            _ => return false,
        };
        self.send_request(words.number(1), op.into());
        true
    }

    /// Records that `store` wants its frozen `shard`, which begins at `start`, sent to the left neighbour.
    pub(super) fn add_offer(
        &mut self,
        store: u64,
        shard: ShardId,
        right: FrozenShard,
        confirm_only: bool,
        start: &[u8],
    ) {
        // This key lies just before `start`, because the shard boundaries in stories are letters.
        let via = Some(start.first().map_or(Bytes::new(), |letter| vec![letter - 1, u8::MAX].into()));
        let incarnation = self.nodes[&store].incarnation;
        let offer =
            Offer { store, shard, right, confirm_only, tickets: Vec::new(), incarnation, via, is_carried: false };
        self.requests.offers.push(offer);
    }

    /// Sends the offer with index `place` to `store`, or else to the newest leader of its left neighbour.
    fn carry(&mut self, place: usize, store: Option<u64>) {
        let Some(via) = self.requests.offers[place].via.clone() else { return };
        let Some(store) = store.or_else(|| self.leaders(&via).pop()) else { return };
        let ticket = self.requests.next_ticket();
        let offer = &mut self.requests.offers[place];
        offer.tickets.push(ticket);
        offer.is_carried = true;
        let op = RangeOp::AbsorbRightNeighbour { via, right: offer.right.clone(), confirm_only: offer.confirm_only };
        self.send_request(store, op.into());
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
    pub(super) fn forward_offer_response(&mut self, from: u64, ticket: u64, reply: &DataReply) {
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
