//! A `ctl` process on the watcher's machine. It can be killed without affecting the other programs there.

use std::{future::pending, pin::pin, sync::Arc, time::Duration};

use futures_util::future::select;
use matrixkv::{
    env::{
        BlockingPool, ByteStream, Clock, Executor, IoFuture, Listener, Network, Platform, PlatformParts, PortKind,
        Signal, SignalSender, Task,
    },
    types::{Instant, Rng},
};

use crate::env::run_on_thread;

/// The address of a node that hangs: a connection to it is never established.
pub const HUNG_NODE: &str = "hung:8080";

/// A running process. Dropping it kills all of its tasks.
pub struct Process {
    pub env: Platform,
    kill: SignalSender,
}

struct ProcessHost {
    machine: Platform,
    killed: Signal,
}

impl Process {
    pub fn start(machine: &Platform) -> Process {
        let kill = SignalSender::new();
        let host = Arc::new(ProcessHost { machine: machine.clone(), killed: kill.signal() });
        let env = Platform::new(PlatformParts {
            clock: host.clone(),
            executor: host.clone(),
            network: host,
            disk: machine.shared_disk(),
            simulator: None,
        });
        Process { env, kill }
    }

    pub fn killed(&self) -> Signal {
        self.kill.signal()
    }
}

impl Clock for ProcessHost {
    fn now(&self) -> Instant {
        self.machine.now()
    }

    fn unix_time(&self) -> Duration {
        self.machine.unix_time()
    }

    fn sleep(&self, duration: Duration) -> Task {
        self.machine.sleep(duration)
    }
}

impl Executor for ProcessHost {
    fn spawn(&self, name: &'static str, task: Task) {
        let killed = self.killed.clone();
        if !killed.is_raised() {
            self.machine.spawn(name, async move {
                select(pin!(killed.raised()), task).await;
            });
        }
    }

    fn spawn_thread(&self, _name: &'static str, task: Task) {
        let killed = self.killed.clone();
        if !killed.is_raised() {
            madsim::task::spawn_local(async move {
                select(pin!(killed.raised()), pin!(run_on_thread(task))).await;
            });
        }
    }

    fn run_blocking(&self, pool: BlockingPool, job: Box<dyn FnOnce() + Send>) -> Task {
        Box::pin(self.machine.offload_to(pool, job))
    }

    fn yield_now(&self) -> Task {
        self.machine.yield_now()
    }

    fn rng(&self) -> Rng {
        self.machine.rng()
    }
}

impl Network for ProcessHost {
    fn listen<'a>(&'a self, _address: &'a str, _kind: PortKind) -> IoFuture<'a, Box<dyn Listener>> {
        unreachable!("`ctl` opens no port")
    }

    fn connect<'a>(&'a self, _platform: &'a Platform, address: &'a str) -> IoFuture<'a, Box<dyn ByteStream>> {
        if address == HUNG_NODE {
            return Box::pin(pending());
        }
        self.machine.connect(address)
    }
}
