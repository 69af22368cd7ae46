//! `matrixkv inspect`: checks the data directory of a stopped node, or dumps its rows.

use std::{
    fs,
    io::{BufWriter, Write, stdout},
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use indicatif::BinaryBytes;
use matrixkv_backup::TtlLines;
use matrixkv_base::types::KeyRange;
use matrixkv_client::row_format::FILE_HEADER_LINE;
use matrixkv_core::{
    engine::{Engine, EngineError, SalvagedRows, View},
    store::{self, InspectionReport, RescuedItem, RescuedRowTtl},
};
use matrixkv_env::{Disk, real::ReadOnlyDisk};

use super::out::escape;

/// The options of `inspect`.
#[derive(Debug, Args)]
#[command(after_help = "Exit codes: 0 the data are consistent, 1 they are not or cannot be read, 2 usage.\n\n\
    The node must be stopped. Nothing in the folder is changed.")]
pub struct InspectArgs {
    /// A node's data folder (dir-data in its configuration), or a file that the node set aside there, such as
    /// damaged-1.store.redb
    pub dir: PathBuf,
    /// Also fail if the node has not yet deleted all rows of its destroyed replicas
    #[arg(long)]
    pub swept: bool,
    /// Print all rows with their TTLs instead, as input for `matrixkv ctl load`. Unreadable keys, and writes that are
    /// only in a raft log, are printed as comment lines
    #[arg(long, conflicts_with = "swept")]
    pub rows: bool,
}

/// Runs `matrixkv inspect`, and prints the result.
pub fn inspect(args: &InspectArgs) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("failed to create the tokio runtime");
    let _inside = runtime.enter();
    let inspection = match inspect_or_dump(&args.dir, args.rows) {
        Ok(Some(inspection)) => inspection,
        Ok(None) => return ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("matrixkv: {error:#}");
            return ExitCode::FAILURE;
        }
    };
    let InspectionReport {
        replicas_with_data: replicas,
        replicas_awaiting_snapshot: awaiting_snapshot,
        shard_tombstone_count: tombstones,
        replica_row_count: rows,
        key_value_bytes: bytes,
        garbage_range_count: garbage_ranges,
        garbage_rows,
        unowned_rows,
        ..
    } = inspection;
    let InspectionReport {
        installing_replicas: installing,
        rows_being_installed: installing_rows,
        orphaned_range_rows,
        ..
    } = inspection;
    println!("replicas  {replicas} with data, {awaiting_snapshot} that wait for a snapshot; {tombstones} tombstones");
    println!("rows      {rows} of replicas ({}), {unowned_rows} without an owner", BinaryBytes(bytes));
    if installing > 0 {
        println!("snapshots {installing} replicas are being replaced, and have {installing_rows} rows meanwhile");
    }
    if orphaned_range_rows > 0 {
        println!("kept      {orphaned_range_rows} rows of former replicas, which may be the last copy of their keys");
    }
    println!("to sweep  {garbage_rows} rows in {garbage_ranges} ranges of destroyed replicas");
    inspection.inconsistencies.iter().for_each(|fault| println!("FAULT     {fault}"));
    if inspection.inconsistencies_omitted > 0 {
        println!("FAULT     and {} more", inspection.inconsistencies_omitted);
    }
    if args.swept && garbage_ranges > 0 {
        println!("FAULT     some garbage is not swept");
        return ExitCode::FAILURE;
    }
    if inspection.inconsistencies.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Checks the data directory or quarantined file at `given`. If `prints_rows` is set, dumps its rows and returns `None`
