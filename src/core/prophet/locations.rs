//! Store locations. A store's location is its list of values for the location labels, with the most significant label
//! first.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    config::{ClusterSettings, has_zone},
    types::StoreId,
    wire::{StoreInfo, StoreState},
};

/// Returns the store's value for each location label, or `None` for a label that it lacks.
pub(super) fn location<'a>(
    labels: &'a [String],
    store: Option<&'a StoreInfo>,
) -> impl Iterator<Item = Option<&'a str>> {
    let values = store.map(|store| &store.labels[..]).unwrap_or_default();
    labels.iter().map(move |name| values.iter().find(|(label, _)| label == name).map(|(_, value)| value.as_str()))
}

/// Counts the distinct locations of the Up stores. Element `n` of the result considers only the first `n` location
/// labels.
pub(super) fn count_locations_by_depth(
    settings: &ClusterSettings,
    stores: &BTreeMap<StoreId, StoreInfo>,
) -> Vec<usize> {
    let up = || stores.values().filter(|store| store.state == StoreState::Up);
    let labels = settings.placement_labels(up().all(|store| has_zone(&store.labels)));
    let by = |first: usize| up().map(move |store| location(&labels[..first], Some(store)).collect::<Vec<_>>());
    (0..=labels.len()).map(|first| by(first).collect::<BTreeSet<_>>().len()).collect()
}
