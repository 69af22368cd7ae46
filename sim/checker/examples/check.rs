//! Judges the histories that the arguments name: `cargo run -p matrixkv-checker --example check -- store/latest`.

use std::{path::Path, process::ExitCode};

use matrixkv_checker::judge::{self, Options};

fn main() -> ExitCode {
    let mut worst = 0;
    for path in std::env::args().skip(1) {
        let report = judge::check_file(Path::new(&path), &Options::default());
        println!("{}", report.text);
        worst = worst.max(report.status as u8);
    }
    worst.into()
}
