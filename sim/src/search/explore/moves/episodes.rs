//! Moves with many steps. Each sets up a kind of situation that independent random steps would rarely produce, and
//! randomises the details.

use super::{Player, command};
use crate::{
    search::explore::mix::{Move, any, pick, rare_kinds},
    story::Filter,
};

/// Maximum number of turns that an ambush waits for its trigger.
const AMBUSH_TURNS_MAX: usize = 20;

/// The moves that the other stores make while one store is isolated.
const MEANWHILE: [Move; 7] =
    [Move::Writes, Move::Writes, Move::Split, Move::Relocate, Move::Run, Move::Transact, Move::Merge];

impl Player {
    /// Isolates `store` while the others make progress, and then reconnects it with its stale state and its delayed
    /// messages.
    pub(super) fn absence(&mut self, store: u64) {
        self.leave_unfinished(store);
        let (to, from) = (Filter::to(store), Filter { from: Some(store), ..Filter::default() });
        let holds = pick(&mut self.rng, &[&[][..], &[], &[], &[to], &[from], &[to, from]]).to_vec();
        holds.iter().for_each(|hold| command!(self, "hold {hold}"));
        if holds.is_empty() {
            command!(self, "cut {store}");
        }
        // A paused store gets no ticks, so it never notices that it is isolated.
        let is_paused = self.rng.chance(0.6);
        if is_paused {
            command!(self, "pause {store}");
        }
        self.go_on_without(store);
        self.focus = store;
        for _ in 0..self.rng.below(4) {
            match self.rng.below(3) {
                0 if self.mix.moves.has(Move::Repeat) => self.repeat(store),
                _ => self.request_to(store),
            }
        }
        if holds.is_empty() {
            command!(self, "mend {store}");
        }
        for hold in holds {
            if self.rng.chance(0.3) {
                command!(self, "drop {hold}");
            }
            command!(self, "release {hold}");
        }
        if self.has_late_messages(store) && self.rng.chance(0.7) {
            self.ambush(store);
        } else {
            // Any rare message while the store rejoins is a good point to interfere.
            let ticks = pick(&mut self.rng, &[1, 3, 5]);
            self.travel_until(&format!("run {ticks}"), &rare_kinds(), 0.7);
        }
        if is_paused {
            command!(self, "resume {store}");
        }
    }

    fn has_late_messages(&self, store: u64) -> bool {
        self.cluster().held().iter().any(|message| message.to == Some(store))
    }

    /// Steps `store` one turn at a time, and releases its delayed messages together with a rare message, or just after
    /// a turn that reached a probe.
    fn ambush(&mut self, store: u64) {
        let others = self.layout.stores.iter().filter(|other| **other != store);
        let others: String = others.map(|other| format!(" {other}")).collect();
        // Wait for a random subset of the rare kinds. Otherwise the first rare message would nearly always be the
        // trigger.
        let awaited: Vec<_> = rare_kinds().into_iter().filter(|_| self.rng.chance(0.7)).collect();
        let is_awaited =
            |message: &Filter| message.to == Some(store) && message.kind.is_some_and(|kind| awaited.contains(&kind));
        let chance_at_probe = pick(&mut self.rng, &[0.0, 0.0, 0.4]);
        command!(self, "slow {store}");
        for _ in 0..AMBUSH_TURNS_MAX {
            let moving = self.cluster().moving();
            let is_time = moving.iter().any(is_awaited) && self.rng.chance(0.6)
                || self.schedule.has_just_reached_a_probe() && self.rng.chance(chance_at_probe);
            if is_time {
                command!(self, "release * {store} *");
                command!(self, "deliver 1");
                break;
            }
            if moving.is_empty() {
                command!(self, "tick 1{others}");
            }
            command!(self, "deliver 1");
            command!(self, "turn {store} 1");
        }
        command!(self, "quick {store}");
    }

    /// Often leaves `store` in the middle of a request, and delays the messages in flight to or from it.
    fn leave_unfinished(&mut self, store: u64) {
        if self.rng.chance(0.6) {
            if self.rng.chance(0.7) {
                self.request_to(store)
            } else {
                self.request()
            }
            if self.rng.chance(0.5) {
                self.delay_rare_response(store);
            } else {
                command!(self, "deliver {}", self.rng.below(5));
            }
        }
        for filter in [Filter::to(store), Filter { from: Some(store), ..Filter::default() }] {
            if self.cluster().moving().iter().any(|message| filter.covers(*message)) && self.rng.chance(0.6) {
                command!(self, "delay {filter}");
            }
        }
    }

