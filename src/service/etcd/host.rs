//! A node, as the etcd layer uses it. Its rows pass no check of a user, and do not count as requests of clients.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use matrixkv_etcd::{Code, Host, Node, Pending, Permit, Pool, RowPage, Status};

use crate::{
    client::Failure,
    env::Env,
    front::Front,
    router::{Answer, CallError, Origin, Router, no_page},
    types::{ClusterVersion, Instant, KeyRange, StoreId},
    wire::{EtcdMessage, Forwarded, Op, Program, Ran, Response, ScanDetail},
};

pub(super) struct NodeHost<E: Env> {
    front: Front<E>,
    router: Router<E>,
}

impl<E: Env> NodeHost<E> {
    pub fn new(front: Front<E>, router: Router<E>) -> Self {
        NodeHost { front, router }
    }
}

fn status_of(failure: Failure) -> Status {
    match failure {
        Failure::Unknown(_) => Status::TIMED_OUT,
        Failure::NotNow(why) => Status::unavailable(why),
        failure => Status::new(Code::FAILED_PRECONDITION, format!("matrixkv: {failure}")),
    }
}

impl<E: Env> Host for NodeHost<E> {
    fn now(&self) -> Instant {
        self.front.env.now()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.front.env.sleep(duration).boxed()
    }

    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        self.front.env.spawn(name, task);
    }

    fn let_others_run(&self) -> BoxFuture<'_, ()> {
        self.front.env.let_others_run().boxed()
    }

    fn random(&self) -> u64 {
        self.router.rng().id()
    }

    fn stopped(&self) -> BoxFuture<'_, ()> {
        self.front.stop.raised().boxed()
    }

    fn memory(&self, pool: Pool, bytes: usize) -> Option<Permit<'static>> {
        let pool = match pool {
            Pool::Requests => &self.front.budget.requests,
            Pool::Answers => &self.front.budget.answers,
            Pool::Events => &self.front.budget.pipelines,
        };
        Some(Box::new(pool.take_or_all(bytes).ok()?))
    }

    fn count_watches(&self, watchers: i64, events: u64) {
        self.front.count_watches(watchers, events);
    }

    fn demand_version(&self) -> Result<(), Status> {
        self.router.demand_version(ClusterVersion::ETCD).map_err(status_of)
    }

    fn is_reserved(&self) -> Pending<'_, bool> {
        self.router.is_reserved().map(|is_reserved| is_reserved.map_err(status_of)).boxed()
    }

    fn reserve(&self) -> Pending<'_, ()> {
        let failed =
            |failure| if let Failure::Unknown(why) = failure { Status::unavailable(why) } else { status_of(failure) };
        async move { self.front.reserve_range().await.map_err(failed) }.boxed()
    }

    fn get(&self, key: Bytes) -> Pending<'_, Option<Bytes>> {
        let value = |answer: Result<Answer, Failure>| match answer.map_err(status_of)? {
            Answer::Found(found, _) => Ok(found.map(|found| found.value)),
            _ => Err(Status::unavailable("a read got a reply of an unexpected type")),
        };
        self.router.execute(Op::get(key)).map(value).boxed()
    }

    fn scan(&self, range: KeyRange, detail: ScanDetail, rows_max: usize, bytes_max: usize) -> Pending<'_, RowPage> {
        let rows = |answer: Result<Answer, Failure>| match answer.map_err(status_of)? {
            Answer::Rows { rows, next } => Ok((rows, next)),
            _ => Err(status_of(no_page())),
        };
        self.router.scan_for(Origin::default(), range, rows_max, bytes_max, detail).map(rows).boxed()
    }

    fn transact(&self, program: Program) -> Pending<'_, Ran> {
        self.front.transact_for_layer(program).map(|ran| ran.map_err(status_of)).boxed()
    }

    fn identity(&self) -> (u64, u64) {
        (self.router.cluster().0, self.router.store().0)
    }

    fn nodes(&self) -> Vec<Node> {
        let address_book = self.router.address_book();
        let stores = address_book.stores.values().filter(|store| !store.state.is_gone());
        stores.map(|store| Node { id: store.id.0, name: store.name.clone() }).collect()
    }

    fn leader_of(&self, key: &[u8], failures: usize) -> Option<u64> {
        self.router.guess_leader(key, failures).map(|store| store.0)
    }

    fn call(&self, node: u64, message: Bytes, timeout: Duration) -> Pending<'_, Bytes> {
        let reply = move |response| match response {
            Ok(Response::Etcd(EtcdMessage(reply))) => Ok(reply),
            Err(CallError::NotSent) | Ok(Response::NotForwarded) => {
                Err(Status::unavailable(format_args!("{} cannot be reached", StoreId(node))))
            }
            _ => Err(Status::TIMED_OUT),
        };
        self.router.call_store(StoreId(node), Forwarded::Etcd(EtcdMessage(message)), timeout).map(reply).boxed()
    }
}
