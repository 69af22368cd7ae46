//! The record of one restore of a prefix: which revisions it may have made, and what it must leave behind.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use matrixkv::etcd_layer::proto::{Event, PUT};
use matrixkv_backup::{Mode, Preview};

/// Values with their leases.
pub type Contents = BTreeMap<Bytes, (Bytes, i64)>;

/// The contents of a prefix in the backup, before its restore, and after it.
pub struct PrefixRestore {
    pub prefix: String,
    pub mode: Mode,
    /// The prefix in the backup.
    pub saved: Contents,
    /// The prefix before the restore.
    pub before: Contents,
    /// Keys with a write whose outcome is unknown. Neither `saved` nor `before` is reliable for them.
    pub uncertain: BTreeSet<Bytes>,
    /// Keys that the rival may have written during the restore.
    pub raced: BTreeSet<Bytes>,
    pub preview: Option<Preview>,
    /// The highest revision that any client had seen when the restore began.
    pub began: i64,
    /// A read after the restore has succeeded.
    pub after: Option<Read>,
}

pub struct Read {
    pub revision: i64,
    pub contents: Contents,
    /// Whether the lease is known to have outlasted the read.
    pub has_lease: bool,
}

impl PrefixRestore {
    /// Returns whether this restore may have made `revision`. After its success it may make no more.
    pub fn explains(&self, revision: i64, events: &[Event]) -> bool {
        let is_during = self.began < revision && self.after.as_ref().is_none_or(|after| revision <= after.revision);
        is_during && events.iter().all(|event| self.may_cause(event))
    }

    fn may_cause(&self, event: &Event) -> bool {
        let Some(kv) = event.kv.as_ref().filter(|kv| kv.key.starts_with(self.prefix.as_bytes())) else { return false };
        let saved = self.saved.get(&kv.key);
        if self.uncertain.contains(&kv.key) {
            return true;
        }
        if event.kind != PUT {
            return self.mode == Mode::Rewind && saved.is_none_or(|(_, lease)| *lease != 0);
        }
        let may_replace =
            event.prev_kv.as_ref().is_none_or(|old| self.mode != Mode::AddMissing && old.value != kv.value);
        may_replace && saved == Some(&(kv.value.clone(), kv.lease))
    }

    /// Checks the counts of the dry run, and the contents after the restore.
    pub fn check(&self) -> Result<(), String> {
        let PrefixRestore { prefix, mode, saved, before, .. } = self;
        // A leased key that is still there may expire during the dry run.
        let is_certain = self.uncertain.is_empty() && before.values().all(|(_, lease)| *lease == 0);
        if let Some(preview) = self.preview.filter(|_| is_certain) {
            let absent = saved.keys().filter(|key| !before.contains_key(*key)).count() as u64;
            let equal = saved.iter().filter(|(key, contents)| before.get(*key) == Some(contents)).count() as u64;
            let extra = before.keys().filter(|key| *mode == Mode::Rewind && !saved.contains_key(*key)).count() as u64;
            let ended = preview.ended.min(saved.values().filter(|(_, lease)| *lease != 0).count() as u64);
            let different = saved.len() as u64 - absent - equal;
            let expected = Preview { missing: absent - ended, different, equal, ended, extra };
            if preview != expected {
                return Err(format!("a dry run of {mode:?} counts {preview:?} in {prefix}, not {expected:?}"));
            }
        }
        let Some(after) = &self.after else { return Ok(()) };
        for key in saved.keys().chain(before.keys()).chain(after.contents.keys()) {
            let expected = match mode {
                Mode::AddMissing => before.get(key).or(saved.get(key)),
                Mode::Overwrite => saved.get(key).or(before.get(key)),
                Mode::Rewind => saved.get(key),
            };
            let found = after.contents.get(key);
            let has_expired = found.is_none() && !after.has_lease && expected.is_some_and(|(_, lease)| *lease != 0);
            if found != expected && !has_expired && !self.uncertain.contains(key) && !self.raced.contains(key) {
                return Err(format!("after a restore with {mode:?}, {key:?} is {found:?}, and not {expected:?}"));
            }
        }
        Ok(())
    }
}
