//! A seeded search. Nodes restart and get other folders, while messages are lost, late and repeated.
//!
//! The checks never compare versions. Each promise of a folder has a number of its own, and a node that takes a message
//! has *seen* all promises of its sender.

use std::collections::{BTreeMap, BTreeSet};

use matrixkv::{
    fencing::{SavedFencingState, append_version},
    planted::{Bug, CAN_PLANT_BUGS, plant},
    types::Rng,
};

use super::*;

const SEEDS: u64 = 300;
/// The nodes that all folders know. One more joins only a drill.
const MEMBERS: u64 = 3;
const STRANGER: u64 = MEMBERS + 1;

type Promises = BTreeSet<u64>;
type Verdict = Result<(), String>;

#[derive(Clone, Default)]
struct Folder {
    versions: Vec<DataDirVersion>,
    saved: SavedFencingState,
    gone: BTreeSet<u64>,
    promises: Promises,
    /// As of the last save.
    seen: BTreeMap<u64, Promises>,
    is_copy: bool,
}

impl Folder {
    fn version(&self) -> DataDirVersion {
        let incarnation = self.versions.last().map_or(Incarnation::NONE, |last| last.incarnation);
        DataDirVersion { incarnation, batch_count: self.promises.len() as u64 }
    }
}

struct Run {
    admission: Fencing,
    seen: BTreeMap<u64, Promises>,
}

#[derive(Clone)]
struct Envelope {
    from: Caller,
    promises: Promises,
    is_from_copy: bool,
    to: (u64, Incarnation),
    body: Body,
}

struct World {
    rng: Rng,
    now: Instant,
    folders: BTreeMap<u64, Folder>,
    /// Folders that are not in use, each with its node.
    shelf: Vec<(u64, Folder)>,
    runs: BTreeMap<u64, Run>,
    network: Vec<Envelope>,
    /// Whether an original has met a copy against which it knew nothing. Originals may exit from then on.
    is_fooled: bool,
}

impl World {
    fn new(seed: u64) -> World {
        let folders = (1..=MEMBERS).map(|id| (id, Folder::default())).collect();
        World {
            rng: Rng::new(seed),
            now: Instant::default(),
            folders,
            shelf: Vec::new(),
            runs: BTreeMap::new(),
            network: Vec::new(),
            is_fooled: false,
        }
    }

    fn ids(&self) -> Vec<u64> {
        self.folders.keys().copied().collect()
    }

    fn start(&mut self, id: u64) {
        let disk = self.folders.get_mut(&id).unwrap();
        let last = disk.version();
        if self.runs.contains_key(&id) || FenceReason::from_saved(&disk.saved, last.incarnation).is_some() {
            return;
        }
        append_version(
            &mut disk.versions,
            DataDirVersion { incarnation: last.incarnation.next(self.rng.nonzero_id()), ..last },
        );
        disk.promises.insert(self.rng.nonzero_id());
        let admission = Fencing::new(folder(id, &disk.versions), &disk.saved, None);
        self.runs.insert(id, Run { admission, seen: disk.seen.clone() });
        self.broadcast(id, request(Request::GetDataDirVersion));
    }

    fn save(&mut self, id: u64) {
        if let Some((run, disk)) = self.runs.get(&id).zip(self.folders.get_mut(&id)) {
            disk.saved = run.admission.to_saved_state();
            disk.seen = run.seen.clone();
        }
    }

    fn send(&mut self, id: u64, to: u64, body: Body) {
        if id != to && self.runs.contains_key(&id) && self.runs.contains_key(&to) {
            let disk = &self.folders[&id];
            let to = (to, self.folders[&to].version().incarnation);
            self.network.push(Envelope {
                from: caller(id, disk.version()),
                promises: disk.promises.clone(),
                is_from_copy: disk.is_copy,
                to,
                body,
            });
        }
    }

    fn broadcast(&mut self, id: u64, body: Body) {
        for to in self.ids() {
            self.send(id, to, body.clone());
        }
    }

    /// Whether node `id` has seen a promise of `other` that these lack.
    fn misses(&self, id: u64, other: u64, promises: &Promises) -> bool {
        self.runs[&id].seen.get(&other).is_some_and(|seen| !seen.is_subset(promises))
    }

    /// All promises that the run of this envelope has made by now. The envelope itself may be a late one.
    fn promises_of(&self, envelope: &Envelope) -> Promises {
        let all = self.folders.values().chain(self.shelf.iter().map(|(_, disk)| disk));
        let later = all.filter(|disk| disk.promises.is_superset(&envelope.promises));
        later.flat_map(|disk| &disk.promises).copied().collect()
    }

    /// Whether the message has passed as an ordinary one.
    fn deliver(&mut self, envelope: Envelope) -> Result<bool, String> {
        let (id, incarnation) = envelope.to;
        let from = envelope.from.node.0;
        if !self.runs.contains_key(&id) || self.folders[&id].version().incarnation != incarnation {
            return Ok(false);
        }
        let standing = SenderMembership {
            is_removed_or_lost: self.folders[&id].gone.contains(&from),
            is_known_to_cluster: from != STRANGER,
        };
        let knows_better = standing.is_removed_or_lost || self.misses(id, from, &self.promises_of(&envelope));
        let is_original = !self.folders[&id].is_copy;
        let is_deceived = is_original && envelope.is_from_copy && standing.is_known_to_cluster && !knows_better;
        let run = self.runs.get_mut(&id).unwrap();
        let judgement = receive(&mut run.admission, self.now, &envelope.from, &standing, &envelope.body);
        let has_passed = judgement.disposition == MessageDisposition::Deliver && envelope.body == alive();
        if has_passed {
            if knows_better {
                return Err(format!("node {id} listens to node {from}, which is gone or has forgotten a promise"));
            }
            self.is_fooled |= is_deceived;
            run.seen.entry(from).or_default().extend(&envelope.promises);
        }
        if let MessageDisposition::Exit(refusal) = judgement.disposition {
            self.is_fooled |= is_deceived;
            if is_original && !self.is_fooled {
                return Err(format!("node {from} ends the original of node {id}: {refusal:?}"));
            }
            self.save(id);
            self.runs.remove(&id);
        }
        for reply in judgement.replies {
            self.send(id, from, reply);
        }
        Ok(has_passed)
    }

