//! The moves of clients and of Prophet.

use matrixkv::types::PeerRole;

use super::{Player, command};
use crate::search::explore::mix::{RequestKind, any, pick};

/// The kinds of edits. The last two derive the new value from the old one.
const EDITS: [&str; 5] = ["put", "keep", "remove", "append", "add"];

/// After this many edits, a schedule stops using appends and additions. The checker has to try every subset of those
/// that got no response.
const GROWING_EDITS_MAX: usize = 12;

impl Player {
    /// Sends a request to the store in focus, or to a store that believes it is the leader.
    pub(super) fn request(&mut self) {
        let key = self.key();
        let leaders = self.cluster().leaders(key.as_bytes());
        let leader = any(&mut self.rng, &leaders).unwrap_or(self.focus);
        if self.rng.chance(self.mix.read_chance) {
            let store = if self.rng.chance(0.6) { self.focus } else { leader };
            self.read(store, key);
        } else {
            let store = if self.rng.chance(0.15) { self.focus } else { leader };
            self.write(store, key);
        }
    }

    pub(super) fn request_to(&mut self, store: u64) {
        let key = self.key();
        let leads = self.cluster().leaders(key.as_bytes()).contains(&store);
        if !leads || self.rng.chance(self.mix.read_chance) { self.read(store, key) } else { self.write(store, key) }
    }

    /// Performs several writes one after another, so that the log grows.
    pub(super) fn writes(&mut self) {
        for _ in 0..pick(&mut self.rng, &[1, 2, 4, 8, 8, 13]) {
            let key = self.key();
            let leader = self.leader(key);
            self.write(leader, key);
            command!(self, "deliver");
        }
    }

    fn read(&mut self, store: u64, key: &str) {
        let exporters = self.cluster().exporters();
        if let Some(store) = any(&mut self.rng, &exporters).filter(|_| self.rng.chance(0.3)) {
            return command!(self, "page {store}");
        }
        let from = pick(&mut self.rng, &["a", key]);
        match self.mix.reads.choose(&mut self.rng) {
            RequestKind::Get => command!(self, "get {store} {key}"),
            RequestKind::Fetch => command!(self, "fetch {store} {key}"),
            RequestKind::Local => command!(self, "local {store} {key}"),
            RequestKind::Scan => {
                let end = pick(&mut self.rng, &["", "", " to t", " to z"]);
                match pick(&mut self.rng, &[1, 2, 9]) {
                    2 if end.is_empty() => command!(self, "reverse {store} {from} 2 through {key}"),
                    2 => command!(self, "reverse {store} {from} 2{end}"),
                    rows => command!(self, "scan {store} {from} {rows}{end}"),
                }
            }
            RequestKind::Export => command!(self, "export {store} {from}"),
            RequestKind::List => command!(self, "list {store} {from} * {}", pick(&mut self.rng, &[1, 2, 9])),
            RequestKind::Look => command!(self, "txn {store} look {}", self.some_keys().join(" ")),
            _ => command!(self, "read {store} {key}"),
        }
    }

    /// Sends a random kind of write. Values are numbers, so that an addition can follow any write.
    pub(super) fn write(&mut self, store: u64, key: &str) {
        let value = self.rng.between(100, 9999);
        let condition = pick(&mut self.rng, &["seen", "seen", "absent", "present"]);
        let millis = pick(&mut self.rng, &[50, 300, 1000, 5000, 100_000]);
        match self.mix.writes.choose(&mut self.rng) {
            RequestKind::Delete => command!(self, "delete {store} {key}"),
            RequestKind::Conditional if self.rng.chance(0.25) => command!(self, "remove {store} {key} if {condition}"),
            RequestKind::Conditional => command!(self, "write {store} {key} {value} if {condition}"),
            RequestKind::Once => {
                let copy = self.write_with_id(key, value, millis);
                command!(self, "once {store} {copy}");
            }
            RequestKind::Expiring => command!(self, "edit {store} {key} put {value} for {millis}"),
            RequestKind::Edit => {
                let edits = self.schedule.lines().iter().filter(|line| line.starts_with("edit ")).count();
                let edits = if edits < GROWING_EDITS_MAX { &EDITS[..] } else { &EDITS[..3] };
                let edit = pick(&mut self.rng, edits);
                let operand = if matches!(edit, "keep" | "remove") { String::new() } else { format!(" {value}") };
                let rest = [String::new(), format!(" if {condition}"), format!(" for {millis}"), " for ever".into()];
                command!(self, "edit {store} {key} {edit}{operand}{}", pick(&mut self.rng, &rest));
            }
            RequestKind::Clear => {
                let (first, end) = (pick(&mut self.rng, &["a", key]), pick(&mut self.rng, &["*", "u"]));
                command!(self, "clear {store} {first} {end}");
            }
            RequestKind::Program => command!(self, "txn {store} run {}", self.changes()),
            _ => command!(self, "set {store} {key} {value}"),
        }
    }

    /// Returns the arguments for a new write with an id, or for a duplicate of an earlier one.
    fn write_with_id(&mut self, key: &str, value: u64, millis: u64) -> String {
        let writes = self.schedule.lines().iter().filter_map(|line| line.strip_prefix("once ")?.split_once(' '));
        if let Some((_, copy)) = any(&mut self.rng, &writes.collect::<Vec<_>>()).filter(|_| self.rng.chance(0.5)) {
            return copy.into();
        }
        match self.rng.below(6) {
            0 => format!("{key} remove as id{value}"),
            1 => format!("{key} {value} as id{value} if absent"),
            2 if self.mix.writes.has(RequestKind::Expiring) => format!("{key} {value} as id{value} for {millis}"),
            _ => format!("{key} {value} as id{value}"),
        }
    }

    /// Issues, as Prophet would, a change that is valid for the current role of the replica on `store`.
    pub(super) fn change(&mut self, store: u64) {
        let key = self.key();
        let leader = self.leader(key);
        let Some(route) = self.cluster().route(leader, key.as_bytes()) else { return };
        let changes = match route.shard.peers.iter().find(|peer| peer.store.0 == store).map(|peer| peer.role) {
            None => &["add"][..],
            Some(PeerRole::Learner) => &["promote", "promote", "remove"],
            Some(PeerRole::Voter) => &["lead", "remove"],
        };
        command!(self, "change {leader} {key} {} {store}", pick(&mut self.rng, changes));
    }

    pub(super) fn split(&mut self) {
        let key = if self.rng.chance(0.7) { self.key() } else { pick(&mut self.rng, &["e", "p"]) };
        let leader = self.leader(key);
        command!(self, "split {leader} {key}");
        // The split takes several round trips, and requests come between them.
        for _ in 0..self.rng.below(4) {
            command!(self, "deliver {}", self.rng.between(1, 3));
            self.moves(1);
        }
    }
}
