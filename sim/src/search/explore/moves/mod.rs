//! Generates a schedule: chooses each move from the current state of the stores, and runs its commands.

mod episodes;
mod faults;
mod features;
mod requests;

use std::{fmt::Write as _, time::Duration};

use matrixkv::types::Rng;

use super::{
    corpus::Start,
    mix::{Layout, Mix, Move, any, pick},
    schedule::{Outcome, Played, Schedule},
};
use crate::story::{Cluster, Kind};

/// No move begins once a schedule has this many commands.
const COMMANDS_MAX: usize = 300;
/// Maximum nesting depth of moves, such as an absence during an absence.
const DEPTH_MAX: usize = 3;
/// No waits are added after this time. A store forgets a write's id after ten minutes, but the checks do not.
const TIME_MAX: Duration = Duration::from_secs(200);

/// Formats a command with `format!` and runs it.
macro_rules! command {
    ($player:ident, $($text:tt)*) => {{
        let line = format!($($text)*);
        $player.schedule.run(line);
    }};
}
use command;

struct Player {
    schedule: Schedule,
    rng: Rng,
    layout: Layout,
    mix: Mix,
    /// The store that the last move targeted. Moves tend to stay with it, because bugs need several events on one
    /// store.
    focus: u64,

    depth: usize,
}

/// Generates and runs one schedule.
pub(super) fn play(start: &Start, mut rng: Rng, has_bug: bool) -> Outcome {
    let (layout, mix, lines) = match start {
        Start::Fresh => {
            let (layout, lines) = Layout::draw(&mut rng);
            (layout, Mix::draw(&mut rng), lines)
        }
        Start::After(earlier, _) => {
            let mix = if rng.chance(0.5) { earlier.mix.clone() } else { Mix::draw(&mut rng) };
            (earlier.layout.clone(), mix, earlier.lines[..earlier.layout.commands].to_vec())
        }
    };
    let focus = pick(&mut rng, &layout.stores);
    let mut player = Player { schedule: Schedule::new(), rng, layout, mix, focus, depth: 0 };
    player.replay(&lines);
    let repeated = match start {
        Start::Fresh => {
            player.begin();
            0
        }
        Start::After(earlier, commands) => player.go_on_from(earlier, *commands),
    };
    player.schedule.finish(player.layout, player.mix, repeated, has_bug)
}

impl Player {
    fn cluster(&self) -> &Cluster {
        &self.schedule.cluster
    }

    fn replay(&mut self, lines: &[String]) {
        lines.iter().for_each(|line| self.schedule.run(line.clone()));
    }

    /// Plays a schedule from scratch. Most first elect a leader and write some data, because little can go wrong
    /// without them.
    fn begin(&mut self) {
        if self.mix.moves.has(Move::Repeat) {
            command!(self, "record");
        }
        if self.rng.chance(0.9) {
            command!(self, "tick 20 1");
            command!(self, "run 1");
            for key in self.layout.keys.clone() {
                self.write(1, key);
            }
            command!(self, "run 2");
        }
        let moves = pick(&mut self.rng, &[5, 10, 20, 30]);
        self.moves(moves);
    }

    /// Replays the first `commands` of an earlier schedule, and continues at random. May insert a few moves before the
    /// end of that prefix, because a state close to a rare one is rare too. Returns the number of commands before the
    /// first difference.
    fn go_on_from(&mut self, earlier: &Played, commands: usize) -> usize {
        let lines = &earlier.lines[self.layout.commands.min(commands)..commands];
        let left_out = pick(&mut self.rng, &[0, 0, 2, 8, lines.len() as u64]);
        let (before, after) = lines.split_at(lines.len().saturating_sub(self.rng.between(0, left_out) as usize));
        self.replay(before);
        let repeated = self.schedule.len();
        if !after.is_empty() {
            self.deviate();
            self.replay(after);
        }
        self.deviate();
        let moves = pick(&mut self.rng, &[0, 3, 8]);
        self.moves(moves);
        repeated
    }

    /// Interferes with a message in flight, or makes a few moves.
    fn deviate(&mut self) {
        let moves = self.rng.between(1, 3);
        match self.one_of(&self.cluster().moving()).filter(|_| self.rng.chance(0.6)) {
            Some(message) => self.interfere(message),
            None => self.moves(moves),
        }
    }

