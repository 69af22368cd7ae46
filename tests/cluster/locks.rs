//! The lock and the election of the Rust client, and `ctl lock`.

use std::{
    assert_matches, fs,
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    path::Path,
    process::{Child, Command},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use matrixkv::client::{Client, Failure, Step, Txn};
use matrixkv_base::planted::plant_from_environment;

use crate::{
    stores::cluster,
    support::{Folder, Node, PATIENCE, ctl, signal, single, wait, within},
};

const LONG: Duration = Duration::from_secs(600);

#[tokio::test]
async fn waiters_take_turns_with_rising_tokens() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let client = Client::new([node.plan.address()]);
    let task = async |client: Client| {
        for round in 0..10 {
            let lock = client.lock("lock", LONG).await.unwrap();
            let seen = client.get("tokens").await.unwrap().map_or(Vec::new(), |tokens| tokens.value.into());
            let write = Step::set("tokens", [&seen[..], &lock.token().to_be_bytes()].concat());
            assert!(client.txn(&Txn::new().when_held(&lock).then(write)).await.unwrap().is_then);
            // In the other rounds the lock is dropped.
            if round % 2 == 0 {
                assert_eq!(lock.unlock().await, Ok(true));
            }
        }
    };
    join_all(vec![client.clone(); 4].into_iter().map(task)).await;
    let tokens = client.get("tokens").await.unwrap().unwrap().value;
    assert!(tokens.len() == 40 * 8 && tokens.chunks(8).is_sorted_by(|a, b| a < b), "{tokens:?}");
    assert_matches!(client.lock("tokens", LONG).await, Err(Failure::Invalid(why)) if why.contains("no lock"));
}

#[tokio::test]
async fn an_observer_follows_the_leaders_and_a_deposed_one_learns_it() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let client = Client::new([node.plan.address()]).with_retries(LONG);
    let mut leaders = client.observe("leader").await.unwrap();
    assert_eq!(leaders.changed().await, Ok(None));
    let ann = client.campaign("leader", "ann at :1", Duration::from_secs(3)).await.unwrap();
    assert_eq!(leaders.changed().await, Ok(Some("ann at :1".into())));
    assert_eq!(client.leader("leader").await, Ok(Some("ann at :1".into())));
    assert!(client.try_lock("leader", LONG).await.unwrap().is_none());
    client.delete("leader").await.unwrap();
    let bob = client.campaign("leader", "bob", LONG).await.unwrap();
    ann.lost().await;
    assert!(!ann.is_held() && bob.is_held() && bob.token() > ann.token());
    assert_eq!(ann.unlock().await, Ok(false));
    assert_eq!([leaders.changed().await, leaders.changed().await], [Ok(None), Ok(Some("bob".into()))]);
}

/// The address of a relay to `node` that delays each answer, and passes no request on once `is_cut` is set.
fn slow_relay(node: &Node, delay: Duration, is_cut: Arc<AtomicBool>) -> String {
    let (listener, node) = (TcpListener::bind("127.0.0.1:0").unwrap(), node.plan.address());
    let address = listener.local_addr().unwrap().to_string();
    let copy = |mut from: TcpStream, mut to: TcpStream, delay, is_cut: Arc<AtomicBool>| {
        thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let count @ 1.. = from.read(&mut bytes)? {
                thread::sleep(delay);
                to.write_all(if is_cut.load(Relaxed) { &[] } else { &bytes[..count] })?;
            }
            io::Result::Ok(())
        })
    };
    thread::spawn(move || {
        for caller in listener.incoming().map(Result::unwrap) {
            let Ok(node) = TcpStream::connect(&node) else { return };
            copy(caller.try_clone().unwrap(), node.try_clone().unwrap(), Duration::ZERO, is_cut.clone());
            copy(node, caller, delay, is_cut.clone());
        }
    });
    address
}

#[tokio::test]
async fn a_holder_with_late_answers_gives_up_before_its_successor() {
    plant_from_environment().unwrap();
    let (folder, is_cut) = (Folder::new(), Arc::<AtomicBool>::default());
    let node = single(&folder, "");
    let distant = Client::new([slow_relay(&node, Duration::from_millis(700), is_cut.clone())]);
    let first = distant.lock("lock", Duration::from_secs(3)).await.unwrap();
    is_cut.store(true, Relaxed);
    let second = Client::new([node.plan.address()]).lock("lock", LONG).await.unwrap();
    assert!(!first.is_held() && second.token() > first.token());
    first.lost().await;
}

/// A `ctl lock` that does not outlive a failed test.
struct Holder(Child);

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// `ctl lock` with a script, which runs in `folder`. It cannot write its messages.
fn hold(node: &Node, folder: &Folder, ttl: &str, script: &str) -> Holder {
    let arguments = ["ctl", "--node", &node.plan.address(), "lock", "job", "--ttl", ttl, "--", "sh", "-c", script];
    let (mut ctl, full) = (Command::new("env"), fs::File::create("/dev/full").unwrap());
    // `ctl` and its script keep ignoring a signal that the test has inherited as ignored, such as SIGHUP under `nohup`.
    ctl.args(["--default-signal", env!("CARGO_BIN_EXE_matrixkv")]);
    Holder(ctl.args(arguments).current_dir(&folder.0).stderr(full).spawn().unwrap())
}

/// The line that a script writes into the file `name`.
fn line_in(folder: &Folder, name: &str) -> String {
    let read = || fs::read_to_string(folder.0.join(name)).unwrap_or_default();
    within("the script runs", || read().ends_with('\n'));
    read().trim_end().to_owned()
}

