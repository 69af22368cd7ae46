//! Places: where a store stands, by its values of the location labels. The first label counts most.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    config::{ClusterSettings, has_zone},
    types::StoreId,
    wire::{StoreInfo, StoreState},
};

/// The store's value of each location label; `None` where it has none.
pub(super) fn place<'a>(labels: &'a [String], store: Option<&'a StoreInfo>) -> impl Iterator<Item = Option<&'a str>> {
    let values = store.map(|store| &store.labels[..]).unwrap_or_default();
    labels.iter().map(move |name| values.iter().find(|(label, _)| label == name).map(|(_, value)| value.as_str()))
}

/// The number of places that stores in use have: by no label, by the first label, by the first two, and so on.
pub(super) fn count(settings: &ClusterSettings, stores: &BTreeMap<StoreId, StoreInfo>) -> Vec<usize> {
    let up = || stores.values().filter(|store| store.state == StoreState::Up);
    let labels = settings.placement_labels(up().all(|store| has_zone(&store.labels)));
    let by = |first: usize| up().map(move |store| place(&labels[..first], Some(store)).collect::<Vec<_>>());
    (0..=labels.len()).map(|first| by(first).collect::<BTreeSet<_>>().len()).collect()
}