    fn moves(&mut self, count: u64) {
        for _ in 0..count {
            let next = self.mix.moves.choose(&mut self.rng);
            self.make(next);
        }
    }

    fn is_over(&self) -> bool {
        self.cluster().is_violated() || self.schedule.len() >= COMMANDS_MAX || self.depth >= DEPTH_MAX
    }

    fn make(&mut self, next: Move) {
        if self.is_over() {
            return;
        }
        let store = self.store();
        self.depth += 1;
        match next {
            Move::Request => self.request(),
            Move::Writes => self.writes(),
            Move::Deliver => self.travel("deliver"),
            Move::Wave => command!(self, "deliver {}", pick(&mut self.rng, &[1, 1, 1, 2, 3])),
            Move::Run => {
                let ticks = pick(&mut self.rng, &[1, 1, 2, 2, 3, 5, 12, 25]);
                self.travel(&format!("run {ticks}"));
            }
            Move::Tick => command!(self, "tick {} {store}", pick(&mut self.rng, &[1, 2, 10, 20])),
            Move::Wait if self.cluster().now() > TIME_MAX => {}
            Move::Wait => command!(self, "wait {}", pick(&mut self.rng, &[100, 300, 1000, 1000, 6000, 61_000])),
            Move::Turn => command!(self, "turn {store} 1"),
            Move::Pace => command!(self, "{} {store}", pick(&mut self.rng, &["busy", "busy", "slow", "quick"])),
            Move::Pause => command!(self, "pause {store}"),
            Move::Absence => self.absence(store),
            Move::Cut => command!(self, "cut {store}"),
            Move::Hold => self.hold(store),
            Move::Delay => self.on_moving("delay"),
            Move::Release => self.release(),
            Move::Drop => self.on_moving("drop"),
            Move::Pass => self.pass(),
            Move::Record => command!(self, "record"),
            Move::Repeat => self.repeat(store),
            Move::Crash => self.crash(store),
            Move::Suspect => self.suspect(store),
            Move::HandOver => command!(self, "hand-over {store}"),
            Move::Change => self.change(store),
            Move::Relocate => self.relocate(),
            Move::Split => self.split(),
            Move::Route if self.rng.chance(0.6) => command!(self, "remember {store}"),
            Move::Route => command!(self, "learn asked"),
            Move::FillDisk => command!(self, "free {store} {}", pick(&mut self.rng, &[0, 1000, 1 << 30])),
            Move::Mend => self.mend(),
            Move::Transact => self.transact(),
            Move::Moment => self.moment(),
            Move::Follow => self.follow(store),
            Move::Merge => self.merge(),
        }
        self.depth -= 1;
    }

    /// Chooses the store for the next move: the same as for the last move, a leader, or a random one.
    fn store(&mut self) -> u64 {
        if !self.rng.chance(self.mix.focus_chance) {
            let key = self.key();
            self.focus = if self.rng.chance(0.3) { self.leader(key) } else { self.any_store() };
        }
        self.focus
    }

    fn any_store(&mut self) -> u64 {
        pick(&mut self.rng, &self.layout.stores)
    }

    fn key(&mut self) -> &'static str {
        pick(&mut self.rng, &self.layout.keys)
    }

    /// Returns the newest leader of the shard of `key`, or a random store if the shard has no leader.
    fn leader(&mut self, key: &str) -> u64 {
        self.cluster().leaders(key.as_bytes()).pop().unwrap_or_else(|| self.any_store())
    }

    /// Runs `deliver` or `run`. May pause when a message of a chosen kind is in flight, interfere with it, and
    /// continue.
    fn travel(&mut self, command: &str) {
        self.travel_until(command, &self.mix.stops.clone(), self.mix.stop_chance);
    }

    fn travel_until(&mut self, command: &str, stops: &[Kind], chance: f64) {
        let mut until = String::new();
        stops.iter().for_each(|kind| write!(until, " {kind}").expect("a string takes all"));
        for _ in 0..4 {
            if until.is_empty() || self.is_over() || !self.rng.chance(chance) {
                break;
            }
            command!(self, "{command} until{until}");
            let mut stopped = self.cluster().moving();
            stopped.retain(|message| message.kind.is_some_and(|kind| stops.contains(&kind)));
            let Some(message) = any(&mut self.rng, &stopped) else { return };
            self.interfere(message);
            if self.rng.chance(0.2) {
                return;
            }
        }
        command!(self, "{command}");
    }
}
