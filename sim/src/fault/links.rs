//! Links that lose, delay, duplicate or reorder messages. Where faults overlap, each property takes its worst value.

use std::time::Duration;

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

use super::{
    Breakable, Drawn, FaultType, Injected, Site, draw_pair,
    network::{Direction, check_pair},
    pick, skip, variant,
};
use crate::{
    env::Policy,
    knobs::{Knobs, Links},
    span,
};

/// The way in which links degrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::VariantArray)]
#[serde(rename_all = "kebab-case")]
pub enum Degradation {
    /// Messages are lost.
    Loss,
    /// They take long.
    Delay,
    /// They arrive twice.
    Duplicate,
    /// They overtake each other.
    Reorder,
}

impl Degradation {
    fn draw(self, base: Links, rng: &mut Rng) -> Links {
        let percent = |rng: &mut Rng, low, high| rng.between(low, high) as f64 / 100.0;
        match self {
            Degradation::Loss => Links { loss: percent(rng, 2, 30), ..base },
            Degradation::Duplicate => Links { duplicate: percent(rng, 5, 40), ..base },
            Degradation::Reorder => {
                Links { late: percent(rng, 5, 40), late_by: Duration::from_millis(rng.between(5, 1000)), ..base }
            }
            Degradation::Delay => {
                let low = Duration::from_millis(rng.between(5, 100));
                Links { latency: (low, low * rng.between(1, 4) as u32), ..base }
            }
        }
    }
}

/// Degrades all links.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BadLinks {
    /// How they get worse. The fault is counted under this name.
    pub kind: Degradation,
    /// How messages travel meanwhile.
    pub links: Links,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for BadLinks {
    const NAMES: &'static [&'static str] = &["loss", "delay", "duplicate", "reorder"];

    fn name(&self) -> &'static str {
        Self::NAMES[self.kind as usize]
    }

    fn draw(name: &str, Drawn { lasts, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let kind: Degradation = variant(Self::NAMES, name);
        BadLinks { kind, links: kind.draw(knobs.links, rng), lasts }
    }

    fn words(&self) -> String {
        format!("all links: {}", self.links)
    }

    fn check(&self, _: &Knobs) -> Result<(), String> {
        check_links(&self.links)
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        site.degrade(None, self.links, self.lasts, &self.words()).await
    }
}

/// Degrades one link, in one direction.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BadLink {
    /// The sender whose messages suffer.
    pub from: usize,
    /// The receiver.
    pub to: usize,
    /// How they travel meanwhile.
    pub links: Links,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for BadLink {
    const NAMES: &'static [&'static str] = &["bad-link"];

    fn draw(_: &str, Drawn { lasts, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let links = pick(rng, <Degradation as strum::VariantArray>::VARIANTS).draw(knobs.links, rng);
        let (from, to) = draw_pair(knobs, rng);
        BadLink { from, to, links, lasts }
    }

    fn words(&self) -> String {
        format!("from node{} to node{}: {}", self.from, self.to, self.links)
    }

    fn check(&self, _: &Knobs) -> Result<(), String> {
        check_pair(self.from, self.to).and_then(|()| check_links(&self.links))
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        site.degrade(Some((self.from, self.to)), self.links, self.lasts, &format!("the link {}", self.words())).await
    }
}

impl<C: Breakable> Site<C> {
    /// Degrades one direction of a link, or all links if `only` is `None`.
    async fn degrade(&self, only: Option<Direction>, links: Links, lasts: Duration, what: &str) -> Injected {
        self.cluster.can_have(&links).ok_or(skip::LINKS)?;
        self.report(lasts, what);
        self.network.lock().links.insert(self.number, (only, links));
        self.apply_links();
        self.cluster.sleep(lasts).await;
        self.network.lock().links.remove(&self.number);
        self.apply_links();
        Ok(())
    }

    fn apply_links(&self) {
        let state = self.network.lock();
        let worst_of = |direction: Option<Direction>| {
            let faults = state.links.values().filter(|(only, _)| only.is_none() || *only == direction);
            faults.fold(self.cluster.knobs().links, |worst, (_, links)| worst.worse_of(*links))
        };
        let single = state.links.values().filter_map(|(only, _)| Some(((*only)?, worst_of(*only))));
        self.cluster.set_links(worst_of(None), single.collect());
    }
}

impl Links {
    fn worse_of(self, other: Links) -> Links {
        Links {
            latency: (self.latency.0.max(other.latency.0), self.latency.1.max(other.latency.1)),
            loss: self.loss.max(other.loss),
            duplicate: self.duplicate.max(other.duplicate),
            late: self.late.max(other.late),
            late_by: self.late_by.max(other.late_by),
        }
    }

    /// Converts these settings to a policy of the simulated network.
    pub fn policy(self) -> Policy {
        let Links { latency, loss, duplicate, late, late_by } = self;
        Policy { latency, loss, duplicate, late, late_by }
    }
}

/// Checks that all probabilities are between 0 and 1.
pub(crate) fn check_links(links: &Links) -> Result<(), String> {
    let chances = [("loss", links.loss), ("duplicate", links.duplicate), ("late", links.late)];
    match chances.iter().find(|(_, chance)| !(0.0..=1.0).contains(chance)) {
        Some((name, chance)) => Err(format!("{name}: {chance}, must be 0 to 1")),
        None => Ok(()),
    }
}
