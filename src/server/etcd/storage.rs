//! Implements the etcd layer's [`Storage`] trait on the node's router. These accesses bypass permission checks, and do
//! not count as client requests.

use std::{ops::Range, sync::Mutex};

use bytes::Bytes;
use futures_util::{FutureExt, TryFutureExt};
use matrixkv_base::{
    mutex::lock,
    types::{KeyRange, Order},
    wire::{Edit, Op, OpResult, Program, ProgramResult, ScanDetail},
};
use matrixkv_etcd::{
    DiskSpacePolicy, ResultFuture, RowPage, Scan, ScanQueueChoice, StaleRead, StalenessBound, Storage,
};
use matrixkv_node::{
    budget::PAGE_BYTES_MAX,
    error::Error,
    router::{RequestOrigin, ScanPage, collect_pages, expect_found},
};

use super::{error::to_etcd_error, faults, host::NodeHost};

fn request_origin_for(queue: ScanQueueChoice) -> RequestOrigin {
    match queue {
        ScanQueueChoice::Unqueued => RequestOrigin::BYPASSES_ADMISSION,
        ScanQueueChoice::Background => RequestOrigin::default(),
        // Scans are queued fairly by origin, so give the clients of each keyspace an origin of their own, derived from
        // the keyspace's number. These small numbers do not collide with the origins of other protocols' clients, which
        // are hashes.
        ScanQueueChoice::ClientScansOfKeyspace(number) => RequestOrigin(number + 1),
    }
}

impl Storage for NodeHost {
    fn get(&self, key: Bytes) -> ResultFuture<'_, Option<Bytes>> {
        faults::inject_read_faults::<_>(self.router.get(key).map(|value| value.map_err(to_etcd_error)).boxed())
    }

    fn scan(&self, Scan { range, detail, rows_max, bytes_max, queue }: Scan) -> ResultFuture<'_, RowPage> {
        let rows =
            |page: Result<ScanPage, Error>| page.map(|page| (page.rows, page.next_page_key)).map_err(to_etcd_error);
        faults::inject_read_faults::<_>(
            self.router
                .scan_with_origin(request_origin_for(queue), range, rows_max, bytes_max, detail)
                .map(rows)
                .boxed(),
        )
    }

    fn get_stale(&self, key: Bytes, staleness_bound: StalenessBound) -> ResultFuture<'_, StaleRead<Option<Bytes>>> {
        let get = async move {
            let StaleRead { rows, as_of } =
                self.router.send_bounded_stale_read(RequestOrigin::default(), Op::get(key), staleness_bound).await?;
            Ok(StaleRead { rows: expect_found(rows)?.map(|found| found.value), as_of })
        };
        faults::inject_read_faults::<_>(get.map_err(to_etcd_error).boxed())
    }

    fn scan_stale(&self, scan: Scan, staleness_bound: StalenessBound) -> ResultFuture<'_, StaleRead<RowPage>> {
        let Scan { range, detail, rows_max, bytes_max, queue } = scan;
        let scan = async move {
            // A scan across several shards is only as fresh as its stalest shard.
            let oldest = &Mutex::new(None);
            let page = move |range, rows_max, bytes_max| async move {
                let op = Op::Scan { range, rows_max, bytes_max, detail, order: Order::Ascending, is_verifiable: false };
                let StaleRead { rows, as_of } =
                    self.router.send_bounded_stale_read(request_origin_for(queue), op, staleness_bound).await?;
                let OpResult::Rows { rows, next } = rows else { return Err(Error::unexpected_reply("a scan")) };
                let mut oldest = lock(oldest);
                *oldest = oldest.take().into_iter().chain(as_of).min();
                Ok((rows, next))
            };
            let ScanPage { rows, next_page_key: next, .. } =
                collect_pages(vec![range], Order::Ascending, rows_max, bytes_max, page).await?;
            Ok(StaleRead { rows: (rows, next), as_of: *lock(oldest) })
        };
        faults::inject_read_faults::<_>(scan.map_err(to_etcd_error).boxed())
    }

    fn size(&self, range: KeyRange) -> ResultFuture<'_, u64> {
        self.router.stored_bytes(range).map(|bytes| bytes.map_err(to_etcd_error)).boxed()
    }

    fn count(&self, range: KeyRange) -> ResultFuture<'_, u64> {
        let counted = self.router.scan_with_origin(
            RequestOrigin::default(),
            range,
            usize::MAX,
            PAGE_BYTES_MAX as usize,
            ScanDetail::Count,
        );
        counted.map(|counted| counted.map(|counted| counted.key_count).map_err(to_etcd_error)).boxed()
    }

    fn transact(&self, program: Program, space: DiskSpacePolicy) -> ResultFuture<'_, ProgramResult> {
        faults::inject_write_faults::<_>(self, move |host| {
            host.gateway
                .transact_for_etcd(program, space == DiskSpacePolicy::MayUseReserve)
                .map(|result| result.map_err(to_etcd_error))
                .boxed()
        })
    }

    fn group_by_shard(&self, rows: &[(Bytes, Edit)]) -> Vec<Range<usize>> {
        self.router.group_by_shard(rows)
    }
}
