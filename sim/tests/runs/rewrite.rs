//! Tests when redb's file is rewritten while a view still holds the file that the previous rewrite replaced.

use matrixkv::{
    engine::{Engine, EngineOptions, LiveDataSize, Reclaimer, Table},
    env::Disk as _,
};
use matrixkv_sim::{
    env::{SimDisk, Trace},
    search::engine::{path, powered},
};

use crate::engines::commit;

const RESERVE: u64 = 16 << 20;

struct Files {
    disk: SimDisk,
    engine: Engine,
    reclaimer: Reclaimer,
}

impl Files {
    fn new() -> Files {
        let disk = powered(1, Trace::new()).mount();
        let sizes = EngineOptions { wal_segment_bytes: 256 << 10, ..EngineOptions::default() };
        let engine = Engine::open_with(&disk, &path(), &sizes).unwrap();
        Files { disk, engine, reclaimer: Reclaimer::new(256 << 10, RESERVE) }
    }

    /// Leaves 5 MB of free pages.
    fn waste(&self) {
        for value in [Some(&[1; 10_000][..]), None] {
            commit(&self.engine, Table::Log, (0..500).map(u32::to_be_bytes), value);
        }
    }

    /// Runs the space checks that a node makes over some seconds, and returns whether the free pages were reclaimed.
    fn is_rewritten(&mut self) -> bool {
        let Files { disk, engine, reclaimer } = self;
        for _ in 0..10 {
            engine.release_space().unwrap();
            let (_, due) =
                engine.check_reclaimable_space(reclaimer, disk, &path(), Some(LiveDataSize::default())).unwrap();
            let Some(mut shrinking) = due else { continue };
            while !shrinking.is_done() {
                while engine.flush().unwrap() {}
                shrinking = engine.shrink(disk, &path(), shrinking).unwrap();
            }
            reclaimer.on_shrink_done(&shrinking);
        }
        disk.open(&path()).unwrap().len().unwrap() < 2_000_000
    }
}

/// A rewrite waits because each old file has its own cache, sized at a quarter of the node's memory. The wait must end
/// without more free pages accumulating, and before the disk is so full that the store closes its views.
#[test]
fn a_rewrite_waits_until_the_old_file_is_closed_or_the_disk_needs_it() {
    for does_disk_fill in [false, true] {
        let mut files = Files::new();
        files.waste();
        let view = files.engine.view();
        assert!(files.is_rewritten());
        files.waste();
        assert!(!files.is_rewritten());
        if does_disk_fill {
            files.disk.fill_up(2 * RESERVE);
        } else {
            drop(view);
        }
        assert!(files.is_rewritten(), "the disk fills: {does_disk_fill}");
    }
}