    fn disturb(&mut self, makes_copies: bool) -> Verdict {
        for _ in 0..80 {
            self.now = self.now + self.rng.duration(Duration::ZERO, STEP * 3);
            let id = self.rng.between(1, self.folders.len() as u64);
            match self.rng.below(12) {
                0 => _ = self.runs.remove(&id),
                1..=3 => self.start(id),
                4 | 5 => self.save(id),
                6 if makes_copies => self.shelf.push((id, Folder { is_copy: true, ..self.folders[&id].clone() })),
                7 if !self.shelf.is_empty() => {
                    let at = self.rng.below(self.shelf.len() as u64) as usize;
                    self.swap(at);
                }
                _ if self.runs.contains_key(&id) => {
                    self.folders.get_mut(&id).unwrap().promises.insert(self.rng.nonzero_id());
                    self.broadcast(id, alive());
                }
                _ => {}
            }
            for _ in 0..self.rng.between(0, self.network.len() as u64) {
                let at = self.rng.below(self.network.len() as u64) as usize;
                let envelope = if self.rng.chance(0.1) { self.network[at].clone() } else { self.network.remove(at) };
                if self.rng.chance(0.9) {
                    self.deliver(envelope)?;
                }
            }
        }
        Ok(())
    }

    /// A node crashes, and gets this folder from the shelf.
    fn swap(&mut self, at: usize) {
        let (id, disk) = &mut self.shelf[at];
        self.runs.remove(id);
        std::mem::swap(self.folders.get_mut(id).unwrap(), disk);
    }

    /// All nodes run without faults. Then two of them talk unless one knows better, and a witness has ended its copy.
    fn settle(&mut self) -> Verdict {
        let mut talking = BTreeSet::new();
        for _ in 0..5 {
            self.now = self.now + STEP * 10;
            talking.clear();
            for id in self.ids() {
                self.start(id);
                self.broadcast(id, alive());
            }
            while let Some(envelope) = self.network.pop() {
                let pair = (envelope.to.0, envelope.from.node.0);
                if self.deliver(envelope)? {
                    talking.insert(pair);
                }
            }
        }
        self.ids().into_iter().for_each(|id| self.save(id));
        let objects = |id, other| {
            self.folders[&id].gone.contains(&other) || self.misses(id, other, &self.folders[&other].promises)
        };
        for &id in self.runs.keys() {
            for &other in self.runs.keys().filter(|other| **other != id) {
                if talking.contains(&(id, other)) == (objects(id, other) || objects(other, id)) {
                    return Err(format!("node {id} is wrong about listening to node {other}"));
                }
                if id != STRANGER && objects(id, other) && !objects(other, id) {
                    return Err(format!("node {other} runs on beside node {id}, which knows better"));
                }
            }
        }
        Ok(())
    }
}

fn restarts(world: &mut World) -> Verdict {
    world.disturb(false)?;
    world.settle()
}

fn old_copies(world: &mut World) -> Verdict {
    world.settle()?;
    world.disturb(true)?;
    world.settle()
}

/// Copies of all folders run elsewhere, get a new store, and may give nodes up. Then they meet the originals.
fn drill(world: &mut World) -> Verdict {
    world.settle()?;
    let mut drill = World::new(world.rng.nonzero_id());
    drill.folders = world.folders.clone();
    drill.folders.insert(STRANGER, Folder::default());
    drill.folders.values_mut().for_each(|disk| disk.is_copy = true);
    restarts(&mut drill)?;
    if world.rng.chance(0.5) {
        drill.folders.get_mut(&1).unwrap().gone = (2..=MEMBERS).collect();
    }
    world.runs.clear();
    world.settle()?;
    world.folders.extend(drill.folders.remove_entry(&STRANGER));
    world.shelf.extend(drill.folders);
    restarts(world)?;
    assert!(!world.is_fooled, "each original has heard the others since the copies were made");
    Ok(())
}

fn search(family: fn(&mut World) -> Verdict) -> Verdict {
    (0..SEEDS).try_for_each(|seed| family(&mut World::new(seed)).map_err(|why| format!("seed {seed}: {why}")))
}

#[test]
fn no_known_copy_takes_part_and_no_sound_node_exits() {
    assert_eq!([search(restarts), search(old_copies), search(drill)], [Ok(()), Ok(()), Ok(())]);
}

#[test]
fn the_search_finds_the_planted_bugs() {
    if !CAN_PLANT_BUGS {
        return crate::skipped::skipped("this build plants no bugs");
    }
    for bug in [Bug::AdmitStaleDataDir, Bug::AdmitPeerWithoutHandshake, Bug::RoundSavedVersions] {
        plant(Some(bug));
        let verdict = search(old_copies).and_then(|()| search(drill));
        plant(None);
        assert!(verdict.is_err(), "{bug:?} is not found");
    }
}
