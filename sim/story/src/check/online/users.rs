//! Checks that a node never reverts to an older user list for access control, even across restarts.
//!
//! A user list has no version, so it is dated by the applied index of the member of Prophet that sent it.

use std::collections::{BTreeMap, BTreeSet};

use matrixkv::types::{TraceEvent, User};

use super::{Check, Found, Invariant, Past, Seen};

/// The user lists that Prophet has sent, and how recent each node's list is.
#[derive(Clone, Default)]
pub struct Users {
    /// By the hash of a list: the applied indexes at which it was sent.
    sent: BTreeMap<u64, BTreeSet<u64>>,
    /// By node: the lowest index at which its current list may have been sent.
    known: BTreeMap<usize, u64>,
}

impl Check for Users {
    fn on_event(&mut self, Seen { node, event, model, .. }: Seen) -> Found {
        match *event {
            TraceEvent::UserListSent { applied, hash, .. } => drop(self.sent.entry(hash).or_default().insert(applied)),
            // The node's data directory has a list that was sent before the trace began.
            TraceEvent::UserListApplied { hash }
                if model.intents.past != Past::Known && !self.known.contains_key(&node) =>
            {
                self.sent.entry(hash).or_default().insert(0);
                self.known.insert(node, 0);
            }
            TraceEvent::UserListApplied { hash } => return self.learn(node, hash),
            _ => {}
        }
        None
    }

    fn lost_data_dir(&mut self, node: usize) {
        self.known.remove(&node);
    }
}

impl Users {
    fn learn(&mut self, node: usize, hash: u64) -> Found {
        let indexes = self.sent.entry(hash).or_default();
        // If the cluster version predates users, a node knows that the list is empty without a request to Prophet.
        indexes.extend((hash == User::hash_all(&[])).then_some(0));
        let before = self.known.remove(&node).unwrap_or(0);
        if let Some(index) = indexes.range(before..).next() {
            self.known.insert(node, *index);
            return None;
        }
        let list =
            indexes.last().map_or("a list that was never sent".into(), |index| format!("those of index {index}"));
        let message = format!("node{node} knew the users of Prophet's index {before}, and goes back to {list}");
        Some((Invariant::Access, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::online::tests::Rig;

    fn learns(users: &mut Rig<Users>, term: u64, applied: u64, hash: u64) -> Found {
        users.on_event(0, &TraceEvent::UserListSent { term, applied, hash });
        users.on_event(1, &TraceEvent::UserListApplied { hash })
    }

    #[test]
    fn a_list_may_be_decided_again_but_a_node_does_not_go_back_to_it() {
        let mut users = Rig::<Users>::default();
        for (applied, hash) in [(10, 1), (20, 2), (30, 1)] {
            assert_eq!(learns(&mut users, 6, applied, hash), None);
        }
        assert!(learns(&mut users, 7, 25, 2).is_some(), "a new leader has not applied its log");
        assert_eq!(learns(&mut users, 7, 40, 3), None);
        assert!(
            users.on_event(1, &TraceEvent::UserListApplied { hash: User::hash_all(&[]) }).is_some(),
            "a restart forgets them"
        );
    }
}
