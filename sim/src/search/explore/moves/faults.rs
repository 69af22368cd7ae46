//! The moves that inject faults into messages and stores.

use strum::VariantArray;

use super::{Player, command};
use crate::{
    search::explore::mix::{any, pick},
    story::{Filter, Kind, Pace},
};

impl Player {
    /// Returns a filter for one of `messages`. Each kind is equally likely, so that rare messages are chosen too.
    pub(super) fn one_of(&mut self, messages: &[Filter]) -> Option<Filter> {
        let mut kinds: Vec<_> = messages.iter().map(|message| message.kind).collect();
        kinds.sort();
        kinds.dedup();
        let kind = any(&mut self.rng, &kinds)?;
        let of_kind: Vec<_> = messages.iter().copied().filter(|message| message.kind == kind).collect();
        any(&mut self.rng, &of_kind)
    }

    /// Randomly replaces fields of `filter` with wildcards, so that it may match more messages.
    fn widen(&mut self, Filter { from, to, kind }: Filter) -> Filter {
        let mut keep = || self.rng.chance(0.7);
        Filter { from: from.filter(|_| keep()), to: to.filter(|_| keep()), kind: kind.filter(|_| keep()) }
    }

    /// Delays or drops some of the messages in flight.
    pub(super) fn on_moving(&mut self, command: &str) {
        if let Some(message) = self.one_of(&self.cluster().moving()) {
            command!(self, "{command} {}", self.widen(message));
        }
    }

    /// Holds back all messages of one kind or one link, to or from `store`.
    pub(super) fn hold(&mut self, store: u64) {
        let other = Some(self.any_store()).filter(|other| *other != store && self.rng.chance(0.4));
        let kind = pick(&mut self.rng, Kind::VARIANTS);
        let kind = self.rng.chance(0.7).then_some(kind);
        let (from, to) = if self.rng.chance(0.6) { (other, Some(store)) } else { (Some(store), other) };
        command!(self, "hold {}", Filter { from, to, kind });
    }

    pub(super) fn release(&mut self) {
        if let Some(message) = self.one_of(&self.cluster().held()) {
            command!(self, "release {}", self.widen(message));
        }
    }

    /// Delivers one message ahead of all others.
    pub(super) fn pass(&mut self) {
        let messages = [self.cluster().moving(), self.cluster().held()].concat();
        if let Some(message) = self.one_of(&messages) {
            let count = messages.iter().filter(|other| **other == message).count();
            command!(self, "pass {message} {}", self.rng.between(1, count as u64));
        }
    }

    /// Redelivers recorded messages to `store`: a single one, all of one kind or link, or all of them.
    pub(super) fn repeat(&mut self, store: u64) {
        let mut messages = self.cluster().recorded();
        messages.retain(|message| message.to == Some(store));
        let Some(message) = self.one_of(&messages) else { return };
        let count = messages.iter().filter(|other| **other == message).count();
        match self.rng.below(4) {
            0 => command!(self, "repeat {message} {}", self.rng.between(1, count as u64)),
            1 => command!(self, "repeat {}", Filter { from: None, ..message }),
            2 => command!(self, "repeat {}", Filter { kind: None, ..message }),
            _ => command!(self, "duplicate {store}"),
        }
    }

    /// Crashes or restarts `store`, often while it is processing the messages in flight.
    pub(super) fn crash(&mut self, store: u64) {
        let is_at_work = self.rng.chance(0.6);
        if is_at_work {
            command!(self, "slow {store}");
            command!(self, "deliver 1");
            command!(self, "turn {store} {}", pick(&mut self.rng, &[0, 0, 1, 1, 2, 3]));
        }
        command!(self, "{} {store}", pick(&mut self.rng, &["restart", "die", "blackout", "blackout"]));
        if self.rng.chance(0.3) {
            command!(self, "drop {store} * *");
        }
        if is_at_work {
            command!(self, "quick {store}");
        }
        if self.rng.chance(0.3) {
            self.report_gone(store);
        }
    }

    /// Tells another store that `store` is dead or unreachable, whether or not that is true.
    pub(super) fn suspect(&mut self, store: u64) {
        let other = self.any_store();
        match self.rng.below(3) {
            _ if other == store => self.report_gone(store),
            0 => command!(self, "unreachable {other} {store}"),
            _ => command!(self, "gone {other} {store}"),
        }
    }

    /// Tells all other stores that `store` is dead.
    pub(super) fn report_gone(&mut self, store: u64) {
        for other in self.layout.stores.clone().into_iter().filter(|other| *other != store) {
            command!(self, "gone {other} {store}");
        }
    }

    /// Heals most faults. Messages that were delayed individually stay delayed.
    pub(super) fn mend(&mut self) {
        let cluster = self.cluster();
        let mut ends: Vec<_> = cluster.holds().iter().map(|hold| format!("release {hold}")).collect();
        for store in &self.layout.stores {
            ends.extend(cluster.is_cut(*store).then(|| format!("mend {store}")));
            ends.extend(cluster.is_paused(*store).then(|| format!("resume {store}")));
            ends.extend((cluster.pace(*store) != Pace::Quick).then(|| format!("quick {store}")));
        }
        ends.retain(|_| self.rng.chance(0.7));
        self.replay(&ends);
    }
}
