//! The rows of the etcd layer in a file for `ctl load`, such as the output of `inspect --rows`.

use std::collections::BTreeMap;

use super::{keyspaces::Keyspace, pairs::Pairs};
use crate::etcd_layer::rows::{Head, RESERVATION, RESERVED, Rows};

/// Removes the rows of the etcd layer from `pairs`, if their cluster had reserved the range. As plain keys they would
/// reserve the range halfway through the load, or be shown to clients. Gives the keyspaces that may have had keys.
pub fn take_keyspaces(pairs: &mut Pairs) -> Vec<String> {
    if pairs.get(RESERVED).is_none_or(|entry| entry.value != RESERVATION) {
        return Vec::new();
    }
    let rows = pairs.split_off(RESERVED);
    let mut is_unused = BTreeMap::new();
    for name in rows.keys().filter_map(|key| Rows::name_in(key)) {
        // A read or a probe leaves a head. Without that row, nothing shows that the keyspace was empty.
        let head = || Head::read(Some(&rows.get(&Rows::of(name).head()[..])?.value.clone().into())).ok();
        is_unused.entry(name).or_insert_with(|| head().is_some_and(|head| head.is_unused()));
    }
    is_unused.into_iter().filter(|(_, is_unused)| !is_unused).map(|(name, _)| Keyspace::title_of(name).into()).collect()
}
