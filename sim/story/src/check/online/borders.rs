//! A border that an administrator has made stays, until an administrator merges its shards. No border is
//! made at the primary lock of a transaction, or at a bucket of write ids.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::{
    types::{Fact, Shard},
    wire::WriteId,
};

use super::{Check, Found, Invariant, Seen, keys::is_anchor};
use crate::{
    check::{
        ClusterModel,
        register::{Fate, Register},
    },
    show,
};

/// For each key that an administrator has named: whether a shard must begin there.
#[derive(Default)]
pub struct Borders {
    pinned: BTreeMap<Vec<u8>, Register<bool>>,
    /// The highest version of a frozen shard at each key. Its other replicas report it later.
    judged: BTreeMap<Vec<u8>, u64>,
}

/// An administrator's command on a border, whose outcome is open.
pub struct BorderCommand {
    key: Vec<u8>,
    number: usize,
}

impl Check for Borders {
    fn fact(&mut self, Seen { node, fact, .. }: Seen) -> Found {
        if let Fact::Split { right, .. } = fact
            && (is_anchor(&right.range.start) || WriteId::is_bucket(&right.range.start))
        {
            return Some((Invariant::Ranges, format!("node{node} splits at a private row: {}", show::shard(right))));
        }
        let Fact::Frozen { replica, shard } = fact else { return None };
        let judged = self.judged.entry(shard.range.start.clone()).or_default();
        let is_new = *judged < shard.epoch.version;
        *judged = shard.epoch.version.max(*judged);
        // A shard that has lost all its replicas does not know who made it.
        (is_new && shard.epoch.losses() == 0 && !self.may_be(&shard.range.start, false)).then(|| {
            let shard = show::shard(shard);
            (Invariant::Ranges, format!("{replica} on node{node} is frozen at an administrator's border: {shard}"))
        })
    }
}

impl Borders {
    /// An administrator is about to ask for a split at `key`.
    pub fn may_split(&mut self, key: &str, now: Duration) -> BorderCommand {
        self.begin(key.as_bytes(), true, now)
    }

    /// An administrator is about to ask for a merge of the shard that begins at `key`.
    pub fn may_merge(&mut self, key: &str, now: Duration) -> BorderCommand {
        self.begin(key.as_bytes(), false, now)
    }

    /// Whether a shard must begin at `key`, by the commands of administrators.
    pub fn is_pinned(&self, key: &str) -> bool {
        !self.may_be(key.as_bytes(), false)
    }

    /// An idle shard without any row that has a left neighbour, and whose border no administrator has asked for.
    pub fn needless_shard(&self, model: &ClusterModel, is_idle: impl Fn(&Shard) -> bool) -> Option<Shard> {
        let is_free = |start: &[u8]| !start.is_empty() && !self.may_be(start, true);
        let mut shards = model.shards.iter();
        shards.find(|shard| is_idle(shard) && is_free(&shard.range.start) && model.rows.is_empty(&shard.range)).cloned()
    }

    fn begin(&mut self, key: &[u8], is_split: bool, now: Duration) -> BorderCommand {
        let register = self.pinned.entry(key.to_vec()).or_insert_with(|| Register::new(false));
        BorderCommand { key: key.to_vec(), number: register.begin(is_split, now) }
    }

    /// The command is acknowledged.
    pub fn done(&mut self, BorderCommand { key, number }: BorderCommand, now: Duration) {
        self.pinned.get_mut(&key).expect("the command has begun").end(number, Fate::Done(now));
    }

    /// Whether the last command on `key` may have been a split, or a merge.
    fn may_be(&self, key: &[u8], is_pinned: bool) -> bool {
        let possible = |register: &Register<bool>| register.since(Duration::MAX).any(|pinned| *pinned == is_pinned);
        self.pinned.get(key).map_or(!is_pinned, possible)
    }
}

#[cfg(test)]
mod tests {
    use matrixkv::types::{Epoch, KeyRange, ReplicaId, ShardId};

    use super::*;
    use crate::check::online::tests::Rig;

    #[test]
    fn only_an_administrator_removes_an_administrators_border() {
        let frozen = |version| {
            let (range, epoch) = (KeyRange { start: b"m".into(), end: Vec::new() }, Epoch { conf_ver: 1, version });
            Fact::Frozen { replica: ReplicaId(1), shard: Shard { id: ShardId(version), range, epoch, peers: vec![] } }
        };
        let (mut borders, at) = (Rig::<Borders>::default(), Duration::from_secs);
        let split = borders.check.begin(b"m", true, at(1));
        assert_eq!(borders.fact(0, &frozen(2)), None, "the split may not have happened");
        borders.check.done(split, at(2));
        assert_eq!(borders.fact(1, &frozen(2)), None, "a late report");
        assert!(borders.fact(0, &frozen(4)).is_some());
        borders.check.begin(b"m", false, at(3));
        assert_eq!(borders.fact(0, &frozen(6)), None);
    }
}
