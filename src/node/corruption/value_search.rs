//! Searches [quarantined files](crate::data::corruption_files) for large values. These files may hold the last intact
//! copy of a value, because a node that cannot open its files quarantines them without consulting its peers. A node
//! with a corrupt page also searches its live value log, because that page may hold the pointer to the value.
//!
//! A search reads the whole files, which may exceed the timeout of the peer that requested the value. So it runs in the
//! background for all requested values together, and the peer gets the result when it retries.

use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use matrixkv_base::{config::Config, log};
use matrixkv_core::{
    engine::{RowKeyAndHash, ValueSearch},
    shard::row_header_bytes,
};
use matrixkv_env::{BlockingPool, File, Platform};

use crate::data::{corruption_files::MarkerAndQuarantineFiles, data_dir::STORE_FILE};

/// The maximum number of values whose search state is remembered.
const REMEMBERED_SEARCHES_MAX: usize = 65_536;
/// The number of bytes that a search reads at a time.
const SEARCH_CHUNK_BYTES: u64 = 1 << 20;

/// Where a value was found: the value log file, and the value's byte range in it. The range excludes the row header
/// that the [`RowKeyAndHash`] already holds.
type ValueLogLocation = (PathBuf, Range<u64>);

/// The result of looking up a value in a value log.
pub(super) enum ValueLookup {
    Found(Bytes),
    Missing,
    /// The search has not finished or has failed, so the files may still hold the value.
    Inconclusive,
}

#[derive(Default)]
struct ValueLogSearchState {
    /// The values that the next search will look for.
    pending_value_ids: Vec<RowKeyAndHash>,
    /// The state of every requested value: `None` until its search has finished, and then its location if it was found.
    search_results: BTreeMap<RowKeyAndHash, Option<Option<ValueLogLocation>>>,
    is_searching: bool,
}

/// Searches value logs for values by their hash, and caches the results. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct ValueLogSearcher(Arc<Mutex<ValueLogSearchState>>);

impl ValueLogSearcher {
    /// Looks up a value in the quarantined files. Returns the result of an earlier search, or starts a search and
    /// returns [`ValueLookup::Inconclusive`].
    pub async fn look_up_in_quarantined_logs(&self, env: &Platform, config: &Config, id: RowKeyAndHash) -> ValueLookup {
        let Ok(paths) = MarkerAndQuarantineFiles::new(env, config).quarantined_value_logs() else {
            return ValueLookup::Inconclusive;
        };
        self.look_up_in_files(env, paths, id).await
    }

    /// Looks up a value in the live value log. Returns the result of an earlier search, or starts a search and returns
    /// [`ValueLookup::Inconclusive`].
    pub async fn look_up_in_live_log(&self, env: &Platform, config: &Config, id: RowKeyAndHash) -> ValueLookup {
        let path = config.dir_data.join(STORE_FILE).with_extension("values");
        let lookup = self.look_up_in_files(env, vec![path], id.clone()).await;
        if let ValueLookup::Found(_) = lookup {
            // Forget the location of the value, because the value may have moved since the search. If it has, the
            // requesting peer rejects the bytes and retries, which must start a new search.
            self.state().search_results.remove(&id);
        }
        lookup
    }

    async fn look_up_in_files(&self, env: &Platform, paths: Vec<PathBuf>, id: RowKeyAndHash) -> ValueLookup {
        if paths.is_empty() {
            return ValueLookup::Missing;
        }
        let known = self.state().search_results.get(&id).cloned();
        match known {
            Some(Some(Some((path, range)))) => {
                let disk = env.shared_disk();
                let mut value = vec![0; (range.end - range.start) as usize];
                let read = move || disk.open(&path)?.read_at(range.start, &mut value).map(|()| value);
                env.offload_to(BlockingPool::Reads, read).await.map_or(ValueLookup::Inconclusive, |value| {
                    ValueLookup::Found([&id.current_row_header[..], &value].concat().into())
                })
            }
            Some(Some(None)) => ValueLookup::Missing,
            Some(None) => ValueLookup::Inconclusive,
            None => {
                if self.enqueue(id) {
                    env.spawn(
                        "search files that were set aside",
                        self.clone().search_for_pending_values(env.clone(), paths),
                    );
                }
                ValueLookup::Inconclusive
            }
        }
    }

    /// Queues the value `id` to be looked for in the next scan of the value log. Returns whether the caller must start
    /// the task that runs these scans, because it is not running yet.
    fn enqueue(&self, id: RowKeyAndHash) -> bool {
        let mut state = self.state();
        if state.search_results.len() == REMEMBERED_SEARCHES_MAX {
            state.search_results.retain(|_, result| result.is_none());
        }
        if state.search_results.len() < REMEMBERED_SEARCHES_MAX
            && state.search_results.insert(id.clone(), None).is_none()
        {
            state.pending_value_ids.push(id);
        }
        !std::mem::replace(&mut state.is_searching, true)
    }

    async fn search_for_pending_values(self, env: Platform, paths: Vec<PathBuf>) {
        while let Some(wanted) = self.take_pending_value_ids() {
            let found = search_value_logs(&env, &paths, ValueSearch::new(wanted.clone(), row_header_bytes)).await;
            if let Err(error) = &found {
                log::warn!(%error, "failed to search a value log for copies of damaged values");
            }
            let mut state = self.state();
            for id in wanted {
                match &found {
                    Ok(found) => state.search_results.insert(id.clone(), Some(found.get(&id).cloned())),
                    // The search failed. Forget that this value was requested, so that the next request for it starts a
                    // new search.
                    Err(_) => state.search_results.remove(&id),
                };
            }
        }
    }

    fn take_pending_value_ids(&self) -> Option<Vec<RowKeyAndHash>> {
        let mut state = self.state();
        state.is_searching = !state.pending_value_ids.is_empty();
        state.is_searching.then(|| std::mem::take(&mut state.pending_value_ids))
    }

    fn state(&self) -> MutexGuard<'_, ValueLogSearchState> {
        self.0.lock().expect("lock poisoned")
    }
}

async fn search_value_logs(
    env: &Platform,
    paths: &[PathBuf],
    wanted: ValueSearch,
) -> io::Result<BTreeMap<RowKeyAndHash, ValueLogLocation>> {
    let wanted = Arc::new(wanted);
    let mut found = BTreeMap::new();
    for path in paths {
        let file = Arc::<dyn File>::from(env.disk().open(path)?);
        for start in (0..file.len()?).step_by(SEARCH_CHUNK_BYTES as usize) {
            let file = file.clone();
            let wanted = wanted.clone();
            let in_chunk = env.offload(move || wanted.find(&*file, start..start + SEARCH_CHUNK_BYTES)).await?;
            found.extend(in_chunk.into_iter().map(|(id, range)| (id, (path.clone(), range))));
        }
    }
    Ok(found)
}
