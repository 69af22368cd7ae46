//! Implements the etcd layer's [`Storage`] trait on the node's router. These accesses bypass permission checks, and do
//! not count as client requests.

use std::{ops::Range, sync::Mutex};

use bytes::Bytes;
use futures_util::{FutureExt, TryFutureExt};
use matrixkv_etcd::{Pending, Queue, Recency, Recent, RowPage, Scan, Space, Storage};

use super::{error::layer_error, faults, host::NodeHost};
use crate::{
    budget::PAGE_BYTES_MAX,
    env::Env,
    error::Error,
    mutex::lock,
    router::{Origin, Scanned, found, join_pages},
    types::{KeyRange, Order},
    wire::{Answer, Edit, Op, Program, Ran, ScanDetail},
};

fn origin(queue: Queue) -> Origin {
    match queue {
        Queue::None => Origin::URGENT,
        Queue::Node => Origin::default(),
        // Small numbers do not collide with the origins of other clients, because those are hashes.
        Queue::Clients(number) => Origin(number + 1),
    }
}

impl<E: Env> Storage for NodeHost<E> {
    fn get(&self, key: Bytes) -> Pending<'_, Option<Bytes>> {
        faults::read::<E, _>(self.router.get(key).map(|value| value.map_err(layer_error)).boxed())
    }

    fn scan(&self, Scan { range, detail, rows_max, bytes_max, queue }: Scan) -> Pending<'_, RowPage> {
        let rows = |page: Result<Scanned, Error>| page.map(|page| (page.rows, page.next)).map_err(layer_error);
        faults::read::<E, _>(self.router.scan_for(origin(queue), range, rows_max, bytes_max, detail).map(rows).boxed())
    }

    fn get_recent(&self, key: Bytes, recency: Recency) -> Pending<'_, Recent<Option<Bytes>>> {
        let get = async move {
            let Recent { rows, as_of } = self.router.send_recent(Origin::default(), Op::get(key), recency).await?;
            Ok(Recent { rows: found(rows)?.map(|found| found.value), as_of })
        };
        faults::read::<E, _>(get.map_err(layer_error).boxed())
    }

    fn scan_recent(&self, scan: Scan, recency: Recency) -> Pending<'_, Recent<RowPage>> {
        let Scan { range, detail, rows_max, bytes_max, queue } = scan;
        let scan = async move {
            // A scan across several shards is only as fresh as its stalest shard.
            let oldest = &Mutex::new(None);
            let page = move |range, rows_max, bytes_max| async move {
                let op = Op::Scan { range, rows_max, bytes_max, detail, order: Order::Ascending, is_part: false };
                let Recent { rows, as_of } = self.router.send_recent(origin(queue), op, recency).await?;
                let Answer::Rows { rows, next } = rows else { return Err(Error::unexpected_reply("a scan")) };
                let mut oldest = lock(oldest);
                *oldest = oldest.take().into_iter().chain(as_of).min();
                Ok((rows, next))
            };
            let Scanned { rows, next, .. } =
                join_pages(vec![range], Order::Ascending, rows_max, bytes_max, page).await?;
            Ok(Recent { rows: (rows, next), as_of: *lock(oldest) })
        };
        faults::read::<E, _>(scan.map_err(layer_error).boxed())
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
