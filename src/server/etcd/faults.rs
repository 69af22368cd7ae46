//! The [fault injection sites](matrixkv_base::buggify) at which the simulator fails or delays the etcd layer's calls.
//! In a real server, each function passes its call through unchanged.

use std::future::ready;

use bytes::Bytes;
use futures_util::FutureExt;
use matrixkv_base::{
    buggify::{InjectedDelay, buggify, yield_after},
    wire::ProgramResult,
};
use matrixkv_etcd::{Error, Host, ResultFuture};

/// Injects faults into a read of rows.
pub(super) fn inject_read_faults<'a, T: Send + 'a>(call: ResultFuture<'a, T>) -> ResultFuture<'a, T> {
    buggify!(Etcd, "etcd-read-refused", return injected_refusal());
    buggify!(Etcd, "etcd-read-late", |pause| return delay_start(pause, call));
    buggify!(Etcd, "etcd-read-answer-late", |pause| return delay_response(pause, call));
    call
}

/// Injects faults into the transaction that `call` starts.
pub(super) fn inject_write_faults<H: Host + Clone>(
    host: &H,
    call: impl FnOnce(&H) -> ResultFuture<'_, ProgramResult> + Send + 'static,
) -> ResultFuture<'_, ProgramResult> {
    buggify!(Etcd, "etcd-write-refused", return injected_refusal());
    buggify!(Etcd, "etcd-write-postponed", |pause| return fail_and_run_later(pause, host, call));
    buggify!(Etcd, "etcd-write-answer-lost", return lose_response(call(host)));
    buggify!(Etcd, "etcd-write-timed-out", |pause| return delay_response(pause, lose_response(call(host))));
    buggify!(Etcd, "etcd-write-late", |pause| return delay_start(pause, call(host)));
    buggify!(Etcd, "etcd-write-answer-late", |pause| return delay_response(pause, call(host)));
    call(host)
}

/// Runs `call`, which sends a request to another node, and lets the simulator inject a fault into it: the request may
/// be refused or delayed, or its response delayed or lost.
pub(super) fn inject_call_faults<H: Host + Clone>(
    host: &H,
    call: impl FnOnce(&H) -> ResultFuture<'_, Bytes> + Send + 'static,
) -> ResultFuture<'_, Bytes> {
    buggify!(Etcd, "etcd-call-refused", return injected_refusal());
    buggify!(Etcd, "etcd-call-postponed", |pause| return fail_and_run_later(pause, host, call));
    buggify!(Etcd, "etcd-call-answer-lost", return lose_response(call(host)));
    buggify!(Etcd, "etcd-call-late", |pause| return delay_start(pause, call(host)));
    buggify!(Etcd, "etcd-call-answer-late", |pause| return delay_response(pause, call(host)));
    call(host)
}

fn injected_refusal<'a, T: Send + 'a>() -> ResultFuture<'a, T> {
    ready(Err(Error::unavailable("the simulator has refused the call"))).boxed()
}

fn delay_start<'a, T: 'a>(pause: InjectedDelay, call: ResultFuture<'a, T>) -> ResultFuture<'a, T> {
    pause.then(|()| call).boxed()
}

fn delay_response<'a, T: Send + 'a>(pause: InjectedDelay, call: ResultFuture<'a, T>) -> ResultFuture<'a, T> {
    call.then(|response| yield_after(pause, response)).boxed()
}

fn lose_response<'a, T: 'a>(call: ResultFuture<'a, T>) -> ResultFuture<'a, T> {
    call.map(|_| Err(Error::UNKNOWN)).boxed()
}

/// Fails immediately with an unknown outcome, and starts `call` in the background after `pause`.
fn fail_and_run_later<H: Host + Clone, T: Send + 'static>(
    pause: InjectedDelay,
    host: &H,
    call: impl FnOnce(&H) -> ResultFuture<'_, T> + Send + 'static,
) -> ResultFuture<'static, T> {
    let own_host = host.clone();
    let task = async move {
        pause.await;
        let _ = call(&own_host).await;
    };
    host.spawn("postponed etcd call", task.boxed());
    ready(Err(Error::UNKNOWN)).boxed()
}
