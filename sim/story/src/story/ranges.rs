//! The commands for ranges, merges and watches. The story stands for the node that carries a frozen shard to its
//! neighbour, and sends each copy by hand.

use bytes::Bytes;
use matrixkv::{
    store::{Input, Ticket},
    types::{KeyRange, ShardId},
    wire::{Answer, BorderOrder, DataReply, Frozen, Poll, RangeOp, Span},
};

use super::{Cluster, commands::Words, settings::SELDOM};

/// A frozen shard that a store wants to have sent.
pub(super) struct Offer {
    pub store: u64,
    pub shard: ShardId,
    pub right: Frozen,
    pub only_asks: bool,
    /// The requests that carry it.
    pub tickets: Vec<u64>,
}

/// `FIRST END` at this place, each of which may be `*`.
fn range(words: &Words, place: usize) -> KeyRange {
    let key = |place| words.word(place).trim_matches('*').into();
    KeyRange { start: key(place), end: key(place + 1) }
}

impl Cluster {
    /// These commands. False for all others.
    pub(super) fn request_range(&mut self, words: &Words) -> bool {
        let key = || Bytes::copy_from_slice(words.word(2).as_bytes());
        let op = match words.word(0) {
            "clear" => RangeOp::Delete(range(words, 2)),
            "list" => RangeOp::List { range: range(words, 2), rows_max: words.number(4) as u32, bytes_max: u32::MAX },
            "merge" => RangeOp::Merge(key()),
            "absorb" => {
                let (count, ticket) = (self.requests.offers.len(), self.requests.all.len() as u64 + 1);
                let nth = words.optional(3).map_or(count, |nth| nth as usize);
                let offer = self.requests.offers.get_mut(nth.wrapping_sub(1)).expect("the frozen shard is missing");
                offer.tickets.push(ticket);
                RangeOp::Absorb { via: key(), right: offer.right.clone(), only_asks: offer.only_asks }
            }
            "idle" => {
                let shard = self.route(words.number(1), &key()).expect("the shard is missing").shard;
                let order = BorderOrder { shard: shard.id, version: shard.epoch.version, split_key: None };
                self.input(words.number(1), Input::Borders(vec![order]));
                return true;
            }
            "poll" => {
                let spans = vec![Span { range: range(words, 2), revision: words.number(4) }];
                let wait = words.after("wait").map(|_| SELDOM).unwrap_or_default();
                let poll = Poll { spans, wait, bytes_max: u32::MAX, asks_followers: words.after("any").is_some() };
                self.requests.polls += 1;
                self.input(words.number(1), Input::Poll(Ticket(self.requests.polls), Box::new(poll)));
                return true;
            }
            _ => return false,
        };
        self.ask(words.number(1), op.into());
        true
    }

    /// The answer to a frozen shard goes back to its store.
    pub(super) fn answer_offer(&mut self, from: u64, ticket: u64, reply: &DataReply) {
        let Some(offer) = self.requests.offers.iter().find(|offer| offer.tickets.contains(&ticket)) else { return };
        let DataReply::Done(Answer::Range(answer)) = reply else { return };
        let answer = Some(Box::new(answer.clone()));
        self.network.send(from, offer.store, Input::Absorbed { shard: offer.shard, answer });
    }
}