    /// Delivers messages until a rare one is in flight to `store`, and delays that one.
    fn delay_rare_response(&mut self, store: u64) {
        let rare = rare_kinds();
        for _ in 0..5 {
            let mut moving = self.cluster().moving();
            moving.retain(|message| message.to == Some(store) && message.kind.is_some_and(|kind| rare.contains(&kind)));
            if let Some(message) = any(&mut self.rng, &moving) {
                return command!(self, "delay {message}");
            }
            command!(self, "deliver 1");
        }
    }

    /// Lets the other stores elect a leader if they need one, and then write, split or move replicas.
    fn go_on_without(&mut self, store: u64) {
        let key = self.key();
        if self.leader(key) == store && self.rng.chance(0.9) {
            let is_reported = self.rng.chance(0.6);
            if is_reported {
                self.report_gone(store);
            }
            self.travel(if is_reported { "run 4" } else { "run 25" });
        }
        // Compact the log, as would happen during a long absence.
        if self.rng.chance(0.4) {
            let leader = self.leader(key);
            command!(self, "compact {leader} {} {key}", pick(&mut self.rng, &[10, 18, 28]));
        }
        for _ in 0..self.rng.between(1, 3) {
            self.focus = self.any_store();
            let next = pick(&mut self.rng, &MEANWHILE);
            if self.rng.chance(0.2) {
                self.moves(2);
            } else {
                self.make(if self.mix.moves.has(next) { next } else { Move::Writes });
            }
        }
    }

    /// Moves a replica with the same steps as Prophet, interleaved with other moves. A replica may return to its old
    /// store.
    pub(super) fn relocate(&mut self) {
        let key = self.key();
        let leader = self.leader(key);
        let Some(route) = self.cluster().route(leader, key.as_bytes()) else { return };
        let mut free = self.layout.stores.clone();
        free.retain(|store| route.shard.peers.iter().all(|peer| peer.store.0 != *store));
        let old = pick(&mut self.rng, &route.shard.peers).store.0;
        let steps = match any(&mut self.rng, &free).filter(|_| route.shard.peers.len() < 3 || self.rng.chance(0.7)) {
            Some(new) => [("add", new), ("promote", new), ("remove", old)],
            None => [("remove", old), ("add", old), ("promote", old)],
        };
        for (step, store) in steps {
            let leader = self.leader(key);
            command!(self, "change {leader} {key} {step} {store}");
            self.travel(if step == "add" { "run 4" } else { "deliver" });
            if self.rng.chance(0.3) {
                self.moves(1);
            }
        }
    }

    /// Interferes with `message`, which is about to arrive, or with its sender or receiver.
    pub(super) fn interfere(&mut self, message: Filter) {
        let is_store = |id: &u64| self.layout.stores.contains(id);
        let Some(receiver) = message.to.filter(is_store) else { return };
        self.focus = message.from.filter(is_store).filter(|_| self.rng.chance(0.25)).unwrap_or(receiver);
        match self.rng.below(10) {
            0..=3 => self.collide(receiver),
            4 => command!(self, "delay {message}"),
            5 if self.mix.moves.has(Move::Drop) => command!(self, "drop {message}"),
            6 | 7 if self.mix.moves.has(Move::Crash) => self.crash(self.focus),
            8 => self.moves(2),
            _ => command!(self, "deliver 1"),
        }
    }

    /// Steps `store` one turn at a time, and lets new messages, delayed messages and requests arrive between its turns.
    fn collide(&mut self, store: u64) {
        command!(self, "slow {store}");
        let turns = pick(&mut self.rng, &[1, 2, 3, 5]);
        let late_turn = self.rng.below(turns + 1);
        for turn in 0..turns {
            if turn == late_turn && self.has_late_messages(store) {
                command!(self, "release * {store} *");
            }
            command!(self, "deliver {}", pick(&mut self.rng, &[1, 1, 2]));
            for _ in 0..pick(&mut self.rng, &[0, 0, 1, 2]) {
                match self.rng.below(3) {
                    0 if self.mix.moves.has(Move::Repeat) => self.repeat(store),
                    _ => self.request_to(store),
                }
            }
            if turn + 1 < turns {
                command!(self, "turn {store} 1");
            }
        }
        command!(self, "quick {store}");
    }
}