/// instead.
fn inspect_or_dump(given: &Path, prints_rows: bool) -> Result<Option<InspectionReport>> {
    let new_disk = || ReadOnlyDisk::default();
    let is_file = given.is_file() && given.to_string_lossy().ends_with("store.redb");
    let path = if is_file { given.to_owned() } else { given.join("store.redb") };
    let disk = new_disk();
    let dir = path.parent().expect("a file path has a parent");
    // Check that the store file exists before taking the lock, so that no lock file is created in a directory that does
    // not belong to a node.
    ensure!(path.is_file(), "{} holds no node's data: there is no store.redb in it", dir.display());
    // Lock the data directory only to inspect the live store file. Quarantined files need no lock, since no node uses
    // them.
    let is_in_use = path.ends_with("store.redb");
    let _lock = is_in_use.then(|| disk.lock(&dir.join("LOCK"))).transpose().map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => anyhow!("{} is in use by a node; stop it first", dir.display()),
        _ => anyhow!(error),
    })?;
    let path = std::path::absolute(&path).ok().filter(|_| dir.as_os_str().is_empty()).unwrap_or(path.clone());
    let mut engine = match Engine::open(&disk, &path) {
        Err(EngineError::CorruptFile(..)) if prints_rows => {
            return print_salvage(given, || SalvagedRows::open(new_disk, &path)).map(|()| None);
        }
        Err(EngineError::CorruptFile(_, reason)) => {
            bail!("{reason}; --rows prints what can be read");
        }
        opened => opened?,
    };
    if prints_rows {
        let open = || {
            if engine.check_disk_health().is_err() {
                engine = Engine::open(&new_disk(), &path)?;
            }
            Ok(engine.view())
        };
        return print_rows(given, None, open).map(|()| None);
    }
    print_size(&path, &engine)?;
    if engine.has_value_log() {
        let values = path.with_extension("values");
        let bytes = BinaryBytes(engine.value_log_bytes());
        println!("file      {}: {bytes} of long values, with those that were replaced lately", values.display());
    }
    let prophet = dir.join("prophet.redb");
    if is_in_use && prophet.is_file() {
        print_size(&prophet, &Engine::open(&disk, &prophet)?)?;
    }
    let view = engine.view();
    Ok(Some(store::inspect(&view)?))
}

/// Prints the rows that can be salvaged from files that are too corrupt for a node to open.
fn print_salvage(dir: &Path, open: impl Fn() -> Result<SalvagedRows, EngineError>) -> Result<()> {
    let mut salvage = open().with_context(|| format!("no row of {} can be read", dir.display()))?;
    let possibly_stale_range = salvage.possibly_stale_range.take();
    print_rows(dir, possibly_stale_range, || match salvage.view() {
        Some(view) => Ok(view),
        None => open().map(|new| salvage = new).map(|()| salvage.view().expect("a freshly opened salvage has a view")),
    })
}

/// Prints all readable rows in the format of `ctl load`. On an error, the rows read so far have already been printed.
fn print_rows(
    dir: &Path,
    possibly_stale_range: Option<KeyRange>,
    open: impl FnMut() -> Result<View, EngineError>,
) -> Result<()> {
    let mut out = BufWriter::new(stdout().lock());
    let mut written = writeln!(out, "{FILE_HEADER_LINE} of {}", dir.display());
    let mut unreadable = usize::from(possibly_stale_range.is_some());
    if let Some(KeyRange { start, end }) = possibly_stale_range {
        let start = escape(&start);
        let end = escape(&end);
        written =
            written.and_then(|()| writeln!(out, "# damaged, so writes may be missing from, and up to: {start}\t{end}"));
    }
    let mut ttl_lines = TtlLines::default();
    let read = store::rescue_past_corrupt_pages(open, |row| {
        unreadable += usize::from(matches!(row, RescuedItem::Corrupt(_) | RescuedItem::UnreadableRange(..)));
        let line = match &row {
            RescuedItem::Row(key, value, None) => format!("{}\t{}", escape(key), escape(value)),
            RescuedItem::Row(
                key,
                value,
                Some(RescuedRowTtl { remaining_millis: millis, as_of_unix_millis: stamp }),
            ) => {
                format!("{}{}\t{}", ttl_lines.before_row(*millis, *stamp), escape(key), escape(value))
            }
            RescuedItem::MaybeStale(key, value) => format!("# perhaps old: {}\t{}", escape(key), escape(value)),
            RescuedItem::UnappliedWrite(key, Some(value)) => {
                format!("# perhaps written later: {}\t{}", escape(key), escape(value))
            }
            RescuedItem::UnappliedWrite(key, None) => format!("# perhaps deleted later: {}", escape(key)),
            RescuedItem::Corrupt(key) => format!("# damaged: {}", escape(key)),
            RescuedItem::UnreadableRange(start, end) => {
                format!("# damaged from, and up to: {}\t{}", escape(start), escape(end))
            }
        };
        if written.is_ok() {
            written = writeln!(out, "{line}");
        }
    });
    written.and_then(|()| out.flush())?;
    read.context("not all rows could be read")?;
    ensure!(
        unreadable == 0,
        "not all rows could be read: {unreadable} lines that begin with \"# damaged\" name their keys"
    );
    Ok(())
}

fn print_size(path: &Path, engine: &Engine) -> Result<()> {
    let bytes = fs::metadata(path).with_context(|| path.display().to_string())?.len();
    let used = engine.bytes_used()?;
    println!("file      {}: {}, {} in use", path.display(), BinaryBytes(bytes), BinaryBytes(used));
    Ok(())
}
