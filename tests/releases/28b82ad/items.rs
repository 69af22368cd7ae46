//! The further items that `cargo doc` of 28b82ad offered, since that release hid nothing. This file is only compiled.
//! It names each type in full, so a changed signature fails here as it would for a user.

#![allow(dead_code, unused_imports, reason = "it is never run")]

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use matrixkv::{
    cli::ctl::CtlCommand,
    client::{
        AddressBook, Answer, CallError, Check, ClusterStatus, Discovery, Failure, LocalCall, ProphetClient, RouteCache,
        Router, Rpc,
    },
    config::{Config, Limits},
    env::{Env, Signal},
    front::{Access, Front},
    metrics::Metrics,
    types::{ClusterId, ClusterVersion, KeyRange, ShardId, ShardRoute, StoreId},
    wire::{Health, Op, ProphetReply, ProphetRequest, StoreInfo},
};

fn commands(text: &str, path: &Path) -> [CtlCommand; 10] {
    let (in_flight, give_up) = (1_u64, 1_u64);
    [
        CtlCommand::Status,
        CtlCommand::Set { key: text.to_owned(), value: text.to_owned() },
        CtlCommand::Get { key: text.to_owned() },
        CtlCommand::Delete { key: text.to_owned() },
        CtlCommand::Scan { start: text.to_owned(), end: text.to_owned(), limit: 1_u64 },
        CtlCommand::Health { ready: true },
        CtlCommand::Load { file: path.to_owned(), in_flight, give_up },
        CtlCommand::Backup { dir: path.to_owned(), rate: Some(1_u64) },
        CtlCommand::Restore { dir: path.to_owned(), overwrite: true, in_flight, give_up },
        CtlCommand::Verify { file: path.to_owned(), in_flight, give_up },
    ]
}

fn front<E: Env>(env: E, router: Router<E>, limits: &Limits, access: Arc<Access>, stop: Signal) -> Front<E> {
    Front::new(env, router, limits, access, Arc::<Metrics>::default(), stop)
}

async fn router<E: Env>(env: E, rpc: Rpc<E>, prophet: ProphetClient<E>, config: &Config, op: Op, lost: &[String]) {
    let router: Router<E> = Router::new(env, rpc, prophet, Arc::<Mutex<AddressBook>>::default(), config);
    let _: bool = router.knows(ClusterVersion::FIRST);
    let _: Result<Answer, Failure> = router.execute(op).await;
    let _: Result<Answer, Failure> = router.scan(KeyRange::all(), 1_usize, 1_usize).await;
    let _: Result<ProphetReply, Failure> = router.ask_prophet_for(ProphetRequest::Cluster).await;
    let () = router.hear_prophet();
    let _: Duration = router.prophet_silence();
    let _: bool = router.learn(Vec::<ShardRoute>::new().as_slice());
    let () = router.set_store(StoreId(1), ClusterId(1));
    let () = router.learn_local(Vec::<ShardRoute>::new(), &[ShardId(1)], Some(BTreeMap::<ShardId, String>::new()));
    let _: (Vec<ShardRoute>, Vec<StoreInfo>) = router.known();
    let _: ClusterStatus = router.status().await;
    let _: StoreId = router.store();
    let _: (Vec<ShardRoute>, BTreeSet<matrixkv::types::ReplicaId>) = router.local().await;
    let _: bool = router.leads_with_others().await;
    let _: Health = router.health().await;
    let _: Vec<Check> = router.checks();
    let _: Result<(), String> = router.ready();
    let _: Result<(), Failure> = router.recover_prophet(lost).await;
}
