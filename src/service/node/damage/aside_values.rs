//! Finds long values in the [files that were set aside](crate::node::data::damaged_files). A node whose files cannot be opened
//! gives them up without asking, so they may have the last sound copy of a value. A node with a damaged page searches
//! its own file in the same way, since that page may be the one that points to the value.
//!
//! A search reads the whole files, which may take longer than a peer waits. So it runs apart for all values that were
//! asked for, and the peer's next try gets the result.

use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;

use crate::{
    config::Config,
    engine::{ValueId, ValueSearch},
    env::{Disk, Env, File},
    log,
    node::data::{damaged_files::DamagedFiles, folder::STORE_FILE},
    shard::head_of,
};

/// Values whose search is remembered.
const VALUES_MAX: usize = 65_536;
/// Bytes that are read at once.
const PIECE_BYTES: u64 = 1 << 20;

/// A file, and the bytes in it that follow the head of a [`ValueId`].
type Location = (PathBuf, Range<u64>);

/// The answer to a question for a value.
pub(super) enum Lookup {
    Found(Bytes),
    Missing,
    /// The files may have it.
    Undecided,
}

#[derive(Default)]
struct State {
    /// Values that the next search looks for.
    wanted: Vec<ValueId>,
    /// All values that were asked for: `None` until their search has ended, and then where they were found.
    results: BTreeMap<ValueId, Option<Option<Location>>>,
    is_searching: bool,
}

/// The searches of a node. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct AsideValues(Arc<Mutex<State>>);

impl AsideValues {
    /// Gives the result of the search for a value in the files that were set aside, or begins that search.
    pub async fn look_up<E: Env>(&self, env: &E, config: &Config, id: ValueId) -> Lookup {
        let Ok(paths) = DamagedFiles::new(env, config).values_aside() else { return Lookup::Undecided };
        self.look_up_in(env, paths, id).await
    }

    /// The same for the file that is in use.
    pub async fn look_up_own<E: Env>(&self, env: &E, config: &Config, id: ValueId) -> Lookup {
        let path = config.dir_data.join(STORE_FILE).with_extension("values");
        let lookup = self.look_up_in(env, vec![path], id.clone()).await;
        if let Lookup::Found(_) = lookup {
            // The value may have moved since the search. Then the peer refuses these bytes, and asks again.
            self.state().results.remove(&id);
        }
        lookup
    }

    async fn look_up_in<E: Env>(&self, env: &E, paths: Vec<PathBuf>, id: ValueId) -> Lookup {
        if paths.is_empty() {
            return Lookup::Missing;
        }
        let known = self.state().results.get(&id).cloned();
        match known {
            Some(Some(Some((path, range)))) => {
                let disk = env.disk().clone();
                let mut value = vec![0; (range.end - range.start) as usize];
                let read = move || disk.open(&path)?.read_at(range.start, &mut value).map(|()| value);
                env.disk()
                    .offload_read(read)
                    .await
                    .map_or(Lookup::Undecided, |value| Lookup::Found([&id.head[..], &value].concat().into()))
            }
            Some(Some(None)) => Lookup::Missing,
            Some(None) => Lookup::Undecided,
            None => {
                if self.want(id) {
                    env.spawn("search files that were set aside", self.clone().search_all(env.clone(), paths));
                }
                Lookup::Undecided
            }
        }
    }

    /// Queues a value. Says whether the caller has to start the search.
    fn want(&self, id: ValueId) -> bool {
        let mut state = self.state();
        if state.results.len() == VALUES_MAX {
            state.results.retain(|_, result| result.is_none());
        }
        if state.results.len() < VALUES_MAX && state.results.insert(id.clone(), None).is_none() {
            state.wanted.push(id);
        }
        !std::mem::replace(&mut state.is_searching, true)
    }

    async fn search_all<E: Env>(self, env: E, paths: Vec<PathBuf>) {
        while let Some(wanted) = self.take_wanted() {
            let found = search(env.disk(), &paths, ValueSearch::new(wanted.clone(), head_of)).await;
            if let Err(error) = &found {
                log::warn!(%error, "the files that were set aside cannot be searched for damaged values");
            }
            let mut state = self.state();
            for id in wanted {
                match &found {
                    Ok(found) => state.results.insert(id.clone(), Some(found.get(&id).cloned())),
                    // The peer's next try searches again.
                    Err(_) => state.results.remove(&id),
                };
            }
        }
    }

    fn take_wanted(&self) -> Option<Vec<ValueId>> {
        let mut state = self.state();
        state.is_searching = !state.wanted.is_empty();
        state.is_searching.then(|| std::mem::take(&mut state.wanted))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no holder panics")
    }
}

async fn search<D: Disk>(disk: &D, paths: &[PathBuf], wanted: ValueSearch) -> io::Result<BTreeMap<ValueId, Location>> {
    let (wanted, mut found) = (Arc::new(wanted), BTreeMap::new());
    for path in paths {
        let file = Arc::new(disk.open(path)?);
        for start in (0..file.len()?).step_by(PIECE_BYTES as usize) {
            let (file, wanted) = (file.clone(), wanted.clone());
            let in_piece = disk.offload(move || wanted.find(&*file, start..start + PIECE_BYTES)).await?;
            found.extend(in_piece.into_iter().map(|(id, range)| (id, (path.clone(), range))));
        }
    }
    Ok(found)
}
