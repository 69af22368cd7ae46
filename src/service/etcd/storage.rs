//! The shards, as the etcd layer uses them. Its rows pass no check of a user, and do not count as requests of clients.

use std::ops::Range;

use bytes::Bytes;
use futures_util::FutureExt;
use matrixkv_etcd::{Pending, RowPage, Space, Storage};

use super::{error::layer_error, faults, host::NodeHost};
use crate::{
    budget::PAGE_BYTES_MAX,
    env::Env,
    error::Error,
    router::{Origin, Scanned},
    types::KeyRange,
    wire::{Edit, Program, Ran, ScanDetail},
};

impl<E: Env> Storage for NodeHost<E> {
    fn get(&self, key: Bytes) -> Pending<'_, Option<Bytes>> {
        faults::read::<E, _>(self.router.get(key).map(|value| value.map_err(layer_error)).boxed())
    }

    fn scan(&self, range: KeyRange, detail: ScanDetail, rows_max: usize, bytes_max: usize) -> Pending<'_, RowPage> {
        let rows = |page: Result<Scanned, Error>| page.map(|page| (page.rows, page.next)).map_err(layer_error);
        faults::read::<E, _>(
            self.router.scan_for(Origin::default(), range, rows_max, bytes_max, detail).map(rows).boxed(),
        )
    }

    fn size(&self, range: KeyRange) -> Pending<'_, u64> {
        self.router.size(range).map(|bytes| bytes.map_err(layer_error)).boxed()
    }

    fn count(&self, range: KeyRange) -> Pending<'_, u64> {
        let counted =
            self.router.scan_for(Origin::default(), range, usize::MAX, PAGE_BYTES_MAX as usize, ScanDetail::Count);
        counted.map(|counted| counted.map(|counted| counted.count).map_err(layer_error)).boxed()
    }

    fn transact(&self, program: Program, space: Space) -> Pending<'_, Ran> {
        faults::write::<E, _>(self, move |host| {
            host.front.transact_for_layer(program, space).map(|ran| ran.map_err(layer_error)).boxed()
        })
    }

    fn by_shard(&self, rows: &[(Bytes, Edit)]) -> Vec<Range<usize>> {
        self.router.by_shard(rows)
    }
}