#[test]
fn ctl_holds_the_lock_as_long_as_its_command_runs() {
    needs_linux!();
    let folder = Folder::new();
    let node = single(&folder, "");
    let mut first =
        hold(&node, &folder, "1h", "trap 'exit 5' HUP; echo $MATRIXKV_LOCK_HOLDER > holder; sleep 100 & wait");
    assert!(node.reads("job", &line_in(&folder, "holder")));
    for wait in ["0", "100ms"] {
        let (code, out, error) = ctl(&node, &["lock", "job", "--wait", wait, "--", "echo", "ran"]);
        assert!(code == 1 && out.is_empty() && error.contains("another program holds"), "{code} {out} {error}");
    }
    let mut second = hold(&node, &folder, "1h", "echo $MATRIXKV_LOCK_TOKEN > token; exit 42");
    signal("-HUP", first.0.id());
    assert_eq!([wait(&mut first.0).code(), wait(&mut second.0).code()], [Some(5), Some(42)]);
    assert!(line_in(&folder, "token").parse::<u64>().is_ok() && node.has_nothing_at("job"));
    assert_eq!(ctl(&node, &["lock", "job", "--", "/no/such/program"]).0, 127);
    assert!(node.has_nothing_at("job"));
}

#[test]
fn ctl_ends_all_processes_of_its_command_when_the_lock_is_lost() {
    needs_linux!();
    let folder = Folder::new();
    let node = single(&folder, "");
    // The grandchild loses its parent at once, and ignores SIGTERM.
    let mut holder = hold(&node, &folder, "6s", "(trap '' TERM; sleep 100 & echo $! > pid); sleep 100");
    let orphan = format!("/proc/{}", line_in(&folder, "pid"));
    assert!(Path::new(&orphan).exists());
    drop(node);
    assert_eq!(wait(&mut holder.0).code(), Some(7));
    assert!(!Path::new(&orphan).exists());
}

#[test]
fn ctl_spares_the_children_that_it_had_before_its_command() {
    needs_linux!();
    let folder = Folder::new();
    let node = single(&folder, "");
    let script = format!("cat fifo > copy & exec \"$0\" ctl --node {} lock job -- true", node.plan.address());
    assert!(Command::new("mkfifo").arg(folder.0.join("fifo")).status().unwrap().success());
    let mut shell = Command::new("sh");
    assert!(
        shell.args(["-c", &script, env!("CARGO_BIN_EXE_matrixkv")]).current_dir(&folder.0).status().unwrap().success()
    );
    // With a reader of its own, this waits for no other.
    let mut fifo = fs::File::options().read(true).write(true).open(folder.0.join("fifo")).unwrap();
    fifo.write_all(b"alive\n").unwrap();
    assert_eq!(line_in(&folder, "copy"), "alive");
}

#[tokio::test]
async fn a_release_leaves_a_silent_node_before_the_ttl_is_over() {
    let (folder, is_cut) = (Folder::new(), Arc::<AtomicBool>::default());
    let node = single(&folder, "");
    let nodes = [slow_relay(&node, Duration::ZERO, is_cut.clone()), node.plan.address()];
    let lock = Client::new(nodes).with_timeout(LONG).lock("lock", Duration::from_secs(10)).await.unwrap();
    is_cut.store(true, Relaxed);
    assert_eq!(tokio::time::timeout(PATIENCE, lock.unlock()).await, Ok(Ok(true)));
}

#[test]
fn ctl_sees_the_end_of_its_command_if_its_parent_ignores_sigchld() {
    needs_linux!();
    let folder = Folder::new();
    let node = single(&folder, "");
    let script = format!("trap '' CHLD; exec \"$0\" ctl --node {} lock job -- sh -c 'exit 42'", node.plan.address());
    // Unlike dash, bash passes an ignored SIGCHLD on.
    let mut holder =
        Holder(Command::new("bash").args(["-c", &script, env!("CARGO_BIN_EXE_matrixkv")]).spawn().unwrap());
    assert_eq!(wait(&mut holder.0).code(), Some(42));
    assert!(node.has_nothing_at("job"));
}

#[test]
fn an_outage_ends_ctl_only_when_its_wait_is_over() {
    needs_linux!();
    let folder = Folder::new();
    let mut nodes = cluster(&folder, 2, 2);
    let second = nodes.pop().unwrap().kill();
    let node = &nodes[0];
    let start = |name: &str, flags: &[&str]| {
        let mut ctl = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
        ctl.args(["ctl", "--node", &node.plan.address(), "lock", name, "--ttl", "1h"]).args(flags);
        ctl.args(["--", "sh", "-c", "exit 42"]).stderr(fs::File::create(folder.0.join(name)).unwrap());
        Holder(ctl.spawn().unwrap())
    };
    let (mut patient, began) = (start("patient", &[]), Instant::now());
    for mut hasty in [start("none", &["--wait", "0"]), start("hasty", &["--wait", "1s"])] {
        assert_eq!(wait(&mut hasty.0).code(), Some(1));
    }
    // The retries of one request take 30 seconds.
    assert!(began.elapsed() < Duration::from_secs(25), "{:?}", began.elapsed());
    assert!(line_in(&folder, "hasty").contains("has not answered in time"));
    assert!(line_in(&folder, "patient").ends_with("trying again"));
    let _second = second.start();
    assert_eq!(wait(&mut patient.0).code(), Some(42));
    assert!(["patient", "none", "hasty"].iter().all(|name| node.has_nothing_at(name)));
}
