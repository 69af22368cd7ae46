//! Restored and loaded TTLs end when they would have ended. A node whose wall clock is some days ahead stands for a
//! restore after that time.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::support::{Folder, Node, Plan, ctl, done, next_host, single, within};

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;

/// The wall clock of the processes that get its variables.
pub struct ShiftedClock {
    library: PathBuf,
    days: PathBuf,
}

impl ShiftedClock {
    pub fn new(folder: &Path) -> ShiftedClock {
        let library = folder.join("clock.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/shifted_clock.c");
        assert!(Command::new("cc").args(["-shared", "-fPIC", source, "-o"]).arg(&library).status().unwrap().success());
        ShiftedClock { library, days: folder.join("days") }
    }

    pub fn variables(&self) -> [(&'static str, &Path); 2] {
        [("LD_PRELOAD", &self.library), ("CLOCK_SHIFT_FILE", &self.days)]
    }

    /// A command in front of a node's binary, for [`Plan::launcher`].
    pub fn launcher(&self) -> Vec<&'static str> {
        let assignments = self.variables().map(|(name, path)| &*format!("{name}={}", path.display()).leak());
        [&["env"][..], &assignments].concat()
    }

    pub fn set_ahead(&self, days: usize) {
        fs::write(&self.days, vec![0; days]).unwrap();
    }
}

fn single_ahead(folder: &Folder, days: usize) -> Node {
    let mut plan = Plan::member(&folder.0, &next_host(), "", "");
    let clock = ShiftedClock::new(&plan.folder);
    clock.set_ahead(days);
    plan.launcher = clock.launcher();
    let mut node = plan.start();
    node.wait_until_ready();
    node
}

/// The milliseconds that `key` has left; `None` if it is missing or permanent.
pub fn ttl_of(node: &Node, key: &str) -> Option<u64> {
    let head = node.request("GET", &format!("/kv/{key}"), b"").head;
    let ttl = head.lines().find_map(|line| line.strip_prefix("ttl: "))?;
    Some(matrixkv::config::parse_duration(ttl.trim()).unwrap().as_millis() as u64)
}

/// The TTLs of `hour` and `week`, rounded to hours. Also checks the key without a TTL, and then removes all keys.
fn take_hours(node: &Node) -> [Option<u64>; 2] {
    assert!(node.reads("plain", "v") && ttl_of(node, "plain").is_none());
    let hours = ["hour", "week"].map(|key| ttl_of(node, key).map(|millis| (millis + HOUR / 2) / HOUR));
    assert_eq!(hours[0].is_none(), node.has_nothing_at("hour"), "the key is permanent");
    done(node, &["delete", "a", "--end", "z"]);
    hours
}

fn write_keys(node: &Node) {
    within("it serves", || node.writes("plain", "v"));
    done(node, &["split", "m"]);
    for key in ["hour?ttl=1h", "week?ttl=7d"] {
        assert_eq!(node.request("PUT", &format!("/kv/{key}"), b"v").status, 200);
    }
}

const AFTER_TWO_DAYS: [Option<u64>; 2] = [None, Some(5 * DAY / HOUR)];
const AS_SAVED: [Option<u64>; 2] = [Some(1), Some(7 * DAY / HOUR)];

#[test]
fn a_restore_subtracts_the_time_since_the_backup() {
    needs_linux!();
    let folder = Folder::new();
    let [full, increment, per_shard] =
        ["full", "increment", "shards"].map(|name| format!("{}/{name}", folder.0.display()));
    let (old, later) = (single(&folder, ""), single_ahead(&folder, 2));
    write_keys(&old);
    done(&old, &["backup", &full]);
    done(&old, &["backup", &increment, "--since", &full]);
    done(&old, &["backup", &per_shard, "--per-shard"]);
    assert!(done(&later, &["restore", &full, "--dry-run"]).contains("would skip 1 of 3 keys"));
    for arguments in [&[&*full][..], &[&increment], &[&per_shard], &[&full, "--start", "a"]] {
        let printed = done(&later, &[&["restore"], arguments].concat());
        assert!(printed.contains("1 of 3 keys are skipped") && printed.contains("--keep-ttls"), "{printed}");
        assert_eq!(take_hours(&later), AFTER_TWO_DAYS, "{arguments:?}");
    }
    done(&later, &["restore", &increment, "--keep-ttls"]);

    // To the first cluster this backup comes from the future, which adds no time.
    let future = folder.0.join("future").display().to_string();
    done(&later, &["backup", &future]);
    assert_eq!(take_hours(&later), AS_SAVED);
    take_hours(&old);
    done(&old, &["restore", &future]);
    assert_eq!(take_hours(&old), AS_SAVED);
}

#[test]
fn saved_rows_keep_their_ends_through_a_load() {
    needs_linux!();
    let folder = Folder::new();
    let file = folder.0.join("rows").display().to_string();
    let (old, later) = (single(&folder, ""), single_ahead(&folder, 2));
    write_keys(&old);
    let scans = [&[][..], &["--reverse"], &["--consistent"], &["--consistent=false"]];
    let mut saved = Vec::from_iter(scans.map(|options| done(&old, &[&["scan"], options].concat())));
    let data = old.stop().data();
    let inspected =
        Command::new(env!("CARGO_BIN_EXE_matrixkv")).arg("inspect").arg(data).arg("--rows").output().unwrap();
    saved.push(String::from_utf8(inspected.stdout).unwrap());
    for rows in &saved {
        fs::write(&file, rows).unwrap();
        assert!(done(&later, &["load", &file]).contains("1 of 3 keys are skipped"), "{rows}");
        done(&later, &["verify", &file]);
        assert_eq!(take_hours(&later), AFTER_TWO_DAYS, "{rows}");
    }
    done(&later, &["load", &file, "--keep-ttls"]);
    assert_eq!(take_hours(&later), AS_SAVED);

    let without_stamps: String = saved[0].split_inclusive('\n').filter(|line| !line.starts_with("# stamp")).collect();
    fs::write(&file, without_stamps).unwrap();
    done(&later, &["load", &file]);
    assert_eq!(take_hours(&later), AS_SAVED);

    fs::write(&file, saved[0].replace("# stamp ", "# stamp about ")).unwrap();
    let (code, _, error) = ctl(&later, &["load", &file]);
    assert!(code == 1 && error.contains("rows:2: a stamp is"), "{error}");
}
